//! A change of the role tree, collected from flags or a file and turned into a request.

use std::collections::BTreeMap;

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::{ROOT, root_row};
pub use mete_client::quota::{Change, RoleChange, amount_of, amounts_of};
use mete_common::values;
use mete_model::quota::Kind;
pub use mete_model::quota::settings::AmountSetting;
use mete_model::quota::settings::Scope;
use mete_model::{Code, RolePath};
use mete_proto::convert::{write_role_change, write_root_patch};
use mete_proto::types::v1 as types;

use super::settings::SettingFlags;
use super::sharing::SharingFlags;
use super::{list_roles, warnings};

/// The settings of a role or of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct RoleFlags {
    /// The settings of a role.
    #[command(flatten)]
    pub setting_flags: SettingFlags,
    /// Defaults, owned nodes and usage.
    #[command(flatten)]
    pub sharing_flags: SharingFlags,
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
    let path = RolePath::new(path).map_err(|error| CliError::flag("ROLE", error))?;
    if change.roles.insert(path.clone(), role).is_some() {
        let message = format!("role '{path}' is given twice; combine its changes");
        return Err(CliError::new(Code::Usage, message));
    }
    Ok(())
}

/// Adds what the flags set for a role or for the root.
///
/// # Errors
/// Flags of the root with a role, or of a role with the root; as [`add`].
pub fn add_flags(change: &mut Change, path: &str, flags: &RoleFlags) -> Outcome {
    let mut role = flags.setting_flags.0.clone();
    if path != ROOT {
        if flags.overcommit.is_some() || !flags.count.is_empty() {
            let message = "--overcommit and --count apply only to the root: mete quota set / …";
            return Err(CliError::new(Code::Usage, message));
        }
        flags.sharing_flags.add_to(&mut role.settings.sharing)?;
        return add(change, path, Some(role));
    }
    flags.sharing_flags.add_to(&mut change.root.sharing)?;
    let (patch, root) = (&mut role.settings, &mut change.root.sharing.set);
    root.default_reclaim = patch.reclaim.take().or(root.default_reclaim);
    root.default_grace = patch.grace.take().or(root.default_grace);
    root.default_max_band = patch.max_band.take().or(root.default_max_band);
    if role != RoleChange::default() {
        let flags = mete_client::quota::sharing::keys(Scope::Root).join(", --");
        let message = format!(
            "the root accepts only --overcommit, --count, --{}; other flags need a role",
            flags.replace('_', "-")
        );
        return Err(CliError::new(Code::Usage, message));
    }
    change.root.overcommit = flags.overcommit.or(change.root.overcommit);
    change.root.counted.extend(flags.count.iter().cloned());
    Ok(())
}

/// The fields of a request. Prints a warning for each amount that looks like a mistake.
///
/// # Errors
/// A read fails.
pub async fn request(
    change: Change,
    client: &Client,
) -> Outcome<(Vec<types::RoleChange>, Option<types::RootQuota>)> {
    let stored = if change.needs_stored_roles() {
        list_roles(client).await?.1
    } else {
        BTreeMap::new()
    };
    let (roles, root) = change.into_parts(&stored);
    let changes = Vec::from_iter(
        roles
            .iter()
            .map(|(path, patch)| write_role_change(path, patch.as_ref())),
    );
    // Ask for the cluster's kinds only if some kind may be unknown.
    let weights = &root.sharing.set.usage_weights;
    if !weights.is_empty() || !warnings::of_changes(&changes, Some(&[].into())).is_empty() {
        let mut known = root_row(client).await.ok().map(|it| warnings::kinds(&it));
        let counted = root.counted.keys().map(Kind::to_string);
        known.iter_mut().for_each(|it| it.extend(counted.clone()));
        warnings::print(warnings::of_changes(&changes, known.as_ref()));
        let unknown = weights
            .keys()
            .map(Kind::to_string)
            .filter(|kind| known.as_ref().is_some_and(|it| !it.contains(kind)));
        let text = |kind: String| format!("the usage weights name {kind}, which the cluster lacks");
        warnings::print(unknown.map(text).collect());
    }
    warnings::print(Box::pin(super::sharing::warnings(client, &root.sharing.set)).await?);
    Ok((changes, Some(write_root_patch(&root))))
}
