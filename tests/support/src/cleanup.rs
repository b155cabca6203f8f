//! Removes the cgroups and mounts of daemons that a test has killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

const TIMEOUT: Duration = Duration::from_secs(20);

/// The paths in a directory; none if it cannot be read.
#[must_use]
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    let listed = fs::read_dir(directory).into_iter().flatten().flatten();
    listed.map(|entry| entry.path()).collect()
}

/// Removes the cgroups of the agents whose top cgroup's name contains `part`, in all hierarchies,
/// and kills the processes in them.
pub fn remove_agent_cgroups(part: &str) {
    let mut hierarchies = entries("/sys/fs/cgroup".as_ref());
    hierarchies.push("/sys/fs/cgroup".into());
    // Agents create theirs below the cgroups that they inherit from the test.
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let inherited: BTreeSet<&str> = own
        .lines()
        .filter_map(|it| Some(it.split_once(":/")?.1))
        .filter(|it| !it.is_empty())
        .collect();
    for root in hierarchies.clone() {
        hierarchies.extend(inherited.iter().map(|it| root.join(it)));
    }
    let agents = hierarchies.iter().flat_map(|it| entries(&it.join("mete")));
    let mut remaining: Vec<_> = agents
        .filter(|it| {
            it.file_name()
                .is_some_and(|name| name.to_string_lossy().contains(part))
        })
        .collect();
    let start = Instant::now();
    loop {
        remaining.retain(|cgroup| !try_remove(cgroup));
        if remaining.is_empty() {
            return;
        }
        if start.elapsed() > TIMEOUT {
            return eprintln!("cannot remove the cgroups {remaining:?}");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns whether the cgroup is gone. It stays busy until its processes have exited.
fn try_remove(cgroup: &Path) -> bool {
    for child in entries(cgroup).iter().filter(|path| path.is_dir()) {
        try_remove(child);
    }
    let members = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    for pid in members
        .lines()
        .filter_map(|it| Pid::from_raw(it.parse().ok()?))
    {
        let _exited = kill_process(pid, Signal::KILL);
    }
    // In cgroup v1, a frozen process survives SIGKILL until it is thawed.
    let _no_freezer = fs::write(cgroup.join("freezer.state"), "THAWED");
    fs::remove_dir(cgroup).is_ok() || !cgroup.exists()
}

/// Detaches all mounts in a directory tree.
pub fn unmount_below(directory: &Path) {
    // The test's thread may have its own mount namespace.
    let mounts = fs::read_to_string("/proc/thread-self/mounts").unwrap_or_default();
    let points = mounts
        .lines()
        .rev()
        .filter_map(|line| line.split(' ').nth(1));
    for point in points.filter(|point| Path::new(point).starts_with(directory)) {
        drop(Command::new("umount").args(["-l", point]).output());
    }
}
