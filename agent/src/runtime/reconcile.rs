//! Periodically repairs the runs' cgroups. Other programs may write to them, and the kernel does
//! not restore a CPU that comes back online.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::RunName;
use super::process::Shared;
use super::records::{cgroup_from_wire, limits_from_wire};
use crate::cgroup::Reconciled;

/// The maximum log lines of each kind per pass.
const MAX_LINES: usize = 16;

/// Registers the pids, cgroup and limits of an earlier agent process's run, from its spec.
pub(crate) fn register(shared: &Shared, run: &RunName) {
    let Ok(spec) = shared.directory(run).spec() else {
        return;
    };
    if let Some(offset) = spec.view.as_ref().and_then(|view| view.pid_offset) {
        super::view::pids::adopt(offset);
    }
    let cgroup = spec.cgroups.as_ref().map(cgroup_from_wire);
    let Some(cgroup) = cgroup.filter(|cgroup| !cgroup.is_empty()) else {
        return;
    };
    match &spec.held {
        Some(held) => shared.isolation.register(&cgroup, &limits_from_wire(held)),
        None => shared.isolation.register_cores(&cgroup, &spec.cores),
    }
}

/// Reconciles the cgroups until the runtime is dropped.
pub(crate) async fn run_periodically(shared: Weak<Shared>, every: Duration) {
    let mut logged = BTreeSet::new();
    loop {
        tokio::time::sleep(every).await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        if !shared.isolation.is_some() {
            return;
        }
        let isolation = Arc::clone(&shared.isolation);
        drop(shared);
        let Ok(done) = tokio::task::spawn_blocking(move || isolation.reconcile()).await else {
            return;
        };
        log_result(&done, &mut logged);
    }
}

fn log_result(done: &Reconciled, logged: &mut BTreeSet<PathBuf>) {
    for difference in done.repaired.iter().take(MAX_LINES) {
        tracing::warn!("repaired a cgroup setting that was changed externally: {difference}");
    }
    for error in done.refused.iter().take(MAX_LINES) {
        tracing::warn!(%error, "cannot repair a task's cgroup limit");
    }
    let new = done.orphans.iter().filter(|path| !logged.contains(*path));
    for path in new.take(MAX_LINES) {
        let path = path.display();
        tracing::warn!(%path, "ignoring a cgroup that belongs to no known task");
    }
    *logged = done.orphans.iter().cloned().collect();
}
