//! The inputs of the agent's state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{
    AgentId, Code, DeviceId, GrantId, Inventory, Resources, RolePath, Span, TaskSpec, Timestamp,
};

use super::RunKey;
use super::ending::RunEnd;

/// An input from the leader, the host or the clock.
#[derive(Clone, Debug)]
pub enum Event {
    /// A leader has admitted this agent.
    Welcome {
        /// The agent's id.
        agent: AgentId,
        /// Runs to stop and forget without sending a status.
        discard: Vec<RunKey>,
    },
    /// A restored master needs the end of a run that this agent has dropped.
    Recall {
        /// The run.
        key: RunKey,
        /// The last sequence number that the master has.
        sequence: u64,
        /// Its terminal status, which the driver adds if the host still has it.
        status: Option<Box<mete_model::Status>>,
    },
    /// The stream to the leader is gone.
    LinkLost,
    /// A run to be started; harmless when repeated.
    Start(Box<StartTask>),
    /// A run to be ended; a later one may shorten the grace.
    Kill(KillTask),
    /// A run to be suspended; harmless when repeated.
    Suspend {
        /// What happens if that fails.
        kill: KillTask,
        /// Identifies the request in the status that confirms it.
        number: u64,
    },
    /// A run to be resumed; harmless when repeated.
    Resume {
        /// The run.
        key: RunKey,
        /// Identifies the request in the status that confirms it.
        number: u64,
    },
    /// The host has tried to suspend or resume a run.
    Paused {
        /// The run.
        key: RunKey,
        /// An error says why it failed.
        result: Result<(), String>,
    },
    /// All pending evictions on this agent.
    Reclaims(Vec<ReclaimNotice>),
    /// A run is to be resized. The latest request wins.
    Resize(Box<super::ResizeTask>),
    /// A resize has taken effect.
    Resized {
        /// The run.
        key: RunKey,
        /// The number of the resize.
        number: u64,
    },
    /// A run to stop and forget without sending a status.
    Discard(RunKey),
    /// Statuses up to `sequence` are durable on the master's side.
    Forget {
        /// The run.
        key: RunKey,
        /// The highest acknowledged sequence number.
        sequence: u64,
    },
    /// A held run is ready and waits for its gate.
    Prepared(RunKey),
    /// A held run may begin; harmless when repeated.
    Open(RunKey),
    /// The command runs.
    Started {
        /// The run.
        key: RunKey,
        /// Since when.
        at: Timestamp,
    },
    /// The set of a run's failed devices has changed.
    DevicesFailed {
        /// The run.
        key: RunKey,
        /// All of its failed devices; empty if they have recovered.
        devices: Vec<DeviceId>,
    },
    /// All runs that may allocate beyond the NUMA nodes of their grants, with the nodes they may
    /// use.
    BindingsWidened(BTreeMap<RunKey, String>),
    /// A warning about a task's idle GPUs begins or ends.
    GpusIdle {
        /// The run.
        key: RunKey,
        /// How long they have been idle at least; `None` ends the warning.
        time: Option<Span>,
    },
    /// SIGKILL did not end the run, or its start hangs. Repeated while that lasts.
    Stuck {
        /// The run.
        key: RunKey,
        /// A description of what remains.
        message: String,
        /// It may still start.
        starting: bool,
    },
    /// A run is over and nothing of it is left.
    Ended {
        /// The run.
        key: RunKey,
        /// How it ended.
        end: RunEnd,
    },
    /// The state directory's disk is nearly full (with a message) or has recovered (`None`).
    DiskPressure(Option<String>),
    /// The machine has changed.
    Inventory(Box<Inventory>),
    /// The time since the last contact with a leader.
    Silent(Span),
    /// Time has passed.
    Tick,
}

/// A run to be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartTask {
    /// The run.
    pub key: RunKey,
    /// Its grant.
    pub grant: GrantId,
    /// What it holds.
    pub resources: Resources,
    /// Its spec.
    pub spec: Arc<TaskSpec>,
    /// Overrides of the spec's environment.
    pub environment: BTreeMap<String, String>,
    /// Overrides of the spec's labels.
    pub labels: BTreeMap<String, String>,
    /// The role that is charged, for the task's environment.
    pub role: Option<RolePath>,
    /// The framework's name, for the task's environment.
    pub framework_name: String,
    /// Whether it waits at a gang barrier after it is prepared.
    pub held: bool,
    /// Its suspensions.
    pub pause: super::Pause,
}

impl StartTask {
    /// A start with an empty spec and no resources.
    #[must_use]
    pub fn bare(key: RunKey) -> Self {
        Self {
            key,
            grant: GrantId::default(),
            resources: Resources::default(),
            spec: Arc::default(),
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            role: None,
            framework_name: String::new(),
            held: false,
            pause: super::Pause::default(),
        }
    }
}

/// The announcement of an eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReclaimNotice {
    /// The run.
    pub key: RunKey,
    /// The time until the eviction.
    pub within: Span,
    /// The preemption rule, which may be one of a newer release.
    pub cause: String,
}

/// A run to be ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KillTask {
    /// The run.
    pub key: RunKey,
    /// SIGTERM to SIGKILL; `None` = the spec's.
    pub grace: Option<Span>,
    /// Reason of the `Killed` status.
    pub reason: Code,
}
