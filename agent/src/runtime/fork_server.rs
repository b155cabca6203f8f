//! The agent's side of the fork server, from which shims are cloned.
//!
//! Executing the large `mete` binary is slow and dirties megabytes of relocated pages, so it is
//! executed once and forked for each shim. `CLONE_PARENT` makes each shim the agent's child. If the
//! server does not answer, it is killed and the shim is executed directly.

use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvFlags, Shutdown, SocketFlags, SocketType, recvmsg,
    shutdown, socketpair,
};
use rustix::process::Pid;

use super::frame;
use super::handle::ProcessHandle;
use super::spawn::{self, Detached};
use crate::cgroup::own_threads;

/// The argument that starts the fork server instead of a shim.
pub(crate) const SERVER_FLAG: &str = "--fork-server";
/// Padding in the server's argv, which a shim overwrites with its directory so that `ps` shows it.
pub(crate) const ARGV_PADDING: usize = 512;
const FORK_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the fork server, which starts on first use.
#[derive(Debug)]
pub(crate) struct ForkServer {
    program: PathBuf,
    arguments: Vec<OsString>,
    running: Mutex<Option<Running>>,
}

impl ForkServer {
    pub(crate) fn new(program: PathBuf, arguments: Vec<OsString>) -> Self {
        Self {
            program,
            arguments,
            running: Mutex::default(),
        }
    }

    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Forks an idle shim, and returns its handle and its channel.
    pub(crate) fn fork(&self, cgroup: Option<BorrowedFd<'_>>) -> Option<(ProcessHandle, OwnedFd)> {
        let (channel, peer_end) = packet_pair().ok()?;
        // One that has failed is replaced by the next start.
        let mut running = self.running.lock();
        if running.is_none() {
            *running = Running::start(&self.program, &self.arguments).ok();
        }
        let handle = running.as_ref()?.copy(peer_end.as_fd(), cgroup).ok();
        if handle.is_none() {
            *running = None;
        }
        Some((handle?, channel))
    }

    /// Executes a shim for one run, without the server, and returns its handle.
    pub(crate) fn execute(
        &self,
        directory: &Path,
        errors: &File,
        [connection, lock]: [BorrowedFd<'_>; 2],
        cgroup: Option<BorrowedFd<'_>>,
    ) -> io::Result<ProcessHandle> {
        let last = directory.as_os_str().as_bytes();
        let start = Detached {
            program: &self.program,
            arguments: &arguments(&self.arguments, last)?,
            errors,
            connection,
            lock,
            cgroup,
        };
        spawn::detached(&start)
    }
}

fn arguments(own: &[OsString], last: &[u8]) -> io::Result<Vec<CString>> {
    let own = own.iter().map(|argument| argument.as_bytes());
    let all = [&b"mete-shim"[..]].into_iter().chain(own).chain([last]);
    let all: Result<Vec<CString>, _> = all.map(CString::new).collect();
    Ok(all?)
}

fn packet_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

/// A server; ended when it is dropped.
#[derive(Debug)]
struct Running {
    handle: ProcessHandle,
    connection: OwnedFd,
}

impl Running {
    fn start(program: &Path, own: &[OsString]) -> io::Result<Self> {
        let (connection, peer_end) = packet_pair()?;
        set_socket_timeout(&connection, Timeout::Recv, Some(FORK_TIMEOUT))?;
        set_socket_timeout(&connection, Timeout::Send, Some(FORK_TIMEOUT))?;
        let dev_null = File::options().read(true).write(true).open("/dev/null")?;
        let flag = format!("{SERVER_FLAG}{}", " ".repeat(ARGV_PADDING));
        let start = Detached {
            program,
            arguments: &arguments(own, flag.as_bytes())?,
            errors: &dev_null,
            connection: peer_end.as_fd(),
            lock: dev_null.as_fd(),
            cgroup: None,
        };
        let handle = spawn::detached(&start)?;
        // Shims inherit the server's affinity, which must not be the agent's narrowed one.
        own_threads::share_with(handle.pid());
        Ok(Self { handle, connection })
    }

    /// Requests a fork. The child sends its own pid before it does anything else.
    ///
    /// # Errors
    /// No shim exists or ever will: a late child cannot send its pid, and exits.
    fn copy(
        &self,
        channel: BorrowedFd<'_>,
        cgroup: Option<BorrowedFd<'_>>,
    ) -> io::Result<ProcessHandle> {
        let descriptors: Vec<_> = [channel].into_iter().chain(cgroup).collect();
        frame::send_with(&self.connection, &[0], &descriptors)?;
        let number = self.answer(RecvFlags::empty()).or_else(|_late| {
            // After the shutdown no pid can be sent, but one that was sent earlier is still read.
            shutdown(&self.connection, Shutdown::Read)?;
            self.answer(RecvFlags::DONTWAIT)
        })?;
        // Only this process reaps the child, so its pid cannot have been reused.
        Ok(ProcessHandle::new(number)?)
    }

    fn answer(&self, flags: RecvFlags) -> io::Result<Pid> {
        let mut bytes = [0_u8; 8];
        let mut none = RecvAncillaryBuffer::default();
        let mut into = [IoSliceMut::new(&mut bytes)];
        let read = recvmsg(&self.connection, &mut into, &mut none, flags)?.bytes;
        let number = bytes.first_chunk::<4>().filter(|_| read == 4);
        let number = number.and_then(|bytes| Pid::from_raw(i32::from_ne_bytes(*bytes)));
        number.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.handle.kill_and_reap();
    }
}
