//! A change of the role tree, collected from flags or a file and turned into a request.

use std::collections::BTreeMap;

use clap::Args;
use mete_model::quota::{
    Amounts, AmountsPatch, Band, ExtrasChange, ExtrasPatch, Insist, Kind, ReclaimPolicy, RolePatch,
    RootPatch,
};
use mete_model::{Code, RolePath, Span};
use mete_proto::admin::v1::GetRaftRequest;
use mete_proto::convert::write_tree_change;
use mete_proto::types::v1 as types;

use super::tree::ROOT;
use super::{list_roles, root_row, warnings};
use crate::cli::support::client::Client;
use crate::client::admin;
use crate::error::{CliError, Outcome};
use crate::values::{self, QuotaEntry, QuotaValue};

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

/// A role setting that has an amount for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// `guarantee`.
    Guarantee,
    /// `reserve`.
    Reserve,
    /// `limit`.
    Limit,
}

impl Setting {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Guarantee, Self::Reserve, Self::Limit];

    /// The name of its flag and file key.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Guarantee => "guarantee",
            Self::Reserve => "reserve",
            Self::Limit => "limit",
        }
    }

    /// Its amounts and percentages in a message.
    #[must_use]
    pub fn of(self, quota: &types::RoleQuota) -> (&[types::Amount], &[types::Amount]) {
        match self {
            Self::Guarantee => (&quota.guarantee, &quota.guarantee_percent),
            Self::Reserve => (&quota.reserve, &quota.reserve_percent),
            Self::Limit => (&quota.limit, &quota.limit_percent),
        }
    }
}

/// The amount of a kind in a list.
#[must_use]
pub fn amount_of(amounts: &[types::Amount], kind: &str) -> Option<u64> {
    amounts.iter().find(|it| it.kind == kind)?.amount
}

/// What changes of one role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleChange {
    /// Amounts and single values.
    pub patch: RolePatch,
    /// `insist` and percentages.
    pub extras: ExtrasPatch,
    /// Entries such as `cpus=none`, whose meaning depends on what the role has stored.
    aliased_unsets: Vec<(Setting, QuotaEntry)>,
}

impl RoleChange {
    /// Sets or unsets one kind, replacing an earlier entry for it.
    pub fn set(&mut self, setting: Setting, entry: QuotaEntry) {
        if entry.value == QuotaValue::Unset && entry.kind != entry.literal {
            self.aliased_unsets.push((setting, entry));
            return;
        }
        let (amounts, percent) = self.maps(setting);
        amounts.remove(&entry.kind);
        percent.remove(&entry.kind);
        match entry.value {
            QuotaValue::Unset => drop(amounts.insert(entry.kind, None)),
            QuotaValue::Amount(amount) => drop(amounts.insert(entry.kind, Some(amount))),
            QuotaValue::Percent(milli) => drop(percent.insert(entry.kind, milli)),
        }
    }

    fn maps(&mut self, setting: Setting) -> (&mut AmountsPatch, &mut Amounts) {
        let (patch, percent) = (&mut self.patch, &mut self.extras.percent);
        match setting {
            Setting::Guarantee => (&mut patch.guarantee, &mut percent.guarantee),
            Setting::Reserve => (&mut patch.reserve, &mut percent.reserve),
            Setting::Limit => (&mut patch.limit, &mut percent.limit),
        }
    }

    /// `cpus=none` unsets the device class `cpus` if the role has stored one, and `cpu` otherwise.
    /// It never overrides another entry.
    fn resolve_unsets(&mut self, stored: Option<&types::RoleQuota>) {
        for (setting, entry) in std::mem::take(&mut self.aliased_unsets) {
            let literal = entry.literal.to_string();
            let stored = stored.and_then(|quota| amount_of(setting.of(quota).0, &literal));
            let kind = stored.map_or(entry.kind, |_| entry.literal);
            self.maps(setting).0.entry(kind).or_insert(None);
        }
    }
}

/// What changes of several roles and the root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// By role; `None` removes the role.
    pub roles: BTreeMap<RolePath, Option<RoleChange>>,
    /// The root's `overcommit` and counts.
    pub root: RootPatch,
    /// The root's `insist`.
    pub root_insist: Option<mete_model::quota::Insist>,
}

/// A change in the form that the master takes.
pub type Parts = (
    BTreeMap<RolePath, Option<RolePatch>>,
    RootPatch,
    ExtrasChange,
);

impl Change {
    /// Adds a role that the change does not name yet.
    ///
    /// # Errors
    /// The path is invalid, or named already.
    pub fn add(&mut self, path: &str, role: Option<RoleChange>) -> Outcome {
        let path = RolePath::new(path).map_err(|bad| CliError::flag("ROLE", bad))?;
        if self.roles.insert(path.clone(), role).is_some() {
            let sentence = format!("role '{path}' is given twice; combine its changes");
            return Err(CliError::new(Code::Usage, sentence));
        }
        Ok(())
    }

    /// Adds what the flags set for a role or for the root.
    ///
    /// # Errors
    /// Flags of the root with a role, or of a role with the root; as [`Change::add`].
    pub fn add_flags(&mut self, path: &str, flags: &RoleFlags) -> Outcome {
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
        let mut role = RoleChange {
            patch,
            ..RoleChange::default()
        };
        let entries = [&flags.guarantee, &flags.reserve, &flags.limit];
        for (setting, entries) in Setting::ALL.into_iter().zip(entries) {
            entries.iter().for_each(|it| role.set(setting, it.clone()));
        }
        if path != ROOT {
            if flags.overcommit.is_some() || !flags.count.is_empty() {
                let sentence =
                    "--overcommit and --count apply only to the root: mete quota set / …";
                return Err(CliError::new(Code::Usage, sentence));
            }
            role.extras.insist = flags.insist;
            return self.add(path, Some(role));
        }
        if role != RoleChange::default() {
            let sentence =
                "the root accepts only --overcommit, --count and --insist; other flags need a role";
            return Err(CliError::new(Code::Usage, sentence));
        }
        self.root.overcommit = flags.overcommit.or(self.root.overcommit);
        self.root.counted.extend(flags.count.iter().cloned());
        self.root_insist = flags.insist.or(self.root_insist);
        Ok(())
    }

    /// The change as it applies to these stored roles.
    #[must_use]
    pub fn into_parts(self, stored: &BTreeMap<String, types::RoleQuota>) -> Parts {
        let mut extras = ExtrasChange {
            root_insist: self.root_insist,
            ..ExtrasChange::default()
        };
        let roles = self.roles.into_iter().map(|(path, role)| {
            let patch = role.map(|mut role| {
                role.resolve_unsets(stored.get(path.as_str()));
                extras.roles.insert(path.clone(), role.extras);
                role.patch
            });
            (path, patch)
        });
        (roles.collect(), self.root, extras)
    }

    /// The fields of a request. Prints a warning for each amount that looks like a mistake.
    ///
    /// # Errors
    /// `UNSUPPORTED` if a master is too old for it; the refusal of a read.
    pub async fn request(
        self,
        client: &Client,
    ) -> Outcome<(Vec<types::RoleChange>, Option<types::RootQuota>)> {
        let mut roles = self.roles.values().flatten();
        let stored = if roles.any(|role| !role.aliased_unsets.is_empty()) {
            list_roles(client).await?.1
        } else {
            BTreeMap::new()
        };
        let (roles, root, extras) = self.into_parts(&stored);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::quota_entry;

    /// The limits that `entries` change of a role that has stored a limit on `stored`.
    fn limits(entries: &str, stored: &str) -> Vec<(String, Option<u64>)> {
        let mut role = RoleChange::default();
        for entry in entries.split(',') {
            role.set(Setting::Limit, quota_entry(entry).expect(entry));
        }
        role.resolve_unsets(Some(&types::RoleQuota {
            limit: vec![types::Amount {
                kind: stored.to_owned(),
                amount: Some(1),
            }],
            ..types::RoleQuota::default()
        }));
        let limits = role.patch.limit.into_iter();
        limits.map(|(kind, it)| (kind.to_string(), it)).collect()
    }

    #[test]
    fn unsetting_an_alias_prefers_a_stored_device_class_of_that_name() {
        let unset = |kind: &str| (kind.to_owned(), None);
        let four = ("cpu".to_owned(), Some(4000));
        assert_eq!(limits("cpus=none", "dev/cpus"), [unset("dev/cpus")]);
        assert_eq!(limits("cpus=none", "cpu"), [unset("cpu")]);
        assert_eq!(limits("dev/cpus=none", "cpu"), [unset("dev/cpus")]);
        assert_eq!(
            limits("cpu=4,cpus=none", "dev/cpus"),
            [four.clone(), unset("dev/cpus")]
        );
        assert_eq!(limits("cpu=4,cpus=none", "cpu"), [four]);
    }
}
