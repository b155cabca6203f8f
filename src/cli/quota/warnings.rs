//! Prints warnings about quota amounts that are valid but probably not what was meant.

use mete_cli::output::{display, note};
pub use mete_client::quota::warnings::{kinds, of_changes, of_role};
use mete_proto::admin::v1::Role;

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

/// Prints warnings on stderr.
pub fn print(warnings: Vec<String>) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}
