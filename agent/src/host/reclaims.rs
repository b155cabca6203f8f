//! Keeps the runs' reclaim files equal to the leader's latest list of pending evictions.
//!
//! Nothing is checkpointed: the files outlive the agent, and every welcome carries the list.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mete_common::notice_file;

use crate::core::{ReclaimNotice, RunKey};
use crate::runtime::{RunName, notices};
use crate::task_dir::task_directory;

#[derive(Debug)]
pub(super) struct ReclaimFiles {
    state_directory: PathBuf,
    /// The time and cause of each eviction.
    pending: BTreeMap<RunKey, (Instant, String)>,
}

impl ReclaimFiles {
    pub(super) fn new(state_directory: PathBuf) -> Self {
        Self {
            state_directory,
            pending: BTreeMap::new(),
        }
    }

    /// Takes a new list, and withdraws the notices of the `runs` that are not on it.
    pub(super) fn replace(&mut self, list: Vec<ReclaimNotice>, runs: &BTreeMap<RunName, RunKey>) {
        let now = Instant::now();
        let entries = list.into_iter().filter_map(|notice| {
            let at = now.checked_add(Duration::from_millis(notice.within.0))?;
            Some((notice.key, (at, notice.cause)))
        });
        self.pending = entries.collect();
        for (run, key) in runs {
            if self.pending.contains_key(key) {
                self.write(run, key);
            } else if let Err(error) = notice_file::remove(&self.path(run)) {
                tracing::warn!(%run, %error, "cannot withdraw a task's reclaim notice");
            }
        }
    }

    /// Repeats failed writes, and follows a step of the wall clock.
    pub(super) fn refresh(&self, runs: &BTreeMap<RunName, RunKey>) {
        for (run, key) in runs {
            self.write(run, key);
        }
    }

    /// Writes a run's notice, if it has one. That fails until the run has its directory.
    pub(super) fn write(&self, run: &RunName, key: &RunKey) {
        if let Some((at, cause)) = self.pending.get(key)
            && let Err(error) =
                notice_file::write(&self.path(run), notice_file::wall_time(*at), cause)
        {
            tracing::debug!(%run, %error, "cannot write a task's reclaim notice; will retry");
        }
    }

    pub(super) fn forget(&mut self, key: &RunKey) {
        self.pending.remove(key);
    }

    fn path(&self, run: &RunName) -> PathBuf {
        let directory = task_directory(&self.state_directory, run).join(notices::DIRECTORY);
        directory.join(notices::RECLAIM_FILE)
    }
}
