//! The interface to task runtimes, and the built-in process runtime.
//!
//! The host layer passes a [`Launch`] to a [`Runtime`] and receives [`RuntimeEvent`]s on one
//! bounded queue, in order per run. Requests never block, so a stuck runtime, plugin or cgroup
//! delays only its own run.
//!
//! Every runtime promises:
//!
//! - Nothing runs before [`Runtime::start`] (or [`Gate::Open`]), and nothing runs twice: a name
//!   that was prepared once is refused afterwards.
//! - After [`RuntimeEvent::Ended`] no process of the run is left, and its cgroup is removed or
//!   reported as left over.
//! - Exit codes and signals are exact, even for runs that ended while the agent was down.
//! - A process is killed only after its identity is checked against the runtime's records.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_model::ContainerGroup;
use mete_model::task::{KILL_GRACE, LAUNCH_TIMEOUT};
use mete_proto::internal::v1::Confinement;
pub use mete_proto::internal::v1::StuckProcess;
use tokio::sync::mpsc;

use self::edits::Edits;
use crate::cgroup::Limits;
pub use crate::cgroup::{CgroupStats, OutOfMemory};

pub mod contact;
pub mod edits;
pub mod frame;
pub mod handle;
pub mod identity;
pub mod login_environment;
pub mod logs;
pub mod process;
pub mod records;
pub mod session;
pub mod spawn;
pub mod view;

pub(crate) mod cores;
pub(crate) mod gpu_access;
pub(crate) mod hang;
mod head_start;
pub(crate) mod launch;
pub(crate) mod leftovers;
pub(crate) mod listening;
pub(crate) mod mailbox;
pub(crate) mod node_stop;
pub(crate) mod notices;
pub(crate) mod saved_exit;
pub(crate) mod shim;
pub(crate) mod stop_cause;
pub(crate) mod user;

mod exec;
mod fork_server;
mod found;
mod reconcile;
mod shim_pool;
mod stage;
mod supervise;
mod ulimit;

pub use self::session::Sessions;
pub use self::stage::Stage;
pub(crate) use self::stage::{CHECK_CONTAINERS, StageKind};
pub use crate::run_name::RunName;

/// Whether a prepared run waits before it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gate {
    /// Starts as soon as it is prepared.
    Open,
    /// Waits for [`Runtime::start`].
    Wait,
}

/// The user a task runs as; numbers, already looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskUser {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// Supplementary group ids.
    pub groups: Vec<u32>,
    /// Home directory, for `HOME`.
    pub home: PathBuf,
}

/// One resource limit by its lower-case name ("nofile"); `u64::MAX` means unlimited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceLimit {
    /// As in getrlimit(2) without `RLIMIT_`.
    pub name: String,
    /// The soft limit.
    pub soft: u64,
    /// The hard limit.
    pub hard: u64,
}

/// The file that describes a run's grant to the task itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantFile {
    /// Where it is written.
    pub path: PathBuf,
    /// Its content.
    pub text: String,
}

/// Everything needed to run one task once.
#[derive(Debug, Clone)]
pub struct Launch {
    /// Directory-safe name, unique forever on this agent.
    pub run: RunName,
    /// Opaque bytes that are returned with a found run, so that the caller can identify it.
    pub reference: Vec<u8>,
    /// argv; the first is looked up in the task's `PATH` unless it holds a slash.
    pub command: Vec<String>,
    /// What is prepared for the command, and executed before it.
    pub exec: mete_model::task::Exec,
    /// The task's own variables; `PATH`, `HOME` and `METE_RUN` are added where absent.
    pub environment: BTreeMap<String, String>,
    /// The command's working directory.
    pub working_directory: PathBuf,
    /// Creates a missing working directory (mode 0755, the task's user); otherwise the run ends in
    /// [`Ending::ExecFailed`].
    pub make_working_directory: bool,
    /// None: the agent's own user.
    pub user: Option<TaskUser>,
    /// It runs under its submitter's account, not one that others' tasks share.
    pub runs_as_submitter: bool,
    /// Where its pids should start, in units of 2^-32 of their range.
    pub pid_offset: u32,
    /// Where `log` is written; made when absent.
    pub log_directory: PathBuf,
    /// The unit of `log_files`.
    pub log_file_bytes: u64,
    /// How many such units of output are kept; 0 = all.
    pub log_files: u32,
    /// The limits that the kernel enforces.
    pub limits: Limits,
    /// Named logical CPUs; empty: the shared set.
    pub cores: Vec<u32>,
    /// What comes with its devices. Their nodes need not be named in `limits`.
    pub edits: Edits,
    /// The directory that is mounted as the run's private `/tmp`; `None` uses the host's. Unless the
    /// run leaves it empty, it then moves up one level, out of the directory that only the agent can enter.
    pub tmp: Option<PathBuf>,
    /// The directory for the containers' disk volumes, removed when the run ends.
    pub volumes: PathBuf,
    /// Written for the run, which finds it by `METE_GRANT_FILE`.
    pub grant: Option<GrantFile>,
    /// Overrides of the default rlimits.
    pub resource_limits: Vec<ResourceLimit>,
    /// SIGTERM to SIGKILL unless the stop says otherwise, milliseconds.
    pub kill_grace_ms: u64,
    /// The grace period for processes left after the command exits; 0 means 2 s.
    pub rest_grace_ms: u64,
    /// The timeout for all of the preparation, in milliseconds.
    pub prepare_timeout_ms: u64,
    /// The time limit from the start, which the shim enforces; 0 means none.
    pub time_limit_ms: u64,
    /// The shim stops the run after this many milliseconds without leader contact; 0 means never.
    pub stop_if_silent_ms: u64,
    /// Whether to wait for [`Runtime::start`].
    pub gate: Gate,
    /// What the container runtime is to run in place of `command`.
    pub containers: Option<Arc<ContainerGroup>>,
    /// The standard input of the task stays open for [`Sessions::attach`].
    pub stdin: bool,
    /// Input and output are a terminal.
    pub terminal: bool,
    /// The cluster is secure: the run's paths are untrusted, and its command is not logged.
    pub secure: bool,
    /// Makes its containers unprivileged.
    pub confinement: Option<Confinement>,
}

impl Launch {
    /// A launch with default settings that starts at once and keeps its files below `own`.
    #[must_use]
    pub fn with_defaults(run: RunName, command: Vec<String>, own: &Path) -> Self {
        Self {
            reference: run.as_str().into(),
            volumes: own.join("volumes").join(run.as_str()),
            run,
            command,
            exec: mete_model::task::Exec::default(),
            environment: BTreeMap::new(),
            working_directory: own.join("work"),
            make_working_directory: true,
            user: None,
            runs_as_submitter: false,
            pid_offset: 0,
            log_directory: own.join("log"),
            log_file_bytes: 10 << 20,
            log_files: 0,
            limits: Limits::default(),
            cores: Vec::new(),
            edits: Edits::default(),
            tmp: None,
            grant: None,
            resource_limits: Vec::new(),
            kill_grace_ms: KILL_GRACE.0,
            rest_grace_ms: 0,
            prepare_timeout_ms: LAUNCH_TIMEOUT.0,
            time_limit_ms: 0,
            stop_if_silent_ms: 0,
            gate: Gate::Open,
            containers: None,
            stdin: false,
            terminal: false,
            secure: false,
            confinement: None,
        }
    }
}

/// The argument with which `mete` serves SSH inside a run.
pub const SSH_SERVER: &str = "__ssh";

/// How a run is to be ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    /// Signal to SIGKILL, milliseconds. A later stop may shorten it, never lengthen it.
    pub grace_ms: u64,
    /// First signal; 0 means SIGTERM.
    pub signal: u32,
}

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The main process exited with this code.
    Code(u8),
    /// The main process died of this signal.
    Signal(u32),
    /// The command cannot be executed as specified; code `EXEC_FAILED`.
    ExecFailed {
        /// What was tried: "check the command", "change directory", "execve".
        stage: Stage,
        /// The errno, or 0.
        errno: i32,
        /// The error message.
        text: String,
    },
    /// Its memory limit is too small to start a process; code `OUT_OF_MEMORY`.
    MemoryTooSmall {
        /// The error message.
        text: String,
    },
    /// Something on this node failed before the gate: cgroup, disk, shim.
    PrepareFailed {
        /// The operation that failed, worded to follow "cannot".
        stage: Stage,
        /// The error message.
        text: String,
    },
    /// Not ready within [`Launch::prepare_timeout_ms`]; code `LAUNCH_TIMEOUT`.
    PrepareTimeout {
        /// The step that was in progress.
        stage: Stage,
    },
    /// Stopped at or before the gate: no user instruction ran.
    NeverStarted,
    /// The previous agent process died before a shim took the run over. No user instruction ran,
    /// so it may be prepared again.
    Abandoned,
    /// The shim died alone and its task with it; code `SUPERVISOR_LOST`.
    SupervisorLost,
    /// The exit status is unknown; code `EXIT_UNKNOWN`.
    Unknown,
    /// The machine was booted since; code `NODE_REBOOTED`.
    Rebooted,
}

/// Everything known about the end of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// How it ended.
    pub ending: Ending,
    /// Unix milliseconds of execve; 0 when it never started.
    pub started_ms: u64,
    /// Unix milliseconds; 0 if unknown.
    pub ended_ms: u64,
    /// What it used.
    pub stats: CgroupStats,
    /// A stop had been asked for before the main process ended.
    pub stop_asked: bool,
    /// The run's time limit caused the stop.
    pub time_limit: bool,
    /// The time limit that was in force at the end; 0: none, or unknown.
    pub time_limit_ms: u64,
    /// `stop_if_silent` caused the stop.
    pub out_of_contact: bool,
    /// A shutdown of the node caused the stop.
    pub node_stopped: bool,
    /// The loss of a job step caused the stop.
    pub step_lost: bool,
    /// Its job steps, if it had any.
    pub steps: Option<Box<mete_model::task::Steps>>,
    /// SIGKILL was needed.
    pub forced: bool,
    /// Output lost because the disk was full, bytes.
    pub log_bytes_dropped: u64,
    /// Set when the empty cgroup could not be removed: path and error. What it held is free all the
    /// same; the runtime tries again on [`Runtime::forget`].
    pub cgroup_left: Option<String>,
}

impl Ended {
    /// An end with no details beyond `ending`.
    #[must_use]
    pub fn bare(ending: Ending) -> Self {
        Self {
            ending,
            started_ms: 0,
            ended_ms: 0,
            stats: CgroupStats::default(),
            stop_asked: false,
            time_limit: false,
            time_limit_ms: 0,
            out_of_contact: false,
            node_stopped: false,
            step_lost: false,
            steps: None,
            forced: false,
            log_bytes_dropped: 0,
            cgroup_left: None,
        }
    }
}

/// A runtime's report about a run. The order per run is `Prepared`, `Started`, `Stopping`, `Stuck`,
/// `Ended`. Only `Stuck` repeats or comes earlier, and only `Ended` is guaranteed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// Everything is ready and no user instruction has run.
    Prepared {
        /// The run.
        run: RunName,
        /// The main process; 0 where the runtime has none yet.
        pid: u32,
    },
    /// The command runs.
    Started {
        /// The run.
        run: RunName,
        /// Unix milliseconds.
        at_ms: u64,
    },
    /// A new size is in force.
    Resized {
        /// The run.
        run: RunName,
        /// The number of the [`Resize`].
        number: u64,
    },
    /// A stop is under way.
    Stopping {
        /// The run.
        run: RunName,
        /// When SIGKILL will be sent, in Unix milliseconds.
        force_at_ms: u64,
    },
    /// SIGKILL did not end the run within 10 s. Repeated when the list changes. An empty list means
    /// that the run's files or cgroup cannot be removed.
    Stuck {
        /// The run.
        run: RunName,
        /// What is left, at most 32.
        processes: Vec<StuckProcess>,
        /// How many are left in all.
        total: u32,
        /// Set if it is the start that hangs instead, in this step. The run may still start.
        step: Option<&'static str>,
    },
    /// Over, and nothing of it is left.
    Ended {
        /// The run.
        run: RunName,
        /// How it ended.
        ended: Ended,
    },
}

impl RuntimeEvent {
    /// The run it is about.
    #[must_use]
    pub fn run(&self) -> &RunName {
        match self {
            Self::Prepared { run, .. }
            | Self::Started { run, .. }
            | Self::Resized { run, .. }
            | Self::Stopping { run, .. }
            | Self::Stuck { run, .. }
            | Self::Ended { run, .. } => run,
        }
    }
}

/// A new size for a running task.
#[derive(Debug, Clone)]
pub struct Resize {
    /// Echoed in [`RuntimeEvent::Resized`].
    pub number: u64,
    /// As the run would be launched with that size.
    pub launch: Launch,
    /// The containers that restart if their size changes.
    pub restart: std::collections::BTreeSet<String>,
}

/// The state of a run that an earlier agent process left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundState {
    /// Its shim is alive. [`Runtime::adopt`] sends its events, starting with the current state.
    Alive,
    /// It has ended. [`Runtime::adopt`] reports that as an event.
    Ended(Ended),
    /// Nothing of the command ever ran, and nothing will: may be forgotten and prepared again.
    NeverStarted,
    /// There is neither a shim nor an exit record. [`Runtime::adopt`] kills what is left and
    /// reports `Ended`.
    Lost(Ending),
}

/// A run found on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundRun {
    /// Its name.
    pub run: RunName,
    /// [`Launch::reference`], empty when even the description is unreadable.
    pub reference: Vec<u8>,
    /// Its state.
    pub state: FoundState,
}

/// The receiver of a runtime's events.
pub type Events = mpsc::Receiver<RuntimeEvent>;

/// Why a runtime could not be made ready or listed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {path}: {source}")]
pub struct RuntimeError {
    /// The operation that failed.
    pub what: &'static str,
    /// On which file or directory.
    pub path: PathBuf,
    /// The underlying error.
    #[source]
    pub source: std::io::Error,
}

impl RuntimeError {
    /// An I/O error together with what was tried.
    pub fn new(what: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Self {
        Self {
            what,
            path: path.into(),
            source,
        }
    }
}

/// A task runtime. Requests return at once, and their results arrive as events. Requests for one
/// run are handled in order; those for an ended or unknown run are ignored.
pub trait Runtime: Send + Sync + fmt::Debug {
    /// Prepares `launch` and stops before its first instruction.
    ///
    /// Results in `Prepared` (and `Started` with [`Gate::Open`]) or in `Ended`. A name that this
    /// runtime already supervises is ignored. One that only has old records ends with
    /// [`Ending::PrepareFailed`].
    fn prepare(&self, launch: Launch);

    /// Opens the gate; `environment` is added to the task's own.
    fn start(&self, run: &RunName, environment: BTreeMap<String, String>);

    /// Sends `signal` to the main process.
    fn signal(&self, run: &RunName, signal: u32);

    /// Ends the run, at whatever stage it is.
    fn stop(&self, run: &RunName, stop: Stop);

    /// Lists the runs that have records here. Blocks on the file system; call it before anything
    /// else.
    ///
    /// # Errors
    /// The directory of records cannot be read. A single bad record is a `Lost` run, not an error.
    fn list(&self) -> Result<Vec<FoundRun>, RuntimeError>;

    /// Watches a found run; its present state comes as events first.
    fn adopt(&self, run: &RunName);

    /// Removes the records of a run that has ended, and its cgroup if that was left. Call it once
    /// the end is in the checkpoint. Does nothing while the run lives.
    fn forget(&self, run: &RunName);
}
