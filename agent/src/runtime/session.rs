//! The interface for interactive sessions with a running task: exec, attach and port forwarding.
//!
//! A session never blocks its run, and ends when the run does. A slow reader applies backpressure
//! to an exec command, but loses output when it is attached to the task itself.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;

use mete_model::cause::ErrorCause;
use mete_model::{Code, Exit};
use mete_proto::types::v1::Steps;
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::RunName;

/// The maximum queued chunks per direction.
pub const MAX_CHUNKS: usize = 16;

/// Ctrl-D, which a terminal treats as end of input at the start of a line.
pub(crate) const END_OF_TRANSMISSION: u8 = 4;

/// The maximum chunk size in bytes.
pub const MAX_CHUNK_BYTES: usize = 64 << 10;

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSize {
    /// Characters of a line.
    pub columns: u16,
    /// Lines.
    pub rows: u16,
}

/// A command to run inside a task's namespaces and limits.
#[derive(Clone, Debug, Default)]
pub struct Exec {
    /// Which container of the group; empty = the task itself.
    pub container: String,
    /// argv, never empty; never passed through a shell.
    pub command: Vec<String>,
    /// Overrides of the task's environment.
    pub environment: BTreeMap<String, String>,
    /// Whether the client sends stdin; otherwise stdin is empty.
    pub stdin: bool,
    /// Input and output are a terminal of this size; stderr goes with stdout.
    pub terminal: Option<WindowSize>,
}

/// A message to a session.
#[derive(Clone, Debug)]
pub enum SessionInput {
    /// For the command's input.
    Stdin(Bytes),
    /// Closes stdin.
    EndOfStdin,
    /// The terminal has another size.
    Resize(WindowSize),
    /// A signal for the command.
    Signal(u8),
}

/// A message from a session. The last one is `Ended`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutput {
    /// What the command wrote.
    Stdout(Bytes),
    /// What it wrote to its standard error.
    Stderr(Bytes),
    /// The session has ended. `None` if the exit status is unknown or the run itself has ended.
    Ended(Option<Exit>),
}

/// Both ends of one session. Dropping them ends its command, never the task.
#[derive(Debug)]
pub struct Session {
    /// Closed when the command reads no more.
    pub input: mpsc::Sender<SessionInput>,
    /// Ends after `Ended`.
    pub output: mpsc::Receiver<SessionOutput>,
}

/// Why a session could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct SessionError {
    /// The reason code: `NOT_FOUND`, `ALREADY_TERMINAL`, `EXEC_FAILED`, `UNSUPPORTED` or `BUSY`;
    /// `PREPARE_FAILED` for a fault of this node; `UNREACHABLE` for a port, shim or container
    /// runtime that does not answer.
    pub code: Code,
    /// The error message.
    pub detail: String,
    /// Refines the code.
    pub cause: Option<ErrorCause>,
}

impl SessionError {
    /// Builds an error from a code and a message.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self {
            code,
            detail,
            cause: None,
        }
    }

    /// The error for changing the time limit of a task that is being stopped.
    pub(crate) fn stopping(by_time_limit: bool) -> Self {
        if by_time_limit {
            Self::new(
                Code::TimeLimit,
                "the task has already reached its time limit",
            )
        } else {
            Self::new(Code::AlreadyTerminal, "the task is being stopped")
        }
    }
}

/// A byte stream to a port.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Pipe for T {}

/// The future that a session request returns.
pub type Opening<T> = Pin<Box<dyn Future<Output = Result<T, SessionError>> + Send>>;

/// A runtime's session operations. Each returns at once, and its future completes within 30 s.
pub trait Sessions: Send + Sync + fmt::Debug {
    /// Runs a command inside the task.
    fn exec(&self, run: &RunName, exec: Exec) -> Opening<Session>;

    /// The input and output of a container, or of the task itself if `container` is empty, from now
    /// on. Input reaches it only where its spec asks for `stdin`.
    fn attach(&self, run: &RunName, container: &str) -> Opening<Session>;

    /// Connects to a TCP port on which the task listens.
    fn connect(&self, run: &RunName, port: u16) -> Opening<Box<dyn Pipe>>;

    /// Gives the task another time limit, counted from its start; 0 = none.
    fn set_time_limit(&self, run: &RunName, limit_ms: u64) -> Opening<()>;

    /// The records of the task's job steps.
    fn steps(&self, _run: &RunName) -> Opening<Steps> {
        Box::pin(async { Ok(Steps::default()) })
    }

    /// Fails if the run's logs are not kept by the agent.
    fn check_logs(&self, _run: &RunName) -> Result<(), SessionError> {
        Ok(())
    }
}
