//! Prepares a run's cgroups and a shim while the agent flushes its checkpoint and looks up the user.
//!
//! Nothing of the task runs in them before its launch, and a restarted agent removes empty cgroups
//! that it does not know. Directories and namespaces depend on the user, so the launch makes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::RunName;
use super::process::Shared;
use crate::cgroup::{CgroupName, Limits, TaskCgroup};

/// Runs that follow each other more closely get no head start. CPU time limits their rate, and a
/// launch has to check again what was prepared.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct HeadStarts {
    prepared: Mutex<BTreeMap<RunName, JoinHandle<TaskCgroup>>>,
    last_run: Mutex<Option<Instant>>,
}

impl HeadStarts {
    pub(super) fn begin(shared: &Arc<Shared>, handle: &Handle, run: RunName, limits: Limits) {
        let (own, now) = (&shared.head_starts, Instant::now());
        let last_run = own.last_run.lock().replace(now);
        // Exclusive cores would be taken from other tasks before the grant is on disk.
        if last_run.is_some_and(|it| now - it < MIN_INTERVAL)
            || !limits.cores.is_empty()
            || !limits.mems.is_empty()
        {
            return;
        }
        let (inside, group) = (Arc::clone(shared), run.clone());
        let prepare = move || {
            // An earlier run of this name may still be there, with cgroups of the same name.
            if inside.directory(&group).path().exists() {
                return TaskCgroup::default();
            }
            let isolation = &inside.isolation;
            inside.context.shims.keep_one(isolation.shims().as_deref());
            let name = CgroupName {
                group: group.as_str(),
                run: CgroupName::SINGLE_RUN,
            };
            // Only the launch knows whether the run has steps. It adds the limits of one without.
            let limits = Limits {
                has_steps: true,
                ..limits
            };
            // The launch meets the same error, and reports it.
            isolation.create(name, &limits).unwrap_or_default()
        };
        let mut prepared = own.prepared.lock();
        prepared
            .entry(run)
            .or_insert_with(|| handle.spawn_blocking(prepare));
    }

    /// Waits for a run's head start, if it has one. The caller removes the cgroups unless it launches the run.
    pub(super) async fn finish(&self, run: &RunName) -> Option<TaskCgroup> {
        let preparing = self.prepared.lock().remove(run)?;
        preparing.await.ok()
    }
}
