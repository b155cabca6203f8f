//! The outputs of the agent's state machine.

use mete_model::{Code, FrameworkId, Inventory, Span, Status, TaskPhase};

use super::RunKey;
use super::event::{ReclaimNotice, StartTask};

/// An effect for the driver to carry out. The driver writes all records of a loop iteration before
/// it does anything else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write this to the checkpoint.
    Record(Record),
    /// Prepare the run and start it, unless it is held at a gang barrier.
    Prepare(Box<StartTask>),
    /// Let a held run begin.
    Open(RunKey),
    /// Resize the run, retrying until that succeeds.
    Resize {
        /// The request.
        resize: Box<super::ResizeTask>,
        /// The run's description with the new size.
        start: Box<StartTask>,
    },
    /// Suspend or resume the run.
    Pause(Box<StartTask>, super::PauseStep),
    /// Tell these runs of their eviction, and withdraw all other notices.
    Reclaims(Vec<ReclaimNotice>),
    /// End the run.
    Stop {
        /// The run.
        key: RunKey,
        /// The time from SIGTERM to SIGKILL.
        grace: Span,
    },
    /// Watch a run that an earlier agent process started.
    Adopt(RunKey),
    /// Delete the runtime's records of an ended run.
    Release(RunKey),
    /// Send statuses to the leader, in order per run.
    Send(Vec<(FrameworkId, Status)>),
    /// Send the changed inventory to the leader.
    SendInventory(Box<Inventory>),
}

/// A change to the agent's durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The agent is responsible for this run.
    Run {
        /// The run's description.
        start: Box<StartTask>,
        /// Its phase.
        phase: TaskPhase,
        /// The number its next status gets.
        next_sequence: u64,
    },
    /// A status that the masters have not acknowledged.
    Update {
        /// The framework.
        framework: FrameworkId,
        /// The status.
        status: Box<Status>,
    },
    /// The masters have acknowledged a run's statuses up to `sequence`.
    Confirmed {
        /// The run.
        key: RunKey,
        /// The highest acknowledged sequence number.
        sequence: u64,
    },
    /// A pending kill.
    Kill {
        /// The run.
        key: RunKey,
        /// The time from SIGTERM to SIGKILL.
        grace: Span,
        /// The reason code of the final status.
        reason: Code,
        /// The run is to be forgotten without a status.
        discard: bool,
    },
    /// Deletes everything about the run.
    Forget(RunKey),
    /// The new topology epoch, which never decreases.
    Epoch(u64),
}

/// A run as the agent lists it in its hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldRun {
    /// The run.
    pub key: RunKey,
    /// Its phase.
    pub phase: TaskPhase,
    /// The sequence number of its latest status.
    pub last_sequence: u64,
}
