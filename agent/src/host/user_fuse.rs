//! Recognizes processes that may be blocked on a FUSE mount of their own user.
//!
//! The control file system (`fs/fuse/control.c` in Linux) lists every connection with its owner,
//! even if its mount is detached or in another namespace. Reading it never waits for a server.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use crate::runtime::StuckProcess;

/// Exists while the kernel has FUSE loaded, but is not mounted on every host.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// Whether one of the processes belongs to a user whose FUSE mount has unanswered requests.
pub(super) fn explains(processes: &[StuckProcess]) -> bool {
    if !Path::new(CONNECTIONS).exists() {
        return false;
    }
    let owners = match mount_connections() {
        Ok(mount) => waiting_owners(Path::new(&format!("/proc/self/fd/{}", mount.as_raw_fd()))),
        Err(_not_root) => waiting_owners(Path::new(CONNECTIONS)),
    };
    processes
        .iter()
        .any(|it| belongs_to(Path::new("/proc"), it.pid, &owners) == Some(true))
}

/// The mount is attached nowhere, and ends with its descriptor.
fn mount_connections() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(
        context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )
}

/// The owners of the connections that have unanswered requests.
fn waiting_owners(connections: &Path) -> BTreeSet<u32> {
    let entries = fs::read_dir(connections).into_iter().flatten().flatten();
    entries
        .filter(|it| {
            fs::read_to_string(it.path().join("waiting")).is_ok_and(|count| count.trim() != "0")
        })
        .filter_map(|it| Some(it.metadata().ok()?.uid()))
        .collect()
}

/// Root does not count, because its mounts are the site's. `None` if the process has exited.
fn belongs_to(procfs: &Path, pid: u32, owners: &BTreeSet<u32>) -> Option<bool> {
    let process = procfs.join(pid.to_string());
    let status = fs::read(process.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let uids = status.lines().find_map(|it| it.strip_prefix("Uid:"))?;
    let uid: u32 = uids.split_whitespace().next()?.parse().ok()?;
    // In a user namespace, one person can have many uids.
    let is_mapped =
        fs::read(process.join("uid_map")).ok() != fs::read(procfs.join("self/uid_map")).ok();
    Some(
        owners
            .iter()
            .any(|owner| *owner != 0 && (is_mapped || *owner == uid)),
    )
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn ignores_idle_connections() -> io::Result<()> {
        let connections = tempfile::tempdir()?;
        fs::create_dir(connections.path().join("41"))?;
        for (waiting, owners) in [("0\n", 0), ("10\n", 1)] {
            fs::write(connections.path().join("41/waiting"), waiting)?;
            assert_eq!(waiting_owners(connections.path()).len(), owners);
        }
        Ok(())
    }

    #[test]
    fn only_own_mounts_count() -> io::Result<()> {
        const HOST: &str = "0 0 4294967295\n";
        const MAPPED: &str = "0 1000 1\n1 100000 65536\n";
        let directory = tempfile::tempdir()?;
        let procfs = directory.path();
        fs::create_dir(procfs.join("7"))?;
        fs::create_dir(procfs.join("self"))?;
        fs::write(procfs.join("self/uid_map"), HOST)?;
        for (uid, map, owner, expected) in [
            (1000, HOST, 1000, true),
            (1000, HOST, 1001, false),
            (0, HOST, 0, false),
            (100_000, MAPPED, 1000, true),
            (100_000, MAPPED, 0, false),
        ] {
            fs::write(
                procfs.join("7/status"),
                format!("Name:\tcat\nUid:\t{uid}\t0\n"),
            )?;
            fs::write(procfs.join("7/uid_map"), map)?;
            let found = belongs_to(procfs, 7, &BTreeSet::from([owner]));
            assert_eq!(found, Some(expected), "{uid} {owner}");
        }
        Ok(())
    }
}
