//! Chooses the cgroup v2 subtree that the agent manages, following systemd's delegation rules.
//!
//! systemd starts a service's main process in the root of the unit's cgroup, which the kernel
//! refuses once that cgroup passes controllers to children. A unit that holds tasks therefore cannot
//! restart without `DelegateSubgroup=` (systemd 254), so tasks normally get a unit of their own.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::systemd::{self, SLICE};
use super::{Home, KernelFiles, files};

/// The unit whose cgroup is delegated to the machine's agents.
pub(super) const TASKS_UNIT: &str = "mete-tasks.service";

/// The directory for `mete/<agent>`. `own` is this process's cgroup.
pub(super) fn base(own: &Home, agent: &str) -> PathBuf {
    let is_root = geteuid().is_root();
    // Outside a service, root's own cgroup changes with each login and has a shell in it.
    let fallback = if is_root { &own.mount } else { &own.base };
    let previous = fallback.join("mete").join(agent);
    // Weights, cpusets and the agent's share of the machine need all tasks below one cgroup.
    if is_populated(&previous) {
        return fallback.clone();
    }
    let Some(delegated) = delegated(own, is_root) else {
        return fallback.clone();
    };
    files::remove_top(&KernelFiles, &previous);
    delegated
}

fn delegated(own: &Home, is_root: bool) -> Option<PathBuf> {
    let main_pid = std::env::var("SYSTEMD_EXEC_PID");
    let is_service = main_pid.is_ok_and(|pid| pid == std::process::id().to_string());
    if let Some(unit) = unit_of_subgroup(&own.base).filter(|_| is_service) {
        return Some(unit.to_owned());
    }
    let slice = own.mount.join(SLICE);
    let tasks = slice.join(TASKS_UNIT);
    if is_root && is_service && !tasks.exists() {
        start_tasks_unit();
    }
    // Starting a process in another cgroup needs write access to the common ancestor.
    let is_reachable = is_root || own.base.starts_with(&slice);
    let is_ours = tasks.metadata().ok()?.uid() == geteuid().as_raw();
    (is_reachable && is_ours).then_some(tasks)
}

/// The service's cgroup, if `own` is its `DelegateSubgroup=`.
fn unit_of_subgroup(own: &Path) -> Option<&Path> {
    let unit = own.parent()?;
    (own.extension().is_none() && unit.extension()? == "service").then_some(unit)
}

fn is_populated(cgroup: &Path) -> bool {
    let events = std::fs::read_to_string(cgroup.join("cgroup.events"));
    events.is_ok_and(|events| files::keyed(&events, "populated") == Some(1))
}

/// Starts the package's unit, or else a transient one with the same settings.
fn start_tasks_unit() {
    let transient = format!(
        "--unit {TASKS_UNIT} --slice {SLICE} --collect -p Type=exec -p Delegate=yes \
         -p TasksMax=infinity -p OOMPolicy=continue -p RefuseManualStop=yes -p RemainAfterExit=yes \
         -p SuccessExitStatus=SIGKILL -p TimeoutStopSec=30 sleep infinity"
    );
    let started = systemd::run("systemctl", ["start", TASKS_UNIT])
        .or_else(|_not_installed| systemd::run("systemd-run", transient.split(' ')));
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start {TASKS_UNIT}; tasks run outside systemd's units");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_unit_is_not_a_subgroup() {
        let unit = |own| unit_of_subgroup(Path::new(own)).and_then(Path::to_str);
        assert_eq!(unit("/a.slice/b.service/main"), Some("/a.slice/b.service"));
        assert_eq!(unit("/a.slice/b.service"), None);
        assert_eq!(unit("/user@1000.service/b.service"), None);
    }
}
