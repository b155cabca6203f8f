//! Names the agent's top cgroup, and removes it when it is empty.
//!
//! The name includes the agent's id, because agents of two clusters on one machine may have the
//! same node name and must not overwrite each other's limits.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::cgroup::{Isolation, PartLimits};
use crate::checkpoint::Checkpoint;

const REMOVE_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The node name is truncated to this many bytes, because a file name has at most 255.
const MAX_NAME: usize = 200;

/// The name of an agent's top cgroup: the node name and a prefix of the agent's id.
pub(super) fn name(node: &str, agent: Uuid) -> String {
    let id = agent.simple().to_string();
    let end = node.floor_char_boundary(MAX_NAME);
    let (node, id) = (node.get(..end).unwrap_or(node), id.get(..8).unwrap_or(&id));
    format!("{node}-{id}")
}

/// Removes the agent's cgroups if they are empty, waiting briefly for exiting shims.
pub(super) async fn remove_if_empty(isolation: &Isolation) {
    let until = Instant::now() + REMOVE_TIMEOUT;
    while !isolation.remove_top() && Instant::now() < until {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Removes the cgroups of a stopped agent whose tasks have ended.
///
/// Does nothing unless `state_directory` has a readable checkpoint, which holds the id in their
/// name.
pub async fn remove_groups(procfs: &Path, state_directory: &Path, node: &str) {
    let Some(agent) = Checkpoint::identity(state_directory) else {
        return;
    };
    let name = name(node, agent);
    remove_if_empty(&Isolation::probe(
        procfs,
        None,
        &name,
        PartLimits::default(),
    ))
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_bounded() {
        let (one, other) = (Uuid::from_u128(1 << 100), Uuid::from_u128(2 << 100));
        assert_eq!(name("n1", one), "n1-00000010");
        assert_ne!(name("n1", one), name("n1", other));
        let long = "\u{e4}".repeat(127);
        assert!(crate::cgroup::check_name(&long).is_ok());
        assert!(crate::cgroup::check_name(&name(&long, one)).is_ok());
        assert_ne!(name(&long, one), name(&long, other));
    }
}
