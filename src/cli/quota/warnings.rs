//! Prints warnings about quota amounts that are valid but probably not what was meant.

use std::collections::BTreeMap;

use mete_cli::command::Client;
use mete_cli::output::{display, note};
pub use mete_client::quota::warnings::{kinds, of_changes, of_role};
use mete_proto::admin::v1::object::Object;
use mete_proto::admin::v1::{Filter, Kind, Role, RoleEdit};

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
