//! A change of the role tree, collected from flags or a file and turned into a request.

use std::collections::BTreeMap;

use clap::Args;
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::{ROOT, root_row};
pub use mete_client::quota::{Change, RoleChange, Setting, amount_of};
use mete_common::values::{self, QuotaEntry};
use mete_model::quota::{Band, Insist, Kind, ReclaimPolicy, RolePatch};
use mete_model::{Code, RolePath, Span};
use mete_proto::admin::v1::GetRaftRequest;
use mete_proto::convert::write_tree_change;
use mete_proto::types::v1 as types;

use super::{list_roles, warnings};

/// The settings of a role or of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct RoleFlags {
    /// Relative share of idle capacity; 0 gets only what no other role wants
    #[arg(long, value_name = "NUMBER", value_parser = values::weight)]
    pub weight: Option<u32>,
    /// Resources that the role owns; the unused part is lent and reclaimed within --grace
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub guarantee: Vec<QuotaEntry>,
    /// The part of the guarantee that is never lent
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub reserve: Vec<QuotaEntry>,
    /// Maximum usage of the role and its descendants
    #[arg(long, value_name = "KIND=AMOUNT", value_delimiter = ',',
          value_parser = values::quota_entry)]
    pub limit: Vec<QuotaEntry>,
    /// Roles in higher tiers receive idle capacity first
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pub tier: Option<i32>,
    /// Time that borrowers get to return this role's resources
    #[arg(long, value_name = "TIME")]
    pub grace: Option<Span>,
    /// Exempt tasks younger than this from fair-share preemption
    #[arg(long, value_name = "TIME")]
    pub min_runtime: Option<Span>,
    /// What the role may preempt for: never, guarantee, or fair (also its fair share)
    #[arg(long, value_name = "POLICY", value_parser = values::reclaim_policy)]
    pub reclaim: Option<ReclaimPolicy>,
    /// The highest band its claims may use: spill, batch, production, system
    #[arg(long, value_name = "BAND", value_parser = values::band)]
    pub max_band: Option<Band>,
    /// Never take the role below its guarantee by preempting a task or gang that only partly
    /// borrows
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub strict_owner: Option<bool>,
    /// To reclaim its guarantee, preempt a whole task or gang that only partly borrows: true, false,
    /// or inherit from the parent
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true",
          value_parser = values::insist)]
    pub insist: Option<Insist>,
    /// Allow its tasks to be restarted elsewhere to make room for a larger task
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub movable: Option<bool>,
    /// Delay before usage above a lowered limit is preempted
    #[arg(long, value_name = "TIME")]
    pub limit_delay: Option<Span>,
    /// Make a backfill reservation for a claim that has waited this long
    #[arg(long, value_name = "TIME")]
    pub starve_after: Option<Span>,
    /// Maximum number of claims with a backfill reservation
    #[arg(long, value_name = "NUMBER")]
    pub reserve_depth: Option<u32>,
    /// Root only: allow guarantees to exceed the cluster's capacity
    #[arg(long, value_name = "YES", num_args = 0..=1, default_missing_value = "true")]
    pub overcommit: Option<bool>,
    /// Root only: the amount of a cluster-wide resource, such as floating licences
    #[arg(long, value_name = "NAME=NUMBER", value_delimiter = ',',
          value_parser = values::counted)]
    pub count: Vec<(Kind, Option<u64>)>,
}

/// Adds a role that the change does not name yet.
///
/// # Errors
/// The path is invalid, or named already.
pub fn add(change: &mut Change, path: &str, role: Option<RoleChange>) -> Outcome {
    let path = RolePath::new(path).map_err(|bad| CliError::flag("ROLE", bad))?;
    if change.roles.insert(path.clone(), role).is_some() {
        let sentence = format!("role '{path}' is given twice; combine its changes");
        return Err(CliError::new(Code::Usage, sentence));
    }
    Ok(())
}

/// Adds what the flags set for a role or for the root.
///
/// # Errors
/// Flags of the root with a role, or of a role with the root; as [`add`].
pub fn add_flags(change: &mut Change, path: &str, flags: &RoleFlags) -> Outcome {
    let patch = RolePatch {
        weight_milli: flags.weight,
        tier: flags.tier,
        grace: flags.grace,
        min_runtime: flags.min_runtime,
        reclaim: flags.reclaim,
        max_band: flags.max_band,
        strict_owner: flags.strict_owner,
        movable: flags.movable,
        limit_delay: flags.limit_delay,
        starve_after: flags.starve_after,
        reserve_depth: flags.reserve_depth,
        ..RolePatch::default()
    };
    let mut role = RoleChange::from(patch);
    let entries = [&flags.guarantee, &flags.reserve, &flags.limit];
    for (setting, entries) in Setting::ALL.into_iter().zip(entries) {
        entries.iter().for_each(|it| role.set(setting, it.clone()));
    }
    if path != ROOT {
        if flags.overcommit.is_some() || !flags.count.is_empty() {
            let sentence = "--overcommit and --count apply only to the root: mete quota set / …";
            return Err(CliError::new(Code::Usage, sentence));
        }
        role.extras.insist = flags.insist;
        return add(change, path, Some(role));
    }
    if role != RoleChange::default() {
        let sentence =
            "the root accepts only --overcommit, --count and --insist; other flags need a role";
        return Err(CliError::new(Code::Usage, sentence));
    }
    change.root.overcommit = flags.overcommit.or(change.root.overcommit);
    change.root.counted.extend(flags.count.iter().cloned());
    change.root_insist = flags.insist.or(change.root_insist);
    Ok(())
}

/// The fields of a request. Prints a warning for each amount that looks like a mistake.
///
/// # Errors
/// `UNSUPPORTED` if a master is too old for it; the refusal of a read.
pub async fn request(
    change: Change,
    client: &Client,
) -> Outcome<(Vec<types::RoleChange>, Option<types::RootQuota>)> {
    let stored = if change.needs_stored_roles() {
        list_roles(client).await?.1
    } else {
        BTreeMap::new()
    };
    let (roles, root, extras) = change.into_parts(&stored);
    if !extras.is_empty() {
        require_extras_level(client).await?;
    }
    let (changes, written_root) = write_tree_change(&roles, &root, &extras);
    // Ask for the cluster's kinds only if some kind is in doubt.
    if !warnings::of_changes(&changes, Some(&[].into())).is_empty() {
        let mut known = root_row(client).await.ok().map(|it| warnings::kinds(&it));
        let counted = root.counted.keys().map(Kind::to_string);
        known.iter_mut().for_each(|it| it.extend(counted.clone()));
        warnings::print(warnings::of_changes(&changes, known.as_ref()));
    }
    Ok((changes, Some(written_root)))
}

/// A leader of an earlier release would ignore the new fields and report success.
async fn require_extras_level(client: &Client) -> Outcome {
    let call = |channel| async move { admin(channel).get_raft(GetRaftRequest {}).await };
    if client.cluster.call(call).await?.level >= mete_state::EXTRAS_LEVEL {
        return Ok(());
    }
    let sentence =
        "insist and percentages need a newer release on every master; upgrade them first";
    Err(CliError::new(Code::Unsupported, sentence))
}
