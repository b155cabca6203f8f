//! Task specs, phases and status updates.

mod cost;
mod disk_io;
mod exec;
mod pod;
mod status_details;
mod steps;
mod suspension;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::cost::{Checkpoint, PreemptionCost};
pub use self::disk_io::DiskIo;
pub use self::exec::{Exec, Redirect, TaskFile};
pub use self::pod::{ClaimedDevice, DnsPolicy, KubeletGpus, PodDetails};
pub use self::status_details::{ExecFailure, GpuUsage, Stalls, StatusDetails};
pub use self::steps::{StepRecord, StepState, Steps};
pub use self::suspension::{NO_GPU_SUSPENSION, SUSPENDED, Suspension};
use crate::container::ContainerGroup;
use crate::ids::RunId;
use crate::partition::Partition;
use crate::quantity::Bytes;
use crate::reason::Code;
use crate::time::{Span, Timestamp};

/// A run's phase. Phases only advance, and may be skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskPhase {
    /// Committed, but the agent has not started it yet.
    Staging,
    /// Being prepared.
    Starting,
    /// The command runs.
    Running,
    /// A stop was requested and the grace period is running.
    Finishing,
    /// Ended by itself with exit code 0.
    Finished,
    /// Ended by itself otherwise, or could not be started.
    Failed,
    /// Ended by a kill request.
    Killed,
    /// Its agent is gone, or forgot it.
    Lost,
    /// The agent refused it before anything ran.
    Refused,
}

impl TaskPhase {
    /// Every phase, in order.
    pub const ALL: [Self; 9] = [
        Self::Staging,
        Self::Starting,
        Self::Running,
        Self::Finishing,
        Self::Finished,
        Self::Failed,
        Self::Killed,
        Self::Lost,
        Self::Refused,
    ];

    /// Whether the run has ended.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        match self {
            Self::Staging | Self::Starting | Self::Running | Self::Finishing => false,
            Self::Finished | Self::Failed | Self::Killed | Self::Lost | Self::Refused => true,
        }
    }

    /// Whether a run in this phase may move to `next`.
    #[must_use]
    pub fn may_become(self, next: Self) -> bool {
        !self.is_terminal() && (next.is_terminal() || next > self)
    }

    /// The lower-case name that tables print.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Staging => "staging",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Finishing => "finishing",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Killed => "killed",
            Self::Lost => "lost",
            Self::Refused => "refused",
        }
    }
}

impl fmt::Display for TaskPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Exit {
    /// By itself, with this code.
    Code(u8),
    /// By this signal.
    Signal(u8),
}

/// What a run used, as far as the agent could see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Usage {
    /// CPU time in milliseconds.
    pub cpu_ms: u64,
    /// Peak memory without the page cache; zero = unknown.
    pub memory_peak: Bytes,
    /// From start to end in milliseconds.
    pub wall_ms: u64,
}

/// The source of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StatusSource {
    /// The agent that runs it.
    Agent,
    /// The master, when no agent can report it.
    Master,
    /// The framework.
    Framework,
    /// An operator.
    Operator,
}

/// One numbered status of one run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// The run.
    pub run: RunId,
    /// 1, 2, 3 … for each run.
    pub sequence: u64,
    /// The run's phase.
    pub phase: TaskPhase,
    /// Why the run ended.
    pub reason: Option<Code>,
    /// A human-readable message.
    pub message: String,
    /// The component that reported it.
    pub source: StatusSource,
    /// When, on the source's clock.
    pub at: Timestamp,
    /// How the process ended, if one did.
    pub exit: Option<Exit>,
    /// What it used.
    pub usage: Option<Usage>,
    /// Earlier non-terminal statuses were merged into this one.
    pub coalesced: bool,
    /// The number of the resize that took effect; 0 = the status is not about a resize.
    pub resized: u64,
    /// What else the agent has measured or found.
    pub details: StatusDetails,
}

/// The behaviour of a task on a simulated agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FakeTask {
    /// The simulated runtime; zero = until killed.
    pub run: Span,
    /// The simulated exit code.
    pub exit_code: u8,
}

/// How a task runs; shared by all tasks that were launched with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TaskSpec {
    /// argv; never passed through a shell. Empty with `containers`.
    pub command: Vec<String>,
    /// Set for the command; nothing else is inherited but PATH, HOME, LANG and TMPDIR.
    pub environment: BTreeMap<String, String>,
    /// Empty = the task's own directory.
    pub working_directory: String,
    /// Empty = the agent's user.
    pub user: String,
    /// SIGTERM to SIGKILL; `None` = 10 s.
    pub kill_grace: Option<Span>,
    /// The time allowed to reach `Running`; `None` = 10 min.
    pub launch_timeout: Option<Span>,
    /// Hard limit of the run.
    pub time_limit: Option<Span>,
    /// Shown and searched, never interpreted.
    pub labels: BTreeMap<String, String>,
    /// The unit of `log_files`; `None` = the node's.
    pub log_file: Option<Bytes>,
    /// How many such units of output are kept; `None` = the node's limit, by default none.
    pub log_files: Option<u32>,
    /// For simulated agents only.
    pub fake: FakeTask,
    /// What happens while its node is unreachable.
    pub partition: Partition,
    /// Containers to run instead of a command.
    pub containers: Option<Box<ContainerGroup>>,
    /// Keeps stdin open for attaching. Otherwise stdin is empty.
    pub stdin: bool,
    /// Input and output are a terminal.
    pub terminal: bool,
    /// A hard CPU limit. It does not apply to exclusive cores.
    pub cpu_limit: Option<crate::MilliCpu>,
    /// Maximum processes and threads; `None` = the node's limit, which it cannot exceed.
    pub pids_limit: Option<u32>,
    /// Stops the task when one of its devices fails. Otherwise the framework is only notified.
    pub end_with_device: bool,
    /// What the node prepares for the command.
    pub exec: Exec,
    /// Its weight and limits on local disks.
    pub io: DiskIo,
    /// What preempting the run would cost; `None` = not stated. Only the masters read it.
    pub preemption_cost: Option<PreemptionCost>,
    /// The runs with which it shares `/dev/shm`, IPC objects and GPUs.
    pub node_group: Option<NodeGroup>,
    /// The Kubernetes pod that the run stands for.
    pub pod: PodDetails,
    /// A [kubelet's pod](crate::container::KUBELET_HANDLER) that is already on its node. A direct
    /// grant enters it whatever the quota, also on a draining node and beyond the free CPU, memory
    /// and disk. Its named cores and devices must be free.
    pub adopted: bool,
    /// Only the masters of a secure cluster set this. Without it, a run there must belong to a
    /// non-system user and have no privileges.
    pub trust: Option<Trust>,
}

impl TaskSpec {
    /// Whose task it is: its `user`, or else the one in [`USER_LABEL`].
    #[must_use]
    pub fn submitter(&self) -> Option<&str> {
        match self.user.as_str() {
            "" => self.labels.get(USER_LABEL).map(String::as_str),
            user => Some(user),
        }
    }
}

/// Runs of one framework and user on one node that share `/dev/shm`, IPC objects and their GPUs.
///
/// None starts before all have arrived. If one fails, the agent kills the others, and it reports their
/// ends together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct NodeGroup {
    /// A word of at most 63 bytes, which differs between attempts.
    pub name: String,
    /// The number of runs.
    pub size: u32,
}

impl NodeGroup {
    /// Sets the fields of these names.
    #[must_use]
    pub fn new(name: String, size: u32) -> Self {
        Self { name, size }
    }
}

/// What the masters allow a run to do on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Trust {
    /// An admin named the run's user, so it may be a system account other than root.
    NamedUser,
    /// The run's framework is privileged.
    Privileged,
}

/// The default time from SIGTERM to SIGKILL.
pub const KILL_GRACE: Span = Span::seconds(10);

/// The default time allowed to reach `Running`.
pub const LAUNCH_TIMEOUT: Span = Span::minutes(10);

/// A launch label that marks a run as overhead of its node, such as a network daemon. The run is
/// never preempted, and no claim can count on what it holds. Its role is still charged. The label
/// has no effect in a [`TaskSpec`], which users may write.
pub const NODE_OVERHEAD: &str = "mete/node-overhead";

/// The label of a [`TaskSpec`] that names the user in usage reports if the spec has no `user`.
pub const USER_LABEL: &str = "mete/user";

/// The variable with the umask of a process task, in octal.
pub const UMASK: &str = "METE_UMASK";

/// An agent's message for a task that it killed on request. The masters replace it by the cause.
pub const KILLED_ON_REQUEST: &str = "ended as asked";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_only_advance() {
        for from in TaskPhase::ALL {
            for to in TaskPhase::ALL {
                let legal = from.may_become(to);
                assert!(!(legal && from.is_terminal()), "{from} -> {to}");
                assert!(!(legal && to <= from), "{from} -> {to}");
            }
        }
        assert!(TaskPhase::Staging.may_become(TaskPhase::Running));
        assert!(!TaskPhase::Finishing.may_become(TaskPhase::Running));
    }
}
