//! Keeps the shims of finished runs for a moment, so that a stream of short tasks reuses them.
//!
//! A new shim costs a fork of the large binary and a page fault for every page that it touches. The
//! agent sends each run over the shim's channel, and the shim answers with one byte when it holds
//! nothing of that run any more. A shim exits when it is idle and its channel is closed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mete_proto::internal::v1::ShimSpec;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;

use super::fork_server::ForkServer;
use super::frame;
use super::handle::{ProcessHandle, readable};

/// Shorter than the time for which a stopping agent waits to remove the shims' cgroup.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// A shim process.
#[derive(Debug)]
pub(crate) struct Shim {
    pub(crate) process: ProcessHandle,
    /// `None` if it exits after its run: it was adopted, or started without the fork server.
    pub(crate) channel: Option<OwnedFd>,
}

/// What a shim needs to supervise a run.
#[derive(Debug)]
pub(crate) struct Assignment<'a> {
    pub(crate) directory: &'a Path,
    pub(crate) errors: &'a File,
    pub(crate) connection: BorrowedFd<'a>,
    pub(crate) lock: BorrowedFd<'a>,
}

#[derive(Debug)]
pub(crate) struct ShimPool {
    pub(crate) fork_server: ForkServer,
    /// In order of release. The latest is reused first, so that a surplus expires.
    idle: Arc<Mutex<BTreeMap<u64, Shim>>>,
    releases: AtomicU64,
    runtime: Handle,
}

impl ShimPool {
    pub(crate) fn new(fork_server: ForkServer, runtime: Handle) -> Self {
        Self {
            fork_server,
            idle: Arc::default(),
            releases: AtomicU64::new(0),
            runtime,
        }
    }

    /// Gives the run to an idle shim, or to a new one in the v2 cgroup `cgroup`.
    pub(crate) fn assign(&self, run: &Assignment<'_>, cgroup: Option<&Path>) -> io::Result<Shim> {
        let mut idle = std::iter::from_fn(|| self.idle.lock().pop_last());
        if let Some(shim) = idle.find_map(|(_, shim)| self.send(shim, run)) {
            return Ok(shim);
        }
        let cgroup = cgroup.map(File::open).transpose()?;
        let cgroup = cgroup.as_ref().map(AsFd::as_fd);
        if let Some(shim) = self.fork(cgroup).and_then(|shim| self.send(shim, run)) {
            return Ok(shim);
        }
        let process = self.fork_server.execute(
            run.directory,
            run.errors,
            [run.connection, run.lock],
            cgroup,
        )?;
        Ok(Shim {
            process,
            channel: None,
        })
    }

    /// `None` if the shim has died.
    fn send(&self, shim: Shim, run: &Assignment<'_>) -> Option<Shim> {
        let descriptors = [run.errors.as_fd(), run.connection, run.lock];
        let directory = run.directory.as_os_str().as_bytes();
        if frame::send_with(shim.channel.as_ref()?, directory, &descriptors).is_ok() {
            return Some(shim);
        }
        self.runtime.spawn(retire(shim));
        None
    }

    /// Waits until the shim of an ended run is idle or has exited.
    pub(crate) async fn release(&self, shim: Shim) {
        let is_idle = match &shim.channel {
            Some(channel) => {
                readable(channel).await && rustix::io::read(channel, &mut [0]) == Ok(1)
            }
            None => false,
        };
        if is_idle {
            self.keep(shim);
        } else {
            retire(shim).await;
        }
    }

    /// Has an idle or a new shim prepare for a run, of whose spec a part is known. Any run may get it.
    pub(crate) fn prepare(&self, known: &ShimSpec, cgroup: Option<&Path>) -> Option<()> {
        let idle = self.idle.lock().pop_last().map(|(_, shim)| shim);
        let shim = idle.or_else(|| {
            let cgroup = cgroup.map(File::open).transpose().ok()?;
            self.fork(cgroup.as_ref().map(AsFd::as_fd))
        })?;
        let _died = frame::send_with(shim.channel.as_ref()?, &known.encode_to_vec(), &[]);
        self.keep(shim);
        Some(())
    }

    fn fork(&self, cgroup: Option<BorrowedFd<'_>>) -> Option<Shim> {
        let (process, channel) = self.fork_server.fork(cgroup)?;
        let channel = Some(channel);
        Some(Shim { process, channel })
    }

    fn keep(&self, shim: Shim) {
        let (idle, key) = (
            Arc::clone(&self.idle),
            self.releases.fetch_add(1, Ordering::Relaxed),
        );
        idle.lock().insert(key, shim);
        self.runtime.spawn(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            let unused = idle.lock().remove(&key);
            if let Some(shim) = unused {
                retire(shim).await;
            }
        });
    }
}

async fn retire(Shim { process, channel }: Shim) {
    drop(channel);
    process.reap().await;
}
