//! People and programs at a running task: a command beside it, its own input and output, its ports.
//!
//! A session never holds up its run: its queues are bounded, and a run that ends ends its sessions.
//! A command waits for who does not read what it writes; a task does not, and who is attached to it
//! then misses something.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;

use mete_model::{Code, Exit};
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::RunName;

/// Pieces on their way in one direction at the most.
pub const MOST_PIECES: usize = 16;

/// End of input, as a terminal hears it at the beginning of a line: Ctrl-D.
pub(crate) const END_OF_TRANSMISSION: u8 = 4;

/// The longest piece, in bytes.
pub const LONGEST_PIECE: usize = 64 << 10;

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSize {
    /// Characters of a line.
    pub columns: u16,
    /// Lines.
    pub rows: u16,
}

/// A command to run beside a task, in what the task sees and within its limits.
#[derive(Clone, Debug, Default)]
pub struct Exec {
    /// Which container of the group; empty = the task itself.
    pub container: String,
    /// argv, never empty; never passed through a shell.
    pub command: Vec<String>,
    /// Over the task's own variables.
    pub environment: BTreeMap<String, String>,
    /// It gets an input; else that is empty.
    pub stdin: bool,
    /// Input and output are a terminal of this size; stderr goes with stdout.
    pub terminal: Option<WindowSize>,
}

/// To a session.
#[derive(Clone, Debug)]
pub enum SessionInput {
    /// For the command's input.
    Stdin(Bytes),
    /// No more of that.
    EndOfStdin,
    /// The terminal has another size.
    Resize(WindowSize),
    /// A signal for the command.
    Signal(u8),
}

/// From a session. The last one is `Ended`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionOutput {
    /// What the command wrote.
    Stdout(Bytes),
    /// What it wrote to its standard error.
    Stderr(Bytes),
    /// Over. `None`: nobody knows how, or the run itself has ended.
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

/// Why there is no session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct NoSession {
    /// The stable code: `NOT_FOUND`, `ALREADY_TERMINAL`, `EXEC_FAILED`, `UNSUPPORTED`, `BUSY`;
    /// `PREPARE_FAILED` for what is this node's fault, `UNREACHABLE` for a port, or for
    /// whoever watches over the task.
    pub code: Code,
    /// What was tried, the facts, what to do.
    pub detail: String,
}

impl NoSession {
    /// A code with its sentence.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { code, detail }
    }

    /// Why a task that is being stopped gets no other time limit.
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

/// Bytes to and from a port.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Pipe for T {}

/// What takes a moment and may fail.
pub type Opening<T> = Pin<Box<dyn Future<Output = Result<T, NoSession>> + Send>>;

/// What a runtime lets people do at a running task. Every verb returns at once; what it gives is
/// ready within 30 s or says why not.
pub trait Sessions: Send + Sync + fmt::Debug {
    /// Runs a command beside the task.
    fn exec(&self, run: &RunName, exec: Exec) -> Opening<Session>;

    /// The input and output of a container, or of the task itself if `container` is empty, from now
    /// on. Input reaches it only where its spec asks for `stdin`.
    fn attach(&self, run: &RunName, container: &str) -> Opening<Session>;

    /// Connects to a TCP port on which the task listens, as if from beside it.
    fn connect(&self, run: &RunName, port: u16) -> Opening<Box<dyn Pipe>>;

    /// Gives the task another time limit, counted from its start; 0 = none.
    fn set_time_limit(&self, run: &RunName, limit_ms: u64) -> Opening<()>;
}
