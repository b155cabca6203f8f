//! Prints warnings about quota amounts that are valid but probably not what was meant.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::output::{display, note};
pub use mete_client::quota::warnings::{kinds, of_changes, of_role};
use mete_model::quota::RoleQuota;
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{Filter, Kind, Role, RoleEdit};
use mete_proto::types::v1 as types;

use super::sharing;

/// A warning if the role has fewer nodes than its settings ask for.
pub(super) fn of_nodes(role: &Role) -> Option<String> {
    let (path, nodes) = (&role.path, display::count(role.missing_nodes, "node"));
    (role.missing_nodes > 0).then(|| {
        format!(
            "role {path} lacks {nodes}: not registered, not free or out of service; compare its \
             names and pool with `mete node list`"
        )
    })
}

/// Suggests a grace for a role that owns GPUs and has the default one.
pub(super) fn of_grace(path: &str, quota: Option<&types::RoleQuota>) -> Option<String> {
    let (quota, default) = (quota?, RoleQuota::default().grace);
    (owns_gpus(quota) && quota.grace_ms.is_none_or(|it| it == default.0)).then(|| {
        format!(
            "jobs that borrow the GPUs of role {path} get {default} to return them, too little to \
             finish or write a checkpoint; consider `mete quota set {path} --grace 10m`"
        )
    })
}

/// The same for the roles that get their first guarantee of GPUs.
pub(super) fn of_graces(edits: &[RoleEdit]) -> Vec<String> {
    let new = edits
        .iter()
        .filter(|it| !it.before.as_ref().is_some_and(owns_gpus));
    new.filter_map(|it| of_grace(&it.path, it.after.as_ref()))
        .collect()
}

fn owns_gpus(quota: &types::RoleQuota) -> bool {
    let kinds = quota.guarantee.iter().filter(|it| it.amount > Some(0));
    kinds
        .filter_map(|it| it.kind.parse().ok())
        .any(|it| is_gpu(&it))
}

/// Whether a kind is GPUs, or a model of them.
pub(super) fn is_gpu(kind: &mete_model::quota::Kind) -> bool {
    matches!(kind, mete_model::quota::Kind::Device(it) if it.is_gpu())
}

/// A warning for each node that a changed role names and the cluster lacks.
pub(super) async fn of_named_nodes(client: &Client, edits: &[RoleEdit]) -> Vec<String> {
    let mut unknown: BTreeMap<String, &str> = BTreeMap::new();
    for edit in edits {
        let after = sharing::read(edit.after.as_ref().and_then(|it| it.sharing.as_deref()));
        for node in after.nodes {
            unknown.insert(node, &edit.path);
        }
    }
    if unknown.is_empty() {
        return Vec::new();
    }
    let Ok((_, rows)) = client.cluster.list(Kind::Node, Filter::default()).await else {
        return Vec::new();
    };
    for row in rows {
        if let Some(Object::Node(node)) = row.object
            && node.state != "gone"
        {
            unknown.remove(&node.name);
        }
    }
    let warnings = unknown.iter().map(|(node, role)| {
        format!("role {role} names node {node}, which is not registered; see `mete node list`")
    });
    warnings.collect()
}

/// Prints warnings on stderr.
pub fn print(warnings: Vec<String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}
