//! Finds the processes, mounts, cgroups and files that a test run leaves on the host.
//!
//! xtask adopts the tests' orphans and gives them a temporary directory of their own, so whatever
//! remains of either is theirs. Elsewhere a new path may belong to another cluster or test run on
//! this machine, so it is a failure only in CI.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use crate::children;
use crate::process::read;
use crate::tally::Tally;

/// How long a process that was told to end may outlive the tests.
const GRACE: Duration = Duration::from_secs(10);

/// Directories that all agents or container runtimes of a host share.
const SHARED: &[&str] = &[
    "/run/containerd/runc/k8s.io",
    "/run/containerd/s",
    "/run/mete-sockets",
    "/var/lib/cni/results",
];

/// Runs `tests` with a new temporary directory, and adds what they leave to their result.
pub(crate) fn check(tests: impl FnOnce(&Path) -> Result<Tally>) -> Result<Tally> {
    // The name is short because socket paths have at most 107 bytes.
    let temp = tempfile::Builder::new()
        .prefix("m")
        .rand_bytes(3)
        .tempdir()?;
    fs::set_permissions(&temp, PermissionsExt::from_mode(0o1777))?;
    let absent: Vec<_> = shared_directories().filter(|it| !it.exists()).collect();
    let before = host_paths()?;
    let (tally, orphans) = children::without_orphans(GRACE, || tests(temp.path()))?;
    let mut tally = tally?;
    let orphans = orphans.iter().map(|it| format!("the tests left {it}"));
    tally.failed.extend(orphans);
    let describe = |path: &PathBuf| format!("the tests left {}", path.display());
    tally
        .failed
        .extend(entries(temp.path()).map(|it| describe(&it)));
    for leak in host_paths()?.difference(&before).map(describe) {
        match std::env::var_os("CI") {
            Some(_) => tally.failed.push(leak),
            None => println!("warning: {leak}"),
        }
    }
    // A test cannot remove these while other tests use them.
    for directory in absent {
        let _in_use = fs::remove_dir(directory);
    }
    Ok(tally)
}

fn shared_directories() -> impl Iterator<Item = PathBuf> {
    let cgroups = Path::new("/sys/fs/cgroup");
    let hierarchies = entries(cgroups).chain([cgroups.to_owned()]);
    let cgroups = hierarchies.map(|hierarchy| hierarchy.join("mete"));
    let uid = rustix::process::geteuid().as_raw();
    let runtime = [
        "/run/mete".to_owned(),
        format!("/dev/shm/mete-{uid}"),
        format!("/tmp/mete-{uid}"),
        // Some tests run as nobody.
        "/dev/shm/mete-65534".to_owned(),
    ];
    let runtime = runtime.into_iter().map(PathBuf::from);
    let runtime = runtime.flat_map(|it| [it.join("agents"), it]);
    cgroups
        .chain(runtime)
        .chain(SHARED.iter().map(PathBuf::from))
}

/// Mount points, the contents of the shared directories, and other paths that are named after mete.
fn host_paths() -> Result<BTreeSet<PathBuf>> {
    let mounts = read("/proc/self/mounts".as_ref())?;
    let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    let shared = shared_directories().flat_map(|it| entries(&it));
    let shared = shared.filter(|path| path.is_dir() || !path.starts_with("/sys"));
    let named = ["/dev/shm", "/tmp", "/var/tmp"].map(|it| entries(it.as_ref()));
    let named = (named.into_iter().flatten()).filter(|it| it.to_string_lossy().contains("/mete"));
    let paths: BTreeSet<_> = mounts
        .map(PathBuf::from)
        .chain(shared)
        .chain(named)
        .collect();
    Ok(&paths - &shared_directories().collect())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
