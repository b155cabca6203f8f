//! Task specifications, launches, status updates and run state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::task::FakeTask;
use mete_model::{
    AgentId, Bytes, ClaimId, Code, Exit, Resources, RolePath, RunId, StatusDetails, StatusSource,
    TaskId, TaskPhase, Timestamp, Usage,
};

/// A task's specification and the prefix of its task ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskSpec {
    /// The prefix of generated task ids, which are `name-incarnation-number` and never repeat.
    pub name: String,
    /// The specification that the agent receives.
    pub run: mete_model::TaskSpec,
}

impl TaskSpec {
    /// Creates a spec that runs `argv` directly, without a shell.
    #[must_use]
    pub fn command<I, S>(name: &str, argv: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        Self {
            name: name.to_owned(),
            run: mete_model::TaskSpec {
                command: argv.into_iter().map(Into::into).collect(),
                ..mete_model::TaskSpec::default()
            },
        }
    }

    /// Creates a spec that runs a container group. Only nodes with the label
    /// [`RUNTIME`](mete_model::container::RUNTIME) have a container runtime, so restrict the claim
    /// to them with [`Claim::only_where`](crate::Claim::only_where).
    #[must_use]
    pub fn containers(name: &str, group: mete_model::ContainerGroup) -> Self {
        Self {
            name: name.to_owned(),
            run: mete_model::TaskSpec {
                containers: Some(Box::new(group)),
                ..mete_model::TaskSpec::default()
            },
        }
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.run
            .environment
            .insert(name.to_owned(), value.to_owned());
        self
    }

    /// Keeps stdin open for [`crate::node::NodeClient::attach`]. By default stdin is empty.
    #[must_use]
    pub fn open_input(mut self) -> Self {
        self.run.stdin = true;
        self
    }

    /// Runs the task on a pseudo-terminal.
    #[must_use]
    pub fn terminal(mut self) -> Self {
        self.run.terminal = true;
        self
    }

    /// Sets the working directory. By default the agent creates one for the task.
    #[must_use]
    pub fn working_directory(mut self, path: &str) -> Self {
        path.clone_into(&mut self.run.working_directory);
        self
    }

    /// Sets the user to run as. A user other than the agent's requires an agent running as root.
    #[must_use]
    pub fn user(mut self, user: &str) -> Self {
        user.clone_into(&mut self.run.user);
        self
    }

    /// Sets the time from SIGTERM to SIGKILL. The default is 10 s.
    #[must_use]
    pub fn kill_grace(mut self, grace: Duration) -> Self {
        self.run.kill_grace = Some(crate::util::span(grace));
        self
    }

    /// Sets the maximum run time.
    #[must_use]
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.run.time_limit = Some(crate::util::span(limit));
        self
    }

    /// Lets another run replace this one once its agent has been unreachable for this long. By
    /// default none may until the agent returns or is gone. See [`crate::Launch::replaces`].
    #[must_use]
    pub fn replace_after(mut self, timeout: Duration) -> Self {
        self.run.partition.replace_after = Some(crate::util::span(timeout));
        self
    }

    /// Sets which of the two runs survives if a replaced run returns. The default is the newest.
    #[must_use]
    pub fn keep(mut self, keep: mete_model::Keep) -> Self {
        self.run.partition.keep = keep;
        self
    }

    /// Stops the task when its node has had no contact with a leader for this long, even while the
    /// agent is down. Use this self-fencing for work that must never run twice. The timeout must
    /// not exceed `replace_after`. Containers do not support it.
    #[must_use]
    pub fn stop_if_silent(mut self, timeout: Duration) -> Self {
        self.run.partition.stop_if_silent = Some(crate::util::span(timeout));
        self
    }

    /// Adds a label for display and search. Snapshots include it.
    #[must_use]
    pub fn label(mut self, name: &str, value: &str) -> Self {
        self.run.labels.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Caps CPU usage in milli-CPUs, even when CPUs are idle; 0 means no cap. The cap never applies
    /// to exclusive cores.
    #[must_use]
    pub fn cpu_limit_milli(mut self, milli: u64) -> Self {
        self.run.cpu_limit = (milli > 0).then_some(mete_model::MilliCpu(milli));
        self
    }

    /// Limits concurrent processes and threads. 0 means the node's limit, which is the maximum.
    #[must_use]
    pub fn pids_limit(mut self, max: u32) -> Self {
        self.run.pids_limit = (max > 0).then_some(max);
        self
    }

    /// Ends the task with `DEVICE_GONE` if one of its devices fails. By default it keeps running
    /// and a status update reports the failure.
    #[must_use]
    pub fn end_with_device(mut self) -> Self {
        self.run.end_with_device = true;
        self
    }

    /// Limits the log to the newest `files` times `file` bytes.
    #[must_use]
    pub fn logs(mut self, file: Bytes, files: u32) -> Self {
        self.run.log_file = Some(file);
        self.run.log_files = Some(files);
        self
    }

    /// Sets the run time (zero means until killed) and exit code on a simulated agent.
    #[must_use]
    pub fn fake(mut self, runs_for: Duration, exit_code: u8) -> Self {
        self.run.fake = FakeTask {
            run: crate::util::span(runs_for),
            exit_code,
        };
        self
    }
}

/// A launch with a run id that the framework chooses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// The run id, which the framework must never reuse. A second launch fails with
    /// `ALREADY_EXISTS` while the master remembers the first (see `RunId` for how long).
    pub run: RunId,
    /// The spec. Launches can share one; it is sent once per accept.
    pub spec: Arc<mete_model::TaskSpec>,
    /// Per-task environment variables, which extend and override the spec's.
    pub environment: BTreeMap<String, String>,
    /// Added to the spec's labels.
    pub labels: BTreeMap<String, String>,
    /// The replaceable run ([`crate::Event::Replaceable`]) that this launch replaces. If its agent
    /// returns, one of the two runs ends with `REPLACED`, as the old run's spec determines.
    pub replaces: Option<RunId>,
}

impl Launch {
    /// Creates a launch that uses the spec unchanged.
    #[must_use]
    pub fn new(run: RunId, spec: Arc<mete_model::TaskSpec>) -> Self {
        Self {
            run,
            spec,
            environment: BTreeMap::new(),
            labels: BTreeMap::new(),
            replaces: None,
        }
    }

    /// Makes this launch replace a replaceable run.
    #[must_use]
    pub fn replacing(mut self, old: RunId) -> Self {
        self.replaces = Some(old);
        self
    }
}

/// A numbered status update of a run. Updates arrive at least once and in order per run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskUpdate {
    /// The task.
    pub task: TaskId,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The sequence number within the run, starting at 1; 0 for an update that the SDK generated.
    pub sequence: u64,
    /// The run's phase.
    pub phase: TaskPhase,
    /// The reason code of a terminal update. Also `None` if this release does not know the code.
    pub reason: Option<Code>,
    /// A human-readable message.
    pub message: String,
    /// The component that reported the status.
    pub source: StatusSource,
    /// The time of the status, on the source's clock.
    pub at: Timestamp,
    /// The exit status, if a process exited.
    pub exit: Option<Exit>,
    /// The run's resource usage.
    pub usage: Option<Usage>,
    /// Whether non-terminal updates were merged into this one.
    pub coalesced: bool,
    /// The run's agent, if known.
    pub agent: Option<AgentId>,
    /// The claim that the run was launched for, if known.
    pub claim: Option<ClaimId>,
    /// What else the agent reports, such as the run's GPU usage.
    pub details: StatusDetails,
}

impl TaskUpdate {
    /// The run.
    #[must_use]
    pub fn run(&self) -> RunId {
        RunId::new(self.task.clone(), self.attempt)
    }

    /// Returns whether this is the run's final update.
    #[must_use]
    pub fn is_terminal(&self) -> bool {
        self.phase.is_terminal()
    }
}

/// An agent's condition as the master sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum AgentCondition {
    /// Connected.
    Ready,
    /// Registered, but not reconnected since the current leader took over.
    Recovering,
    /// Out of contact for some time. Its tasks are presumed to be still running.
    Unreachable,
    /// Permanently gone.
    Gone,
}

/// A run that has not ended, or whose end has not been acknowledged yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunInfo {
    /// The run.
    pub run: RunId,
    /// The latest phase delivered to this process.
    pub phase: TaskPhase,
    /// The role that is charged.
    pub role: Option<RolePath>,
    /// The claim that the run was launched for.
    pub claim: Option<ClaimId>,
    /// The run's agent.
    pub agent: Option<AgentId>,
    /// The node's name; empty if not known.
    pub node: String,
    /// The `host:port` of the agent's node API; empty if not known.
    pub node_address: String,
    /// The resources granted to the run.
    pub resources: Resources,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The condition of the run's agent.
    pub agent_condition: AgentCondition,
    /// When the run became replaceable; `None` if it is not.
    pub replaceable: Option<Timestamp>,
    /// The run that this one replaced.
    pub replaces: Option<RunId>,
}

impl RunInfo {
    /// A run of which only the id is known.
    pub(crate) fn unknown(run: RunId) -> Self {
        Self {
            run,
            phase: TaskPhase::Staging,
            role: None,
            claim: None,
            agent: None,
            node: String::new(),
            node_address: String::new(),
            resources: Resources::default(),
            labels: BTreeMap::new(),
            agent_condition: AgentCondition::Ready,
            replaceable: None,
            replaces: None,
        }
    }
}

/// A declared claim and its launch count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimInfo {
    /// The claim.
    pub claim: mete_model::Claim,
    /// The number of tasks launched so far.
    pub launched: u32,
}

impl ClaimInfo {
    /// How many tasks are still wanted.
    #[must_use]
    pub fn remaining(&self) -> u32 {
        self.claim.count.saturating_sub(self.launched)
    }
}
