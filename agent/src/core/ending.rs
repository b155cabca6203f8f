//! Derives a run's final phase, reason code and message from how it ended.

use std::fmt;

use mete_model::container::GroupEnd;
use mete_model::task::{ExecFailure, GpuUsage, Stalls, Steps};
use mete_model::{Bytes, Code, Exit, Span, StatusDetails, TaskPhase, Timestamp, Usage};

use super::event::StartTask;

/// How a run ended, as observed by a runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It exited with this code.
    Code(u8),
    /// This signal killed it.
    Signal(u8),
    /// The command could not be executed.
    ExecFailed(ExecFailure, String),
    /// Its memory limit is too small to start a process.
    MemoryTooSmall(String),
    /// Something failed before the command ran.
    PrepareFailed(String),
    /// The launch timed out in this stage.
    LaunchTimeout(String),
    /// Stopped before any of it ran.
    NeverStarted,
    /// The previous agent process died while preparing the run. Nothing of it ran.
    Abandoned,
    /// Its shim died.
    SupervisorLost,
    /// The exit status is unknown.
    Unknown,
    /// The machine was booted since.
    Rebooted,
}

impl Ending {
    /// The exit status of the main process, if it ran and its status is known.
    #[must_use]
    pub fn exit(&self) -> Option<Exit> {
        match *self {
            Self::Code(code) => Some(Exit::Code(code)),
            Self::Signal(signal) => Some(Exit::Signal(signal)),
            Self::ExecFailed(..)
            | Self::MemoryTooSmall(_)
            | Self::PrepareFailed(_)
            | Self::LaunchTimeout(_)
            | Self::NeverStarted
            | Self::Abandoned
            | Self::SupervisorLost
            | Self::Unknown
            | Self::Rebooted => None,
        }
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::ExecFailed(_, text) | Self::MemoryTooSmall(text) | Self::PrepareFailed(text) => {
                f.write_str(text)
            }
            Self::LaunchTimeout(stage) => write!(f, "the launch timed out; stage: {stage}"),
            Self::NeverStarted => f.write_str("stopped before its command started"),
            Self::Abandoned => f.write_str("the agent died while preparing the task"),
            Self::SupervisorLost => f.write_str("the shim that supervised the task died"),
            Self::Unknown => f.write_str("the task's exit status is unknown"),
            Self::Rebooted => f.write_str("the node rebooted"),
        }
    }
}

/// Everything known about the end of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunEnd {
    /// How it ended.
    pub ending: Ending,
    /// When it ended, if known.
    pub at: Option<Timestamp>,
    /// What it used.
    pub usage: Option<Usage>,
    /// What it used of its GPUs.
    pub gpu_usage: Option<Box<GpuUsage>>,
    /// How long it waited for resources.
    pub stalls: Option<Box<Stalls>>,
    /// A stop had been asked for before the main process ended.
    pub stop_asked: bool,
    /// The run's time limit caused the stop.
    pub time_limit: bool,
    /// The time limit that was in force at the end, if known. It may differ from the spec's.
    pub last_time_limit: Option<Span>,
    /// `stop_if_silent` caused the stop.
    pub out_of_contact: bool,
    /// A shutdown of the node caused the stop.
    pub node_stopped: bool,
    /// The loss of a job step caused the stop.
    pub step_lost: bool,
    /// Its job steps, if it had any.
    pub steps: Option<Box<Steps>>,
    /// The OOM killer ended it, because of its own limit (true) or the machine's (false).
    pub out_of_memory: Option<bool>,
    /// The kernel ended it because no huge page was left for it.
    pub out_of_pages: bool,
    /// Additional detail for the status message; may be empty.
    pub note: String,
}

impl RunEnd {
    /// An end with no details beyond `ending`.
    #[must_use]
    pub fn bare(ending: Ending) -> Self {
        Self {
            ending,
            at: None,
            usage: None,
            gpu_usage: None,
            stalls: None,
            stop_asked: false,
            time_limit: false,
            last_time_limit: None,
            out_of_contact: false,
            node_stopped: false,
            step_lost: false,
            steps: None,
            out_of_memory: None,
            out_of_pages: false,
            note: String::new(),
        }
    }
}

/// Phase, reason, exit and message of the last status.
pub(super) struct FinalStatus {
    pub(super) phase: TaskPhase,
    pub(super) reason: Option<Code>,
    pub(super) exit: Option<Exit>,
    pub(super) message: String,
    pub(super) details: StatusDetails,
}

/// Computes the final status. `killed` is the reason code of a requested kill.
pub(super) fn final_status(end: &RunEnd, killed: Option<Code>, start: &StartTask) -> FinalStatus {
    let (phase, reason, message) = if end.time_limit {
        let limit = end.last_time_limit.or(start.spec.time_limit);
        let limit = limit.map_or_else(String::new, |limit| format!(" of {limit}"));
        (
            TaskPhase::Failed,
            Some(Code::TimeLimit),
            format!("exceeded its time limit{limit}"),
        )
    } else if end.out_of_contact {
        let limit = start.spec.partition.stop_if_silent;
        let limit = limit.map_or_else(String::new, |limit| format!(" for {limit}"));
        (
            TaskPhase::Killed,
            Some(Code::OutOfContact),
            format!("its node had not heard from a leader{limit}"),
        )
    } else if end.step_lost {
        let text = "the process that supervised one of its steps was lost".to_owned();
        (TaskPhase::Lost, Some(Code::SupervisorLost), text)
    } else if let Some(reason) = killed.filter(|_| ended_by_the_kill(end)) {
        if reason == Code::DeviceGone {
            // No client requested the kill, so the framework may restart the task elsewhere.
            let text = "one of its devices failed";
            (TaskPhase::Lost, Some(reason), text.to_owned())
        } else {
            (
                TaskPhase::Killed,
                Some(reason),
                mete_model::task::KILLED_ON_REQUEST.to_owned(),
            )
        }
    } else if end.node_stopped {
        let text = "its node was shut down".to_owned();
        let group = start.spec.containers.as_ref();
        if group.is_some_and(|it| it.end == GroupEnd::All) {
            // A pod restarts on its node, whereas an eviction would fail it.
            (TaskPhase::Lost, Some(Code::NodeRebooted), text)
        } else {
            (TaskPhase::Killed, Some(Code::Evicted), text)
        }
    } else {
        unrequested_end(end, start.resources.memory)
    };
    let gpu_usage = end.gpu_usage.as_deref().map(GpuUsage::to_string);
    let mut clauses = vec![message, end.note.clone(), gpu_usage.unwrap_or_default()];
    clauses.retain(|clause| !clause.is_empty());
    let message = clauses.join("; ");
    let mut details = StatusDetails::default();
    details.gpu_usage.clone_from(&end.gpu_usage);
    details.stalls.clone_from(&end.stalls);
    details.steps.clone_from(&end.steps);
    if let (Ending::ExecFailed(failure, _), Some(Code::ExecFailed | Code::PrepareFailed)) =
        (&end.ending, reason)
    {
        details.exec_failure = Some(*failure);
    }
    FinalStatus {
        details,
        phase,
        reason,
        exit: end.ending.exit(),
        message,
    }
}

/// A run that had ended by itself before the kill reached it keeps its own end.
fn ended_by_the_kill(end: &RunEnd) -> bool {
    match end.ending {
        Ending::Code(_) | Ending::Signal(_) => end.stop_asked,
        Ending::NeverStarted
        | Ending::Abandoned
        | Ending::ExecFailed(..)
        | Ending::MemoryTooSmall(_)
        | Ending::PrepareFailed(_)
        | Ending::LaunchTimeout(_)
        | Ending::SupervisorLost
        | Ending::Unknown => true,
        Ending::Rebooted => false,
    }
}

fn unrequested_end(end: &RunEnd, memory: Bytes) -> (TaskPhase, Option<Code>, String) {
    let failed = |reason, message: String| (TaskPhase::Failed, Some(reason), message);
    if let Some(own_limit) = end.out_of_memory {
        let peak = end.usage.map_or(Bytes::ZERO, |usage| usage.memory_peak);
        return if own_limit {
            let mut text = format!("exceeded its memory limit of {memory}");
            if !peak.is_zero() {
                text += &format!("; peak usage was {peak}");
            }
            failed(Code::OutOfMemory, text)
        } else if memory.is_zero() || peak > memory {
            let text = "the node ran out of memory, and the task used more than it had requested";
            failed(Code::NodeOutOfMemory, text.to_owned())
        } else {
            // The node did not provide what it had granted, so the task may run again.
            let text = format!("the node ran out of memory, with the task within its {memory}");
            (TaskPhase::Lost, Some(Code::NodeOutOfMemory), text)
        };
    }
    if end.out_of_pages {
        let text = "used more huge pages than it was granted".to_owned();
        return failed(Code::HugePagesExhausted, text);
    }
    let text = end.ending.to_string();
    match &end.ending {
        Ending::Code(0) => (TaskPhase::Finished, None, String::new()),
        Ending::Code(_) => failed(Code::ExitCode, text),
        Ending::Signal(_) => failed(Code::Signal, text),
        Ending::ExecFailed(ExecFailure::Prolog, _) => failed(Code::PrepareFailed, text),
        Ending::ExecFailed(..) => failed(Code::ExecFailed, text),
        // This is the task's fault, like any other `OUT_OF_MEMORY`: another node would not help.
        Ending::MemoryTooSmall(_) => failed(Code::OutOfMemory, text),
        Ending::PrepareFailed(_) | Ending::NeverStarted | Ending::Abandoned => {
            failed(Code::PrepareFailed, text)
        }
        Ending::LaunchTimeout(_) => failed(Code::LaunchTimeout, text),
        Ending::SupervisorLost => failed(Code::SupervisorLost, text),
        Ending::Unknown => failed(Code::ExitUnknown, text),
        Ending::Rebooted => (TaskPhase::Lost, Some(Code::NodeRebooted), text),
    }
}
