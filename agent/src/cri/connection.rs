//! The CRI connection for calls that create or start something. It outlives the agent.
//!
//! containerd cancels a call whose connection closes. A cancelled start kills the container, even
//! one that already runs, and a cancelled `RunPodSandbox` can leave a container that CRI no longer
//! lists. So a small process, the *holder*, keeps the connection open too. It neither reads nor
//! writes there, and exits once those calls have finished.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Uri;

use super::api::ContainerState;
use super::client::{Client, CriError, SLOW_TIMEOUT};
use super::helpers::HelperSpawner;
use crate::runtime::handle::ProcessHandle;

/// The shim's argument that selects the holder.
pub(crate) const HOLDER_FLAG: &str = "--hold";

/// The holder's poll interval once the agent is gone.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 200_000_000,
};

/// How long a create call may outlive its agent. It has no id yet, so its progress cannot be
/// polled.
pub(super) const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Prefix of the placeholder id of a create call.
const UNNAMED: char = '*';

/// The agent's connector. It sends the holder lines of text: the socket's path, then `+ID` and
/// `-ID` as each call starts and ends.
#[derive(Clone, Debug)]
pub(super) struct HeldConnector {
    socket: PathBuf,
    helpers: HelperSpawner,
    held: Arc<Mutex<Calls>>,
    unnamed: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct Calls {
    calls: BTreeSet<String>,
    holder: Option<Holder>,
}

#[derive(Debug)]
struct Holder {
    handle: ProcessHandle,
    connection: UnixStream,
}

impl Calls {
    fn send_line(&self, line: &str) {
        if let Some(holder) = &self.holder {
            let _gone = (&holder.connection).write_all(format!("{line}\n").as_bytes());
        }
    }
}

impl HeldConnector {
    pub(super) fn new(socket: PathBuf, helpers: HelperSpawner) -> Self {
        Self {
            socket,
            helpers,
            held: Arc::default(),
            unnamed: Arc::default(),
        }
    }

    /// Has the holder keep the connection open during `call`, which starts container `id` or, with
    /// no id, creates something. A call that is dropped, as at shutdown, still counts as running.
    pub(super) async fn during<T>(&self, id: Option<&str>, call: impl Future<Output = T>) -> T {
        let unnamed = || format!("{UNNAMED}{}", self.unnamed.fetch_add(1, Ordering::Relaxed));
        let id = id.map_or_else(unnamed, str::to_owned);
        self.note(&id, true);
        let answer = call.await;
        self.note(&id, false);
        answer
    }

    /// Stops the holder, whose connection is no longer needed.
    pub(super) fn end(&self) {
        let holder = self.held.lock().holder.take();
        if let Some(Holder { handle, .. }) = holder {
            handle.kill_and_reap();
        }
    }

    fn note(&self, id: &str, is_in_flight: bool) {
        let mut held = self.held.lock();
        if is_in_flight {
            held.calls.insert(id.to_owned());
            held.send_line(&format!("+{id}"));
        } else {
            held.calls.remove(id);
            held.send_line(&format!("-{id}"));
        }
    }

    fn start_holder(&self, stream: BorrowedFd<'_>) -> io::Result<()> {
        self.end();
        let (connection, peer_end) = UnixStream::pair()?;
        connection.set_nonblocking(true)?;
        let names = ("mete-hold", OsStr::new(HOLDER_FLAG));
        let handle = self.helpers.start(names, Some(peer_end.as_fd()), stream)?;
        let mut held = self.held.lock();
        held.holder = Some(Holder { handle, connection });
        held.send_line(&self.socket.to_string_lossy());
        held.calls
            .iter()
            .for_each(|id| held.send_line(&format!("+{id}")));
        Ok(())
    }
}

impl Service<Uri> for HeldConnector {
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
            let spawned = tokio::task::spawn_blocking(move || {
                if let Err(error) = line.start_holder(stream.as_fd()) {
                    tracing::warn!(%error, "cannot start the CRI connection holder");
                }
                TokioIo::new(stream)
            });
            Ok(spawned.await?)
        })
    }
}

/// The holder's main loop. Returns when the agent is gone and its calls have finished.
///
/// # Errors
/// It cannot create its client or poll the connection.
pub(crate) fn hold(agent: UnixStream, runtime: BorrowedFd<'_>) -> io::Result<()> {
    let mut lines = BufReader::new(agent).lines().map_while(Result::ok);
    let socket = PathBuf::from(lines.next().unwrap_or_default());
    let mut calls = BTreeSet::new();
    for line in lines {
        match line.strip_prefix('+') {
            Some(id) => calls.insert(id.to_owned()),
            None => calls.remove(line.trim_start_matches('-')),
        };
    }
    let orphaned_at = Instant::now();
    let threads = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = threads
        .block_on(async { Client::new(&socket) })
        .map_err(io::Error::other)?;
    let is_starting = |id: &str| match threads.block_on(client.status(id)) {
        Ok(status) => status.state() == ContainerState::ContainerCreated,
        Err(failed) => !matches!(failed, CriError::NotFound(_)),
    };
    let is_in_flight = |id: &str| match id.starts_with(UNNAMED) {
        true => orphaned_at.elapsed() < CREATE_TIMEOUT,
        false => orphaned_at.elapsed() < SLOW_TIMEOUT && is_starting(id),
    };
    for id in calls {
        while is_in_flight(&id) {
            if poll(
                &mut [PollFd::new(&runtime, PollFlags::RDHUP)],
                Some(&POLL_INTERVAL),
            )? > 0
            {
                return Ok(());
            }
        }
    }
    Ok(())
}
