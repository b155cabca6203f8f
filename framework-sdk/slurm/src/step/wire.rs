//! The messages between `srun` and its helpers. The batch framework's `step_helper` frames them,
//! and has its own definition of `SignalSteps` and its replies.
//!
//! The two can be of different releases. A helper ignores unknown fields, but exits on an unknown
//! request.

use mete_jobs::submit::export::Environment;
use serde::{Deserialize, Serialize};

use super::binding::Binding;
use super::placement::{Demand, Share};
use super::registry::StepInfo;
use super::wrapper::Wrapper;
use super::x11;
use crate::mpi;

/// How many chunks of input or output may be in flight per node.
pub(super) const WINDOW: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Asks for the job's variables.
    Describe,
    /// Keeps an interactive job alive while the helper runs.
    Hold,
    /// Ends an interactive job with this exit code.
    Release(u8),
    SignalSteps {
        step: Option<u32>,
        signal: u8,
        /// Signals the job's script and its children first.
        #[serde(default)]
        script: bool,
    },
    Reserve {
        name: String,
        demand: Demand,
        /// For further components of a heterogeneous job.
        #[serde(default)]
        more: Vec<Demand>,
    },
    Launch(Box<Launch>),
    /// Without bytes, the end of the input.
    Input,
    Resize(WindowSize),
    Signal(i32),
    Mpi(mpi::Message),
    /// The job is stopping: sends SIGTERM to all processes, unless the agent has done so.
    Stop,
    Close,
    /// The step has reached its time limit. Only for a helper of this release.
    TimedOut,
    /// Only in answer to [`Reply::X11`].
    X11(x11::Message),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Variables(Environment),
    /// The steps that were listed or signalled.
    Steps(Vec<StepInfo>),
    /// Other steps hold the resources; `Reserved` follows later.
    Busy,
    Reserved {
        id: u32,
        shares: Vec<Share>,
    },
    Failed(String),
    Stdout,
    Stderr,
    InputTaken,
    Event(Event),
    /// Instead of `Steps`, if the script has been signalled too.
    SignalledAll,
    /// From a relay: the stream of a detached helper follows.
    Resumable,
    /// From a relay: its helper has exited.
    Gone,
    X11(x11::Message),
}

/// What a helper reports about a running step.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Exited {
        rank: u32,
        exit: Exit,
    },
    /// All tasks of the node have ended, and their output has been sent.
    Finished,
    /// `scancel` or `--signal` addressed the step.
    Signalled(u8),
    /// The agent has sent SIGTERM to all processes of the run. The frame's bytes are the cause.
    Stopping,
    Mpi(mpi::Message),
    /// The kernel has killed a process of the step on this node.
    OutOfMemory,
}

/// How a task ended. The greatest value is the result of the step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Exit {
    Code(i32),
    Signal(i32),
}

impl Exit {
    pub(super) fn code(self) -> u8 {
        let code = match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal,
        };
        u8::try_from(code).unwrap_or(u8::MAX)
    }
}

/// Rows and columns.
pub(super) type WindowSize = (u16, u16);

/// One node's part of a step.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    /// The node's position in the step.
    pub position: usize,
    pub share: Share,
    pub tasks: Vec<Task>,
    pub environment: Environment,
    pub directory: String,
    pub binding: Binding,
    pub append: bool,
    pub unbuffered: bool,
    /// Output must be passed on in whole lines.
    pub whole_lines: bool,
    pub umask: u32,
    /// The soft values of [`super::tasks::LIMITS`].
    pub limits: Vec<Option<u64>>,
    pub mpi: mpi::Plan,
    /// `None` from the `srun` of an older release.
    #[serde(default)]
    pub step: Option<Identity>,
    #[serde(default)]
    pub wrapper: Option<Wrapper>,
    /// The step lasts until the tasks' children have exited too.
    #[serde(default)]
    pub waits_for_children: bool,
    /// The task has the variables and the directory of the node's run, and none of Slurm's.
    #[serde(default)]
    pub is_remote_shell: bool,
    /// The tasks get a display with this cookie.
    #[serde(default)]
    pub x11: Option<Vec<u8>>,
}

/// What the step's record is filed under.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    pub job: String,
    pub id: u32,
    pub name: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Task {
    pub rank: u32,
    pub command: Vec<String>,
    /// The prefix of each output line.
    pub label: String,
    /// Stdin, stdout and stderr.
    pub streams: [Endpoint; 3],
    pub terminal: Option<WindowSize>,
}

/// What a standard stream of a task is connected to.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Endpoint {
    Null,
    Srun,
    File(String),
}
