//! A reference to a process that is safe against pid reuse.
//!
//! It is a pidfd or, without `pidfd_open`, the process's directory in `/proc`. The directory also
//! stays bound to one process and can be signalled (see `pidfd_send_signal(2)`), but it does not
//! report the exit, so waits have to poll.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use mete_common::Backoff;
use mete_model::Exit;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, Mode, OFlags, statat};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process, pidfd_open, pidfd_send_signal,
    waitid,
};
use tokio::io::{Interest, unix::AsyncFd};

use super::identity::ProcessStat;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One process, which need not be a child.
#[derive(Debug)]
pub struct ProcessHandle {
    pid: Pid,
    descriptor: OwnedFd,
    is_pidfd: bool,
}

impl ProcessHandle {
    /// Opens the process that has this id now, if there is one.
    pub(crate) fn open(pid: u32) -> io::Result<Option<Self>> {
        let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        match Self::new(pid) {
            Ok(handle) => Ok(Some(handle)),
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens a child that has not been reaped. Kills the child if that fails.
    pub(crate) fn of_child(pid: u32) -> io::Result<Self> {
        let pid = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
        Self::new(pid).map_err(|errno| {
            let _gone = kill_process(pid, Signal::KILL);
            let _gone = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED);
            errno.into()
        })
    }

    pub(crate) fn new(pid: Pid) -> rustix::io::Result<Self> {
        let (descriptor, is_pidfd) = match pidfd_open(pid, PidfdFlags::empty()) {
            // Older seccomp profiles answer unknown calls with EPERM.
            Err(Errno::NOSYS | Errno::PERM) => {
                let path = format!("/proc/{}", pid.as_raw_nonzero());
                let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
                (rustix::fs::open(path, flags, Mode::empty())?, false)
            }
            pidfd => (pidfd?, true),
        };
        Ok(Self {
            pid,
            descriptor,
            is_pidfd,
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    pub(crate) fn is_pidfd(&self) -> bool {
        self.is_pidfd
    }

    /// Whether the `/proc` directory shows that the pid is free for reuse.
    fn is_stale(&self) -> bool {
        !self.is_pidfd && statat(&self.descriptor, c"stat", AtFlags::empty()).is_err()
    }

    /// Sends a signal, unless the process is gone.
    pub(crate) fn signal(&self, signal: Signal) {
        let sent = pidfd_send_signal(&self.descriptor, signal);
        if matches!(sent, Err(Errno::NOSYS | Errno::PERM)) && !self.is_stale() {
            let _gone = kill_process(self.pid, signal);
        }
    }

    /// Kills a child and reaps it.
    pub(crate) fn kill_and_reap(&self) {
        self.signal(Signal::KILL);
        let _already_reaped = self.wait(WaitIdOptions::empty());
    }

    /// Whether a child has exited. Fails for any other process.
    fn wait(&self, options: WaitIdOptions) -> rustix::io::Result<bool> {
        let options = options | WaitIdOptions::EXITED;
        let status =
            retry_on_intr(
                || match waitid(WaitId::PidFd(self.descriptor.as_fd()), options) {
                    // The kernel is older than 5.4, or this is not a pidfd.
                    Err(Errno::INVAL | Errno::BADF) if !self.is_stale() => {
                        waitid(WaitId::Pid(self.pid), options)
                    }
                    status => status,
                },
            )?;
        Ok(status.is_some())
    }

    fn has_exited(&self) -> bool {
        // `/proc` shows a zombie before its other threads are gone and it can be reaped.
        let as_child = self.wait(WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT);
        as_child.unwrap_or_else(|_| {
            let stat = ProcessStat::read(Path::new("/proc"), self.pid());
            stat.is_none_or(|stat| stat.state == 'Z') || self.is_stale()
        })
    }

    /// Blocks until the process has exited or the time is up. Does not reap it.
    pub(crate) fn wait_for_exit(&self, timeout: Duration) -> io::Result<()> {
        if self.is_pidfd {
            let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
            poll(
                &mut [PollFd::new(&self.descriptor, PollFlags::IN)],
                Some(&timeout),
            )?;
        } else {
            let started = Instant::now();
            while !self.has_exited() && started.elapsed() < timeout {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Waits until the process has exited, and reaps it if it is a child.
    pub(crate) async fn reap(self) {
        if !(self.is_pidfd && readable(&self.descriptor).await) {
            let mut backoff = Backoff::new(POLL_INTERVAL, MAX_POLL_INTERVAL);
            while !self.has_exited() {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
        let _not_a_child = self.wait(WaitIdOptions::NOHANG);
    }

    /// The exit status. `None` until the parent has reaped the process, and before Linux 6.15.
    #[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
    pub(crate) fn exit(&self) -> Option<Exit> {
        // SAFETY: all-zero is the neutral value of this plain C structure.
        let mut info: libc::pidfd_info = unsafe { std::mem::zeroed() };
        info.mask = u64::from(libc::PIDFD_INFO_EXIT);
        let descriptor = self.descriptor.as_raw_fd();
        // SAFETY: the structure is the one whose size the request names, and lives across the call.
        let result = unsafe { libc::ioctl(descriptor, libc::PIDFD_GET_INFO, &raw mut info) };
        if result != 0 || info.mask & u64::from(libc::PIDFD_INFO_EXIT) == 0 {
            return None;
        }
        let status = ExitStatus::from_raw(info.exit_code);
        let number = |number: i32| u8::try_from(number).ok();
        let code = status.code().and_then(number).map(Exit::Code);
        code.or_else(|| status.signal().and_then(number).map(Exit::Signal))
    }
}

/// Waits until the descriptor is readable. Returns false if it cannot be polled.
#[expect(unsafe_code, reason = "tokio asks for a promise about the descriptor")]
pub(super) async fn readable(descriptor: &OwnedFd) -> bool {
    // SAFETY: the borrow keeps the descriptor open while it is registered.
    match unsafe { AsyncFd::register_with_interest(descriptor.as_fd(), Interest::READABLE) } {
        Ok(registered) => registered.readable().await.is_ok(),
        Err(_) => false,
    }
}
