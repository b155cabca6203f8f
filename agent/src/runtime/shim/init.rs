//! The init process (PID 1) of a run's namespaces: mounts `/dev`, `/tmp` and `/proc`, then reaps
//! orphans. When it exits, the kernel kills every process of the run. If the run uses the host's
//! pids, it ends once it has mounted.
//!
//! It stays outside the run's cgroup, so its mounts are not charged to the task and the task's
//! limits cannot kill it. The command is the shim's own child and joins the namespaces, so the shim
//! gets its exit status straight from the kernel.
//!
//! It works in two steps, so that the first can come before the launch: it creates [`Blank`]
//! namespaces, and then mounts a run's view in them. It shares the shim's memory, which saves a fork.
//! The shim sleeps during each step, and at other times the init process touches only its own stack.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU32;

use mete_proto::internal::v1::ShimView;
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, pause, poll};
use rustix::io::{read, retry_on_intr};
use rustix::net::{SendFlags, send};
use rustix::process::Signal;

use super::child::borrow;
use super::mounts::{self, Failed, at};
use super::system;
use crate::runtime::frame;
use crate::runtime::handle::ProcessHandle;
use crate::runtime::spawn::{self, NAMESPACES, Stack, clone_sharing_memory};

/// The byte that reports success. Any other report is an error message.
const READY: u8 = b'V';

#[derive(Debug)]
pub(super) struct NamespaceInit {
    /// `None` without a PID namespace.
    pub(super) process: Option<ProcessHandle>,
    pub(super) namespaces: Namespaces,
}

/// The files in `/proc/PID/ns` through which commands join a run. A pidfd would need Linux 5.8.
#[derive(Clone, Copy, Debug)]
pub(super) struct Namespaces<Fd = File> {
    pub(super) pid: Fd,
    pub(super) mount: Fd,
    pub(super) ipc: Fd,
}

impl Namespaces {
    fn open(pid: u32, view: &ShimView) -> io::Result<Self> {
        let open = |name: &str| File::open(format!("/proc/{pid}/ns/{name}"));
        Ok(Self {
            pid: open("pid")?,
            mount: open("mnt")?,
            ipc: match view.shared_ipc.as_str() {
                "" => open("ipc")?,
                shared => File::open(shared)?,
            },
        })
    }

    pub(super) fn as_raw(&self) -> Namespaces<RawFd> {
        Namespaces {
            pid: self.pid.as_raw_fd(),
            mount: self.mount.as_raw_fd(),
            ipc: self.ipc.as_raw_fd(),
        }
    }
}

/// New namespaces without a run's mounts. Creating them copies the host's whole mount table.
#[derive(Debug)]
pub(super) struct Blank {
    pid: u32,
    /// Taken by the run. Otherwise the process is killed with this value.
    process: Option<ProcessHandle>,
    channel: UnixStream,
    flags: libc::c_int,
    /// The host's `/proc/self/mounts`, which tells whether the copy has become stale.
    host_mounts: Option<File>,
}

fn flags(view: &ShimView) -> libc::c_int {
    let mut flags = NAMESPACES;
    if view.host_pids {
        flags &= !libc::CLONE_NEWPID;
    }
    if view.host_ipc {
        flags &= !libc::CLONE_NEWIPC;
    }
    flags
}

impl Blank {
    /// Creates the namespaces that a view has. The previous init process must have ended.
    #[expect(unsafe_code, reason = "clone has no safe wrapper")]
    pub(super) fn new(view: &ShimView) -> io::Result<Self> {
        static STACK: LazyLock<Option<Stack>> = LazyLock::new(|| Stack::new().ok());
        let stack = STACK.ok_or(io::ErrorKind::OutOfMemory)?;
        let (channel, peer_end) = UnixStream::pair()?;
        let (pid, flags, argument) = (AtomicU32::new(0), flags(view), peer_end.as_raw_fd());
        // SAFETY: until the child reports, this thread uses neither the heap nor its thread-local
        // storage, and the argument lives. A shim has one init process at a time.
        unsafe { clone_sharing_memory(flags, None, stack, &pid, main, &argument)? };
        // SAFETY: it is owned here. Dropping it would call libc, which the child is using.
        unsafe { rustix::io::close(peer_end.into_raw_fd()) };
        let reported = await_report(channel.as_fd());
        let pid = pid.into_inner();
        let blank = Self {
            pid,
            process: Some(ProcessHandle::of_child(pid)?),
            channel,
            flags,
            host_mounts: None,
        };
        reported.map(|()| blank)
    }

    /// Like [`Self::new`], for a run that has not arrived yet.
    pub(super) fn ahead(view: &ShimView) -> io::Result<Self> {
        let host_mounts = File::open("/proc/self/mounts")?;
        let mut blank = Self::new(view)?;
        blank.host_mounts = Some(host_mounts);
        Ok(blank)
    }

    /// Whether it is as good as a new one. Not every mount of the host propagates into it.
    pub(super) fn suits(&self, view: &ShimView) -> bool {
        let mounts = self.host_mounts.iter();
        let changed = mounts.map(|it| PollFd::new(it, PollFlags::PRI));
        let died = PollFd::new(&self.channel, PollFlags::IN);
        let mut events = Vec::from_iter(changed.chain([died]));
        self.flags == flags(view) && poll(&mut events, Some(&Timespec::default())) == Ok(0)
    }

    /// Has the init process mount a run's view.
    pub(super) fn fill(mut self, view: &ShimView) -> io::Result<NamespaceInit> {
        let request = frame::encode(view)?;
        // The init process allocates from the first byte on, so only raw system calls follow.
        let mut rest = request.as_slice();
        while !rest.is_empty()
            && let Ok(sent) = retry_on_intr(|| send(&self.channel, rest, SendFlags::NOSIGNAL))
        {
            rest = rest.get(sent..).unwrap_or_default();
        }
        await_report(self.channel.as_fd())?;
        Ok(NamespaceInit {
            namespaces: Namespaces::open(self.pid, view)?,
            process: self.process.take_if(|_| !view.host_pids),
        })
    }
}

impl Drop for Blank {
    fn drop(&mut self) {
        self.process.iter().for_each(ProcessHandle::kill_and_reap);
    }
}

/// Sleeps until the init process has finished a step.
fn await_report(channel: BorrowedFd<'_>) -> io::Result<()> {
    let mut text = [0_u8; libc::PIPE_BUF];
    let Ok(length @ 1..) = retry_on_intr(|| read(channel, &mut text)) else {
        // It may have been killed in the middle of an allocation.
        super::log_error("the init process exited without reporting an error");
        spawn::exit_now(1);
    };
    match text.get(..length).unwrap_or_default() {
        [READY] => Ok(()),
        text => Err(io::Error::other(String::from_utf8_lossy(text))),
    }
}

impl NamespaceInit {
    /// Kills it and waits. The kernel first ends every other process in its PID namespace.
    pub(super) fn end(self) {
        drop(self.namespaces);
        if let Some(process) = self.process {
            process.kill_and_reap();
        }
    }
}

#[expect(unsafe_code, reason = "closes a descriptor that nothing owns")]
extern "C" fn main(&channel: &RawFd) -> ! {
    let bound = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if bound
        .and_then(|()| rustix::stdio::dup2_stdin(borrow(channel)))
        .is_err()
    {
        spawn::exit_now(1);
    }
    // Holding the shim's pipes, sockets or lock would keep others waiting.
    spawn::close_from(1);
    system::ignore_children();
    report(mounts::follow_host());
    let mut length = [0_u8; 4];
    receive(&mut length);
    report(mount_view(u32::from_be_bytes(length)));
    // SAFETY: it is not used again.
    unsafe { rustix::io::close(0) };
    loop {
        pause();
    }
}

fn mount_view(length: u32) -> Result<(), Failed> {
    let mut bytes = vec![0_u8; length as usize];
    receive(&mut bytes);
    let view = ShimView::decode(bytes.as_slice()).map_err(at("read the view"))?;
    mounts::make(&view)
}

/// Fills `bytes` from the shim, with raw system calls only.
fn receive(mut bytes: &mut [u8]) {
    while !bytes.is_empty() {
        let Ok(length @ 1..) = retry_on_intr(|| read(borrow(0), &mut *bytes)) else {
            spawn::exit_now(1);
        };
        bytes = bytes.get_mut(length..).unwrap_or_default();
    }
}

/// Ends a step. The shim resumes, so the heap and libc must not be used until it begins the next.
fn report(outcome: Result<(), Failed>) {
    let mut text = [0_u8; libc::PIPE_BUF];
    let mut rest = text.as_mut_slice();
    let _truncated = match outcome {
        Ok(()) => rest.write_all(&[READY]).is_err(),
        Err((what, error)) => write!(rest, "{what}: {error}").is_err(),
    };
    let length = libc::PIPE_BUF - rest.len();
    // This fails if the shim died before the parent-death signal was set.
    if rustix::io::write(borrow(0), text.get(..length).unwrap_or_default()).is_err() {
        spawn::exit_now(1);
    }
}
