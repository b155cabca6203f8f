//! The connection on which containers are started. It outlives the agent (decision 0112).
//!
//! A runtime gives up a call whose connection closes, and kills the container of a start that it
//! gives up, even one that runs already. So a small process, the *holder*, has the connection open
//! too. It neither reads nor writes: what became of a start is asked by the next agent.

use std::ffi::OsStr;
use std::io::{self, BufReader, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Uri;

use super::client::SLOW;
use super::heirs::Heirs;

/// What a shim is told that is to be the holder.
pub(crate) const WORD: &str = "--hold";

/// The agent's side: it dials, and tells the holder whether any start is under way.
#[derive(Clone, Debug)]
pub(super) struct Line {
    socket: PathBuf,
    heirs: Heirs,
    held: Arc<Mutex<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    starts: usize,
    holder: Option<Holder>,
}

#[derive(Debug)]
struct Holder {
    handle: OwnedFd,
    connection: UnixStream,
}

impl Line {
    pub(super) fn new(socket: PathBuf, heirs: Heirs) -> Self {
        Self {
            socket,
            heirs,
            held: Arc::default(),
        }
    }

    /// Has the connection held while `call` goes on. One that is dropped, as when the agent goes
    /// down, stays under way.
    pub(super) async fn during<T>(&self, call: impl Future<Output = T>) -> T {
        self.count(1);
        let answer = call.await;
        self.count(-1);
        answer
    }

    /// Ends the holder: its connection is of no more use.
    pub(super) fn end(&self) {
        let holder = self.held().holder.take();
        if let Some(Holder { handle, .. }) = holder {
            let _gone = pidfd_send_signal(&handle, Signal::KILL);
            let _gone = waitid(WaitId::PidFd(handle.as_fd()), WaitIdOptions::EXITED);
        }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, more: isize) {
        let mut held = self.held();
        held.starts = held.starts.saturating_add_signed(more);
        let is_busy = held.starts > 0;
        if let Some(holder) = &mut held.holder {
            let _gone = holder.connection.write(&[u8::from(is_busy)]);
        }
    }

    fn hand_over(&self, stream: BorrowedFd<'_>) -> io::Result<()> {
        self.end();
        let (connection, theirs) = UnixStream::pair()?;
        connection.set_nonblocking(true)?;
        let names = ("mete-hold", OsStr::new(WORD));
        let handle = self.heirs.start(names, Some(theirs.as_fd()), stream)?;
        self.held().holder = Some(Holder { handle, connection });
        self.count(0);
        Ok(())
    }
}

impl Service<Uri> for Line {
    type Response = TokioIo<tokio::net::UnixStream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let line = self.clone();
        Box::pin(async move {
            let stream = tokio::net::UnixStream::connect(&line.socket).await?;
            let handed = tokio::task::spawn_blocking(move || {
                if let Err(error) = line.hand_over(stream.as_fd()) {
                    tracing::warn!(%error, "starting containers would end with this agent");
                }
                TokioIo::new(stream)
            });
            Ok(handed.await?)
        })
    }
}

/// The holder: returns when the agent is gone and no start of it can be under way any more.
///
/// # Errors
/// It cannot wait.
pub(crate) fn hold(agent: UnixStream, runtime: BorrowedFd<'_>) -> io::Result<()> {
    let last_word = BufReader::new(agent).bytes().map_while(Result::ok).last();
    if last_word == Some(1) {
        let limit = SLOW.try_into().map_err(io::Error::other)?;
        poll(&mut [PollFd::new(&runtime, PollFlags::RDHUP)], Some(&limit))?;
    }
    Ok(())
}
