//! The connection on which containers are started. It outlives the agent (decision 0112).
//!
//! A runtime gives up a call whose connection closes, and kills the container of a start that it
//! gives up, even one that runs already. So a small process, the *holder*, has the connection open
//! too. It neither reads nor writes there, and leaves when the runtime says that these containers
//! are past their start.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Instant;

use hyper_util::rt::TokioIo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, WaitId, WaitIdOptions, pidfd_send_signal, waitid};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Uri;

use super::api::ContainerState;
use super::client::{Client, Failed, SLOW};
use super::heirs::Heirs;

/// What a shim is told that is to be the holder.
pub(crate) const WORD: &str = "--hold";

/// Between two questions of a holder whose agent is gone.
const AGAIN: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};

/// The agent's side: it dials, and tells the holder in lines where the runtime is, and then `+ID`
/// and `-ID` as the start of a container begins and ends.
#[derive(Clone, Debug)]
pub(super) struct Line {
    socket: PathBuf,
    heirs: Heirs,
    held: Arc<Mutex<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    starts: BTreeSet<String>,
    holder: Option<Holder>,
}

#[derive(Debug)]
struct Holder {
    handle: OwnedFd,
    connection: UnixStream,
}

impl Held {
    fn say(&self, line: &str) {
        if let Some(holder) = &self.holder {
            let _gone = (&holder.connection).write_all(format!("{line}\n").as_bytes());
        }
    }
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
    pub(super) async fn during<T>(&self, id: &str, call: impl Future<Output = T>) -> T {
        self.note(id, true);
        let answer = call.await;
        self.note(id, false);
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

    fn note(&self, id: &str, is_starting: bool) {
        let mut held = self.held();
        if is_starting {
            held.starts.insert(id.to_owned());
            held.say(&format!("+{id}"));
        } else {
            held.starts.remove(id);
            held.say(&format!("-{id}"));
        }
    }

    fn hand_over(&self, stream: BorrowedFd<'_>) -> io::Result<()> {
        self.end();
        let (connection, theirs) = UnixStream::pair()?;
        connection.set_nonblocking(true)?;
        let names = ("mete-hold", OsStr::new(WORD));
        let handle = self.heirs.start(names, Some(theirs.as_fd()), stream)?;
        let mut held = self.held();
        held.holder = Some(Holder { handle, connection });
        held.say(&self.socket.to_string_lossy());
        held.starts
            .iter()
            .for_each(|id| held.say(&format!("+{id}")));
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
    let mut lines = BufReader::new(agent).lines().map_while(Result::ok);
    let socket = PathBuf::from(lines.next().unwrap_or_default());
    let mut starts = BTreeSet::new();
    for line in lines {
        match line.strip_prefix('+') {
            Some(id) => starts.insert(id.to_owned()),
            None => starts.remove(line.trim_start_matches('-')),
        };
    }
    let until = Instant::now() + SLOW;
    let threads = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = threads
        .block_on(async { Client::new(&socket) })
        .map_err(io::Error::other)?;
    let is_starting = |id: &str| match threads.block_on(client.status(id)) {
        Ok(status) => status.state() == ContainerState::ContainerCreated,
        Err(failed) => !matches!(failed, Failed::Unknown(_)),
    };
    for id in starts {
        while Instant::now() < until && is_starting(&id) {
            if poll(&mut [PollFd::new(&runtime, PollFlags::RDHUP)], Some(&AGAIN))? > 0 {
                return Ok(());
            }
        }
    }
    Ok(())
}
