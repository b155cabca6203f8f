//! Prepares a run's records directory, cgroups, shim and namespaces while the agent flushes its
//! checkpoint and looks up the user.
//!
//! Nothing of the task runs in them before its launch, and a restarted agent removes empty directories
//! and cgroups that it does not know. The launch adds what depends on the user and the devices: the
//! task's own directory and its mounts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_proto::internal::v1::ShimSpec;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::process::Shared;
use super::{RunName, launch, view};
use crate::cgroup::{CgroupName, Limits, TaskCgroup};

/// Runs that follow each other more closely get no head start. CPU time limits their rate, and a
/// launch has to check again what was prepared.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct HeadStarts {
    prepared: Mutex<BTreeMap<RunName, JoinHandle<Option<TaskCgroup>>>>,
    last_run: Mutex<Option<Instant>>,
}

impl HeadStarts {
    pub(super) fn begin(
        shared: &Arc<Shared>,
        handle: &Handle,
        run: RunName,
        limits: Limits,
        is_slurm: bool,
    ) {
        let (own, now) = (&shared.head_starts, Instant::now());
        let last_run = own.last_run.lock().replace(now);
        // Exclusive cores would be taken from other tasks before the grant is on disk.
        if last_run.is_some_and(|it| now - it < MIN_INTERVAL)
            || !limits.cores.is_empty()
            || !limits.mems.is_empty()
        {
            return;
        }
        let (inside, name) = (Arc::clone(shared), run.clone());
        let prepare = move || prepare(&inside, &name, limits, is_slurm);
        let mut prepared = own.prepared.lock();
        prepared
            .entry(run)
            .or_insert_with(|| handle.spawn_blocking(prepare));
    }

    /// Waits for a run's head start, if it has one. The caller removes the directory and cgroups unless it
    /// launches the run.
    pub(super) async fn finish(&self, run: &RunName) -> Option<TaskCgroup> {
        let preparing = self.prepared.lock().remove(run)?;
        preparing.await.ok()?
    }
}

/// Returns `None` if it has made nothing. The launch meets any error again, and reports it.
fn prepare(shared: &Shared, run: &RunName, limits: Limits, is_slurm: bool) -> Option<TaskCgroup> {
    // This fails if an earlier run of this name is still there, with cgroups of the same name.
    shared.directory(run).create().ok()?;
    let (context, isolation) = (&shared.context, &shared.isolation);
    let known = ShimSpec {
        version: 1,
        shim_cgroups: launch::shim_cgroups(isolation),
        view: view::blank(context.view.private_to(is_slurm)).filter(|_| context.own_view),
        ..ShimSpec::default()
    };
    context.shims.prepare(&known, isolation.shims().as_deref());
    let name = CgroupName {
        group: run.as_str(),
        run: CgroupName::SINGLE_RUN,
    };
    // Only the launch knows whether the run has steps. It adds the limits of one without.
    let limits = Limits {
        has_steps: true,
        ..limits
    };
    Some(isolation.create(name, &limits).unwrap_or_default())
}
