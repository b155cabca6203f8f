//! Caches the container states of all runs for watchers.
//!
//! Entries are versioned: a slow reader may skip intermediate states but always gets the latest.
//! The last 1,000 ended runs stay cached; the final state of older ones is in their log directory.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_proto::node::v1::GroupState;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::RunName;

const MAX_ENDED: usize = 1_000;
/// A run's final state, beside its logs. The name cannot collide with a container's.
const FILE: &str = "containers/.state";

/// The latest container states of each run.
#[derive(Debug)]
pub struct StatusCache {
    entries: Mutex<Entries>,
    changed: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Entries {
    version: u64,
    groups: BTreeMap<RunName, Entry>,
    ended: VecDeque<RunName>,
}

/// The state of one run.
#[derive(Clone, Debug)]
pub struct Entry {
    /// What the run was launched with ([`crate::runtime::Launch::reference`]).
    pub reference: Arc<[u8]>,
    /// Its `run` field is empty; `reference` names the run.
    pub state: Arc<GroupState>,
    version: u64,
}

impl Default for StatusCache {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            changed: watch::channel(0).0,
        }
    }
}

impl StatusCache {
    /// Stores a run's state and wakes the watchers if it changed.
    pub(super) fn put(&self, run: &RunName, reference: &Arc<[u8]>, state: GroupState) {
        let mut entries = self.entries.lock();
        let before = entries.groups.get(run);
        if before.is_some_and(|before| *before.state == state) {
            return;
        }
        let was_over = before.is_some_and(|before| before.state.over);
        entries.version = entries.version.saturating_add(1);
        if state.over && !was_over {
            entries.ended.push_back(run.clone());
            if entries.ended.len() > MAX_ENDED
                && let Some(oldest) = entries.ended.pop_front()
            {
                entries.groups.remove(&oldest);
            }
        }
        let entry = Entry {
            reference: Arc::clone(reference),
            state: Arc::new(state),
            version: entries.version,
        };
        entries.groups.insert(run.clone(), entry);
        self.changed.send_replace(entries.version);
    }

    /// The entries that changed after `version` (0 for all), and the current version.
    #[must_use]
    pub fn since(&self, version: u64) -> (Vec<Entry>, u64) {
        let entries = self.entries.lock();
        let new = entries.groups.values();
        let new = new.filter(|entry| entry.version > version).cloned();
        (new.collect(), entries.version)
    }

    /// Notifies of each new version.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

/// The file that holds the final state of the run with this log directory.
#[must_use]
pub fn last_state(log_directory: &Path) -> PathBuf {
    log_directory.join(FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_sees_latest_state_once() {
        let status_cache = StatusCache::default();
        let run = |task: &str| RunName::for_run("f", task, 1);
        let none: Arc<[u8]> = Arc::from([].as_slice());
        let ready = |ready_ms| GroupState {
            ready_ms,
            ..GroupState::default()
        };
        status_cache.put(&run("a"), &none, ready(1));
        status_cache.put(&run("b"), &none, ready(2));
        let (all, version) = status_cache.since(0);
        assert_eq!(all.len(), 2);
        status_cache.put(&run("b"), &none, ready(2));
        assert!(status_cache.since(version).0.is_empty(), "it is as it was");
        status_cache.put(&run("b"), &none, ready(3));
        status_cache.put(&run("b"), &none, ready(4));
        let (new, version) = status_cache.since(version);
        assert_eq!(
            new.iter().map(|new| new.state.ready_ms).collect::<Vec<_>>(),
            [4]
        );
        assert!(status_cache.since(version).0.is_empty());
    }
}
