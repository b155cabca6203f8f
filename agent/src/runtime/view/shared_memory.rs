//! A `/dev/shm` and an IPC namespace for several runs. Both are mounts, so they outlive the agent.
//!
//! NCCL uses NVLink and shared memory only between ranks whose `/dev/shm` is one file system:
//! <https://github.com/NVIDIA/nccl/blob/master/src/transport/shm.cc>.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::runtime::edits::MountEdit;

/// The members of a group start at the same time.
static MOUNTING: Mutex<()> = Mutex::new(());

/// The directory with the two mount points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SharedMemory(pub(crate) PathBuf);

impl SharedMemory {
    pub(crate) fn shm(&self) -> MountEdit {
        MountEdit {
            host: self.0.join("shm"),
            task: super::SHM.into(),
            read_only: false,
        }
    }

    pub(crate) fn ipc(&self) -> PathBuf {
        self.0.join("ipc")
    }

    /// Mounts what is missing. `None` if the agent has no namespaces, so that all tasks share the node's.
    pub(crate) fn create(self) -> io::Result<Option<Self>> {
        if super::can_create_namespaces().is_err() {
            return Ok(None);
        }
        let (_lock, shm, ipc) = (MOUNTING.lock(), self.shm().host, self.ipc());
        DirBuilder::new().recursive(true).mode(0o700).create(&shm)?;
        let parent = self.0.metadata()?.dev();
        let is_mounted = |path: &Path| path.metadata().is_ok_and(|it| it.dev() != parent);
        if !is_mounted(&shm) {
            mount(
                "tmpfs",
                &shm,
                "tmpfs",
                MountFlags::NOSUID | MountFlags::NODEV,
                c"mode=1777",
            )?;
        }
        if !is_mounted(&ipc) {
            File::create(&ipc)?;
            let thread = std::thread::Builder::new().spawn(move || enter_new_ipc(&ipc))?;
            thread.join().map_err(|_| io::ErrorKind::Other)??;
        }
        Ok(Some(self))
    }

    pub(crate) fn remove(&self) {
        let _lock = MOUNTING.lock();
        for path in [self.shm().host, self.ipc()] {
            let _not_mounted = unmount(&path, UnmountFlags::DETACH);
        }
        let _retried_at_start = crate::removal::remove_all(&self.0);
    }
}

/// Moves this thread to a new IPC namespace, and mounts that at `path`.
#[expect(unsafe_code, reason = "unshare has no safe wrapper")]
fn enter_new_ipc(path: &Path) -> io::Result<()> {
    // SAFETY: the table of file descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWIPC) }?;
    Ok(mount_bind("/proc/thread-self/ns/ipc", path)?)
}
