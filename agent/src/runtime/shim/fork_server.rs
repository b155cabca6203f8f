//! The fork server process: forks one shim for each request from the agent.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;

use super::system;
use crate::runtime::fork_server::{ARGV_PADDING, SERVER_FLAG};
use crate::runtime::frame;
use crate::runtime::spawn::{Forked, fork_sibling};

pub(super) fn is_requested(argument: &OsStr) -> bool {
    let bytes = argument.as_bytes();
    bytes
        .strip_prefix(SERVER_FLAG.as_bytes())
        .is_some_and(|padding| padding.len() == ARGV_PADDING)
}

/// Serves until the agent disconnects. Also returns in each child, with that shim's channel.
///
/// # Errors
/// A request is unreadable, or the agent has given up on this child.
pub(super) fn serve() -> io::Result<Option<OwnedFd>> {
    let Some(agent) = system::inherited_connection() else {
        return Err(io::Error::other("this command is internal to the agent"));
    };
    let mut descriptors = VecDeque::new();
    while frame::receive(&agent, &mut [0], &mut descriptors)? > 0 {
        let channel = descriptors.pop_front().ok_or(io::ErrorKind::InvalidData)?;
        match fork(descriptors.pop_front().as_ref()) {
            Ok(Forked::Child { .. }) => {
                let number = rustix::process::getpid().as_raw_nonzero().get();
                // If the agent cannot receive the pid, this child must exit.
                send_pid(&agent, number)?;
                rustix::process::setsid()?;
                return Ok(Some(channel));
            }
            Ok(Forked::Parent { .. }) => {}
            // The agent falls back to executing the shim, which reports the error.
            Err(_) => send_pid(&agent, 0)?,
        }
    }
    Ok(None)
}

#[expect(unsafe_code, reason = "clone has no safe wrapper")]
fn fork(cgroup: Option<&OwnedFd>) -> io::Result<Forked> {
    // SAFETY: this process has one thread, so its copy may do anything.
    unsafe { fork_sibling(cgroup.map(AsFd::as_fd)) }
}

fn send_pid(agent: &UnixStream, number: i32) -> io::Result<()> {
    frame::send_with(agent, &number.to_ne_bytes(), &[]).map(drop)
}

/// The memory of this process's last argument, which `ps` shows.
#[derive(Clone, Copy)]
pub(super) struct ProcessTitle {
    end: usize,
}

impl ProcessTitle {
    const LENGTH: usize = SERVER_FLAG.len() + ARGV_PADDING;

    pub(super) fn find() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        // The third field follows the name, which may contain spaces; `arg_end` is the 49th.
        let (_, behind) = stat.rsplit_once(')')?;
        let end: usize = behind.split_whitespace().nth(46)?.parse().ok()?;
        (end > Self::LENGTH).then_some(Self { end })
    }

    #[expect(
        unsafe_code,
        reason = "the arguments of a process are known by address only"
    )]
    pub(super) fn replace(self, text: &[u8]) {
        let mut line = [0_u8; Self::LENGTH];
        line.iter_mut().zip(text).for_each(|(to, from)| *to = *from);
        // Before its last byte, which stays 0.
        let first = self.end - 1 - Self::LENGTH;
        let at: *mut u8 = std::ptr::with_exposed_provenance_mut(first);
        // SAFETY: this process was started with a last argument of this length, and the kernel has
        // put it here, on the stack; nothing else reads or writes it any more.
        unsafe { std::ptr::copy_nonoverlapping(line.as_ptr(), at, line.len()) };
    }
}
