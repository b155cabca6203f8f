//! Warnings about quota amounts that are valid but probably not what was meant.

use std::collections::BTreeSet;

use mete_common::values::quota_kind;
use mete_model::policy::{Scope, ScopeKind};
use mete_model::quota::Kind;
use mete_model::quota::settings::AmountSetting;
use mete_proto::admin::v1::Role;
use mete_proto::types::v1 as types;

use super::amounts_of;

/// A smaller size above zero probably lacks its unit.
const MIN_PLAUSIBLE_BYTES: u64 = 1 << 20;

/// What only the caps of the site policy count.
const POLICY_COUNTS: [&str; 4] = ["jobs", "queued", "pods", "nodes"];

/// The kinds that a cluster has, as the API spells them.
pub type Kinds = BTreeSet<String>;

/// The kinds that the root's row reports.
#[must_use]
pub fn kinds(root: &Role) -> Kinds {
    let counted = root.root.iter().flat_map(|root| &root.counted);
    let node_kinds = root.numbers.iter().map(|numbers| numbers.kind.clone());
    node_kinds
        .chain(counted.map(|it| it.kind.clone()))
        .collect()
}

/// The warnings for all roles of a change.
#[must_use]
pub fn of_changes(changes: &[types::RoleChange], known: Option<&Kinds>) -> Vec<String> {
    let roles = changes
        .iter()
        .filter_map(|it| Some((&it.path, it.quota.as_ref()?)));
    roles
        .flat_map(|(path, quota)| of_role(path, quota, known))
        .collect()
}

/// The warnings for one role. `known` is `None` if the cluster's kinds could not be read.
#[must_use]
pub fn of_role(path: &str, quota: &types::RoleQuota, known: Option<&Kinds>) -> Vec<String> {
    let mut warnings = Vec::new();
    for setting in AmountSetting::ALL {
        let (name, (amounts, percent)) = (setting.name(), amounts_of(setting, quota));
        let is_absolute = |it: &&types::Amount| percent.iter().all(|other| other.kind != it.kind);
        let absolute = amounts.iter().filter(is_absolute).map(|it| (it, true));
        for (entry, is_absolute) in absolute.chain(percent.iter().map(|it| (it, false))) {
            let (Ok(kind), Some(amount)) = (entry.kind.parse::<Kind>(), entry.amount) else {
                continue;
            };
            let is_known = known.map(|known| known.contains(&entry.kind));
            let warning = match &kind {
                Kind::Memory | Kind::Disk
                    if is_absolute && (1..MIN_PLAUSIBLE_BYTES).contains(&amount) =>
                {
                    format!("is only {amount} bytes; give a unit, such as {kind}=16GiB")
                }
                Kind::Counted(counted) if is_known == Some(false) => format!(
                    "names a resource that the root role does not count; add it with `mete quota set / \
                     --count {}=N`",
                    counted.as_str()
                ),
                Kind::Device(class)
                    if is_known != Some(true) && POLICY_COUNTS.contains(&class.as_str()) =>
                {
                    format!(
                        "names a device class and counts nothing; set `cap = {{ {class} = N }}` \
                         under [{}] in the site policy, and see `mete policy --help`",
                        Scope::new(ScopeKind::Role, path)
                    )
                }
                Kind::Device(class) if is_known != Some(true) && class.as_str() != "gpu" => {
                    match quota_kind(class.as_str()) {
                        Ok(intended) if intended != kind => format!(
                            "names a device class, not {intended}; remove it with `mete quota set \
                             {path} --{name} {kind}=none`"
                        ),
                        _ if is_known.is_none() => continue,
                        _ => "names a device class that no node offers; the built-in kinds are \
                              cpu, mem, disk, gpu and xcpu"
                            .to_owned(),
                    }
                }
                Kind::Cpu
                | Kind::Memory
                | Kind::Disk
                | Kind::PinnedCpu
                | Kind::Counted(_)
                | Kind::Device(_) => continue,
            };
            warnings.push(format!("role {path}: the {name} of {kind} {warning}"));
        }
    }
    warnings
}
