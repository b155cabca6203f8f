//! The results of applying a command: its verdict, its effects and the changed objects.

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, GrantId, RolePath, RunId};

use crate::command::AgentCondition;

/// The result of one applied command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// For the caller; a repeated call gets the first one again.
    pub verdict: Verdict,
    /// The log index of the verdict: the command's own, or an earlier one for a repeated call.
    pub revision: u64,
    /// Messages for the leader to send. A lost one can be recomputed from the state.
    pub effects: Vec<Effect>,
    /// Which objects have changed, for views and rows.
    pub changes: Vec<Change>,
}

/// The typed answer to a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// Success without further data.
    #[default]
    Done,
    /// To `AdmitAgent`.
    Admitted {
        /// The agent's new or existing id.
        agent: AgentId,
        /// Runs that the agent must end without reporting them.
        discard: Vec<(FrameworkId, RunId)>,
    },
    /// To `Subscribe`.
    Subscribed {
        /// The framework's new or existing id.
        framework: FrameworkId,
        /// The incarnation from now on.
        incarnation: u64,
        /// It existed before.
        known: bool,
    },
    /// To `Launch`: one for each task, in order.
    Launched(Vec<LaunchVerdict>),
    /// To `Kill` and `KillByOperator`: one for each run, in order.
    Killed(Vec<ItemVerdict>),
    /// To `Acknowledge`: one for each item, in order.
    Acknowledged(Vec<ItemVerdict>),
    /// To `WriteStore`.
    StoreWritten(StoreVerdict),
    /// To `Teardown`, `RemoveFramework` and `ExpireFramework`: runs that are still being killed.
    TornDown(Vec<RunId>),
    /// To `AddMaster`: its node id.
    MasterAdded {
        /// A new id that is never reused.
        node: u64,
    },
    /// To `OpenTicket`.
    TicketOpened(TicketId),
    /// To `AnswerReclaim`: the caller's runs that are now victims.
    ReclaimAnswered(Vec<RunId>),
    /// To `SetRole` and `ChangeRoles`.
    RoleSet {
        /// Whether a role was created.
        created: bool,
    },
}

/// The answer for one task of a launch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LaunchVerdict {
    /// `Ok`, or why not.
    pub code: Code,
    /// Why it was refused; empty for `Ok`.
    pub detail: String,
    /// The grant of an `Ok`; of the first run where it is `ALREADY_EXISTS`.
    pub grant: Option<GrantId>,
}

/// The answer for one item of a list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ItemVerdict {
    /// `Ok`, or why not.
    pub code: Code,
    /// A human-readable explanation.
    pub detail: String,
}

/// The answer to a store write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum StoreVerdict {
    /// Written; the revision is the log index it applied at.
    Written,
    /// Keys whose revision differs, with the present one (0 = absent). Nothing was done.
    Conflict(Vec<(Vec<u8>, u64)>),
    /// Bytes in use, wanted, limit. Nothing was done.
    Full {
        /// Bytes now.
        used: u64,
        /// Bytes after the write.
        wanted: u64,
        /// Bytes permitted.
        limit: u64,
    },
}

/// Something owed to an agent or a framework.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Starts a staged run, whose details are in the state.
    StartTask {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// Lets a prepared run start, because enough of its gang are ready.
    OpenGate {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// Resizes a run to the size in the state.
    ResizeTask {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// Suspends or resumes a run, as the state says.
    SuspendTask {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// A run to be ended; grace and reason are in the state.
    KillTask {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// Ends and forgets a run without reporting it.
    DiscardTask {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
    },
    /// Statuses up to `sequence` are durable here.
    ForgetStatuses {
        /// The agent.
        agent: AgentId,
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
        /// Covers 1 … sequence.
        sequence: u64,
    },
    /// A status the framework has not acknowledged.
    NotifyStatus {
        /// The framework.
        framework: FrameworkId,
        /// The run.
        run: RunId,
        /// The status; it is in the state until acknowledged.
        sequence: u64,
    },
    /// An agent that holds runs of the framework has changed.
    NotifyAgent {
        /// The framework.
        framework: FrameworkId,
        /// The agent.
        agent: AgentId,
        /// Its current condition.
        condition: AgentCondition,
    },
    /// A run of the framework may be replaced: its agent is unreachable for too long.
    NotifyReplaceable {
        /// The framework.
        framework: FrameworkId,
        /// The agent.
        agent: AgentId,
        /// The run.
        run: RunId,
    },
    /// A ticket preempts runs of the framework, or has spared some.
    NotifyTicket {
        /// The framework.
        framework: FrameworkId,
        /// The ticket, whose victims are in the state.
        ticket: TicketId,
    },
    /// Streams of older incarnations must end.
    Fence {
        /// The framework.
        framework: FrameworkId,
        /// The current incarnation.
        incarnation: u64,
    },
    /// All streams of the framework must end: it is torn down.
    EndStreams {
        /// The framework.
        framework: FrameworkId,
    },
}

/// An object that a command has changed. Look the object up: absent means removed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// An agent: inventory, condition, or what is granted on it.
    Agent(AgentId),
    /// A framework: settings, connection, or what it holds.
    Framework(FrameworkId),
    /// A role: weight, or what it uses.
    Role(RolePath),
    /// A claim: content, or how much of it is launched.
    Claim(FrameworkId, ClaimId),
    /// A run: phase, statuses, kill; in history when it is over and acknowledged.
    Run(FrameworkId, RunId),
    /// A master, by node id: its address or desired membership.
    Master(u64),
    /// A ticket: phase, what has become of its runs, answers.
    Ticket(TicketId),
}
