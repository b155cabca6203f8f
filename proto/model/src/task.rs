//! Task specs, phases and status updates.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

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
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
    #[serde(default)]
    pub resized: u64,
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
    #[serde(default)]
    pub partition: Partition,
    /// Containers to run instead of a command.
    #[serde(default)]
    pub containers: Option<Box<ContainerGroup>>,
    /// Keeps stdin open for attaching. Otherwise stdin is empty.
    #[serde(default)]
    pub stdin: bool,
    /// Input and output are a terminal.
    #[serde(default)]
    pub terminal: bool,
    /// A hard CPU limit. It does not apply to exclusive cores.
    #[serde(default)]
    pub cpu_limit: Option<crate::MilliCpu>,
    /// Maximum processes and threads; `None` = the node's limit, which it cannot exceed.
    #[serde(default)]
    pub pids_limit: Option<u32>,
    /// Stops the task when one of its devices fails. Otherwise the framework is only notified.
    #[serde(default)]
    pub end_with_device: bool,
}

/// The default time from SIGTERM to SIGKILL.
pub const KILL_GRACE: Span = Span::seconds(10);

/// The default time allowed to reach `Running`.
pub const LAUNCH_TIMEOUT: Span = Span::minutes(10);

/// A launch label that marks a run as overhead of its node, such as a network daemon. The run is
/// never preempted, and no claim can count on what it holds. Its role is still charged. The label
/// has no effect in a [`TaskSpec`], which users may write.
pub const NODE_OVERHEAD: &str = "mete/node-overhead";

/// A launch label that marks a [kubelet's pod](crate::container::KUBELET_HANDLER) as already on its
/// node. A direct grant enters it whatever the quota, also on a draining node and beyond the free
/// CPU, memory and disk. Its named cores and devices must be free.
pub const ADOPTED: &str = "mete/adopted";

/// The label of a [`TaskSpec`] that names the user in usage reports if the spec has no `user`.
pub const USER_LABEL: &str = "mete/user";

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
