//! The fork server process: forks one shim for each request from the agent.

use std::ffi::OsStr;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, IntoRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendFlags, recvmsg,
    sendmsg,
};

use super::system;
use crate::runtime::fork_server::{ARGV_PADDING, MAX_DESCRIPTORS, MAX_PATH_LEN, SERVER_FLAG};
use crate::runtime::spawn::{self, Forked, fork_sibling};

pub(super) fn is_requested(argument: &OsStr) -> bool {
    let bytes = argument.as_bytes();
    bytes
        .strip_prefix(SERVER_FLAG.as_bytes())
        .is_some_and(|room| room.len() == ARGV_PADDING)
}

struct ForkRequest {
    directory: PathBuf,
    descriptors: [OwnedFd; 3],
    cgroup: Option<OwnedFd>,
}

/// Serves until the agent disconnects. Also returns in each child, with the run directory that the
/// child is to supervise.
///
/// # Errors
/// A request is unreadable, or the agent has given up on this child.
pub(super) fn serve() -> io::Result<Option<PathBuf>> {
    let Some(agent) = system::inherited_connection() else {
        return Err(io::Error::other("this command is internal to the agent"));
    };
    let title = ProcessTitle::find();
    while let Some(request) = receive(&agent)? {
        match fork(request.cgroup.as_ref()) {
            Ok(Forked::Child { .. }) => {
                let number = rustix::process::getpid().as_raw_nonzero().get();
                // If the agent cannot receive the pid, this child must exit.
                send_pid(&agent, number)?;
                rustix::process::setsid()?;
                // Its number is taken over; everything else is closed.
                let _taken = agent.into_raw_fd();
                let _closed = request.cgroup.map(IntoRawFd::into_raw_fd);
                spawn::take_over(request.descriptors)?;
                if let Some(title) = title {
                    title.replace(request.directory.as_os_str().as_bytes());
                }
                return Ok(Some(request.directory));
            }
            Ok(Forked::Parent { .. }) => {}
            // The agent falls back to executing the shim, which reports the error.
            Err(_) => send_pid(&agent, 0)?,
        }
    }
    Ok(None)
}

#[expect(unsafe_code, reason = "clone3 has no safe wrapper")]
fn fork(cgroup: Option<&OwnedFd>) -> io::Result<Forked> {
    // SAFETY: this process has one thread, so its copy may do anything.
    unsafe { fork_sibling(cgroup.map(AsFd::as_fd)) }
}

fn send_pid(agent: &UnixStream, number: i32) -> io::Result<()> {
    let bytes = number.to_ne_bytes();
    let mut none = SendAncillaryBuffer::default();
    sendmsg(
        agent,
        &[IoSlice::new(&bytes)],
        &mut none,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// The next order; `None`: there is no agent any more.
fn receive(agent: &UnixStream) -> io::Result<Option<ForkRequest>> {
    let mut directory = vec![0_u8; MAX_PATH_LEN];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut into = [IoSliceMut::new(&mut directory)];
    let read = recvmsg(agent, &mut into, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
    if read == 0 {
        return Ok(None);
    }
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    let mut descriptors = descriptors.into_iter();
    let mut next = || descriptors.next().ok_or(io::ErrorKind::InvalidData);
    let descriptors = [next()?, next()?, next()?];
    directory.truncate(read);
    Ok(Some(ForkRequest {
        directory: OsStr::from_bytes(&directory).into(),
        descriptors,
        cgroup: next().ok(),
    }))
}

/// The memory of this process's last argument, which `ps` shows.
#[derive(Clone, Copy)]
struct ProcessTitle {
    end: usize,
}

impl ProcessTitle {
    const LENGTH: usize = SERVER_FLAG.len() + ARGV_PADDING;

    fn find() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        // Behind the name, which may have blanks, comes the third field; this is the 49th.
        let (_, behind) = stat.rsplit_once(')')?;
        let end: usize = behind.split_whitespace().nth(46)?.parse().ok()?;
        (end > Self::LENGTH).then_some(Self { end })
    }

    #[expect(
        unsafe_code,
        reason = "the arguments of a process are known by address only"
    )]
    fn replace(self, text: &[u8]) {
        let mut line = [0_u8; Self::LENGTH];
        line.iter_mut().zip(text).for_each(|(to, from)| *to = *from);
        // Before its last byte, which stays 0.
        let first = self.end - 1 - Self::LENGTH;
        let at: *mut u8 = std::ptr::with_exposed_provenance_mut(first);
        // SAFETY: this process was started with a last argument of this length, and the kernel has
        // put it here, on the stack; nobody else reads or writes it any more.
        unsafe { std::ptr::copy_nonoverlapping(line.as_ptr(), at, line.len()) };
    }
}
