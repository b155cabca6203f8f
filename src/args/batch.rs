//! Arguments of the `mete batch` commands. Doc comments on flags and variants are the help text.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use mete_batch::executor::Executor;
use mete_batch::submit::flags::{JobFlags, Needs};
use mete_batch::submit::moments::Moment;
use mete_batch::submit::rules;
use mete_model::Span;

use super::sessions::BatchExec;
use crate::client::completions;
use crate::config::flags::Flags;
use crate::values;

/// `batch …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Batch {
    /// Run the batch framework; stopping it leaves its tasks running
    #[command(after_help = "Example:\n  mete batch start --role batch")]
    Start(Flags<crate::config::batch::Batch>),
    /// Submit a job and print its id
    Submit(Submit),
    /// Submit a job, stream its output and exit with its exit code
    Run(Run),
    /// List jobs and their states
    List(List),
    /// List jobs that have ended
    #[command(after_help = "Example:\n  mete batch history --state failed")]
    History(List),
    /// Show a job and its elements
    #[command(after_help = "Example:\n  mete batch show train-41")]
    Show(Show),
    /// Print the output of a job
    Logs(Logs),
    /// Run a command inside a running job, with the job's environment and limits
    Exec(BatchExec),
    /// Run a command in another rank of the current job; mpirun calls this instead of ssh
    Remote(Remote),
    /// Wait for jobs and exit with their exit code
    Wait(Wait),
    /// Cancel jobs or array elements
    Cancel(Cancel),
    /// Prevent pending jobs from starting
    #[command(after_help = "Example:\n  mete batch hold train-41")]
    Hold(Jobs),
    /// Release held jobs
    #[command(after_help = "Example:\n  mete batch release train-41")]
    Release(Jobs),
    /// Restart running or ended jobs or array elements from the beginning
    #[command(after_help = "Example:\n  mete batch requeue train-41/1-3")]
    Requeue(Jobs),
    /// Send a signal to the running elements of jobs
    Signal(Signal),
    /// Change the settings of a pending or running job
    Set(Set),
    /// Compare a job's resource usage with its request
    #[command(after_help = "Example:\n  mete batch stats train-41")]
    Stats(Show),
    /// Print a Slurm script with its #SBATCH lines translated to #BATCH
    Convert(Convert),
    /// Manage sessions: pools of long-lived executors that run many short tasks
    #[command(subcommand)]
    Session(Session),
    /// Pass a session's tasks to its program; the batch framework starts this in each executor
    Executor(Executor),
}

/// `session …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Session {
    /// Start a session; executors start when tasks arrive
    Start(Box<StartSession>),
    /// List sessions and their executor counts
    #[command(after_help = "Example:\n  mete batch session list --all")]
    List(List),
    /// Stop sessions and cancel their pending tasks
    Stop(StopSession),
}

/// `session start`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The program initializes, prints {\"ready\":true}, and then reads one task per line from stdin:
  {\"task\":\"price-7/12\",\"attempt\":1,\"input\":…}
It answers each with one line: {\"ok\":true,\"output\":…} or {\"ok\":false,\"error\":\"…\"}.
Its stderr goes to the log. It must exit when stdin is closed.

Example:
  mete batch session start price --max 8 -- python3 price.py
  mete batch submit --session price trades.jsonl
  mete batch logs price-2")]
#[command(mut_args = completions::with_roles)]
pub struct StartSession {
    /// Name of the session
    #[arg(value_name = "NAME", value_parser = values::some_text)]
    pub name: String,
    /// Minimum number of executors, kept running even when no task is pending
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub min: u32,
    /// Maximum number of executors
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = values::some)]
    pub max: u32,
    /// Stop executors above --min after they have been idle this long [default: 1m]
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub idle: Option<Span>,
    /// Restart the program after this many tasks
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub recycle: Option<u32>,
    /// Time limit of each task
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub task_timeout: Option<Span>,
    /// Stop the session when a task fails and has no retries left
    #[arg(long)]
    pub abort_on_failure: bool,
    /// The resources of each executor.
    #[command(flatten, next_help_heading = "Each executor")]
    pub needs: Needs,
    /// The program and its arguments, after `--`
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `session stop`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch session stop price-1 --drain")]
pub struct StopSession {
    /// The sessions to stop
    #[arg(value_name = "SESSION", required = true, add = completions::jobs())]
    pub sessions: Vec<String>,
    /// Reject new jobs, but finish the pending tasks before stopping
    #[arg(long)]
    pub drain: bool,
}

/// `submit`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The job id goes to stdout, and hints go to stderr.
A script can set these flags in #BATCH lines before its first command. Slurm's #SBATCH lines are
translated; an unsupported one is rejected with its line number.

Examples:
  mete submit --array 0-99%8 --cpus 2 --time 1h -- ./simulate
  mete submit job.sh")]
#[command(mut_args = completions::with_roles)]
pub struct Submit {
    /// A job file (TOML) or a script
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath, conflicts_with = "file")]
    pub path: Option<PathBuf>,
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// Wait for the job to end and exit with its exit code
    #[arg(long)]
    pub wait: bool,
    /// Submit FILE as tasks for this session, one JSON value per line; FILE may be - for stdin
    #[arg(
        long,
        value_name = "SESSION",
        requires = "path",
        conflicts_with = "command",
        add = completions::jobs()
    )]
    pub session: Option<String>,
    /// The command and its arguments, after `--`; for a script, only the arguments
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// `run`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exit code: the command's own; 128 + n if signal n killed it; 127 if it was not found; 126 if it was
not executable; 125 if mete failed before it started; 1 if mete stopped it (time limit, lost node).
Ctrl-C detaches and leaves the job running; a second Ctrl-C cancels it.
The command runs on a node. It receives stdin only with -i (-it for a shell); use --env to pass
environment variables.
With -o json, the command's output goes to stderr and the job's result to stdout.

Example:
  mete run --cpus 2 --memory 4GiB -- ./analyse")]
#[command(mut_args = completions::with_roles)]
pub struct Run {
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// Cancel the job on the first Ctrl-C
    #[arg(long)]
    pub kill_on_interrupt: bool,
    /// The command and its arguments, after `--`
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// `list`.
#[derive(Clone, Debug, Default, Args)]
#[command(after_help = "Example:\n  mete batch list --all --state pending,running")]
pub struct List {
    /// List the jobs of all users
    #[arg(short = 'A', long)]
    pub all: bool,
    /// List the jobs of this user
    #[arg(long, value_name = "NAME", conflicts_with = "all")]
    pub user: Option<String>,
    /// List only jobs in these states, such as pending,running
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
    pub states: Vec<String>,
}

/// `show`.
#[derive(Clone, Debug, Args)]
pub struct Show {
    /// The job's id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB", add = completions::jobs())]
    pub job: String,
}

/// `logs`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete logs -f train-41/7")]
pub struct Logs {
    /// The job's id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB[/INDEX]", add = completions::jobs())]
    pub job: String,
    /// Which lines to print.
    #[command(flatten)]
    pub reading: Reading,
    /// Print the output of the previous attempt
    #[arg(long)]
    pub previous: bool,
    /// With -f, exit with the job's exit code when it ends
    #[arg(long, requires = "follow")]
    pub exit_code: bool,
}

/// The flags that select and format log lines.
#[derive(Clone, Debug, Default, Args)]
pub struct Reading {
    /// Keep printing new output until the task ends
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last N lines
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// Print only lines newer than this, such as 10m
    #[arg(long, value_name = "SPAN")]
    pub since: Option<Span>,
    /// Print only stderr
    #[arg(long)]
    pub stderr: bool,
    /// Prefix each line with its source
    #[arg(long)]
    pub prefix: bool,
    /// Read this container's log instead of the first container's
    #[arg(long, value_name = "NAME")]
    pub container: Option<String>,
}

/// What `wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WaitFor {
    /// The job is running or has ended
    Running,
    /// The job has ended
    Ended,
}

/// `wait`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exit code: the job's, or the highest among several jobs; 7 if --timeout expires.

Example:
  mete batch wait train-41 --for running")]
pub struct Wait {
    /// The jobs to wait for
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// The state to wait for
    #[arg(long = "for", value_name = "WHAT", value_enum, default_value_t = WaitFor::Ended)]
    pub until: WaitFor,
}

/// `cancel`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch cancel train-41 sweep-42/1-3")]
pub struct Cancel {
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// `hold`, `release`, `requeue`.
#[derive(Clone, Debug, Args)]
pub struct Jobs {
    /// Jobs, such as train-41; `requeue` also accepts elements: train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// `signal`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch signal USR1 train-41")]
pub struct Signal {
    /// Signal name or number, such as USR1
    #[arg(value_name = "SIGNAL", value_parser = rules::signal_number)]
    pub signal: u8,
    /// Jobs or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
}

/// `set`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
A new --time also applies to running elements, counted from their start.

Example:
  mete batch set train-41 --priority 5 --time 2h")]
pub struct Set {
    /// The jobs to change
    #[arg(value_name = "JOB", required = true, add = completions::jobs())]
    pub jobs: Vec<String>,
    /// Priority within the role; higher starts first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Maximum number of array elements that run at a time; 0 for no limit
    #[arg(long, value_name = "N")]
    pub throttle: Option<u32>,
    /// Number of retries after the command fails
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// Time limit of each element, such as 4h; 0 for no limit
    #[arg(long, value_name = "SPAN")]
    pub time: Option<Span>,
    /// Earliest start time: now, now+2h, 16:00 or 2026-07-01T08:00
    #[arg(long, value_name = "WHEN")]
    pub begin: Option<Moment>,
    /// Cancel the job if it cannot finish by this time; `now` removes the deadline
    #[arg(long, value_name = "WHEN")]
    pub deadline: Option<Moment>,
    /// Jobs to wait for, in the syntax of `submit --dependency`; "" removes the dependency
    #[arg(short = 'd', long, alias = "after", value_name = "SPEC")]
    pub dependency: Option<String>,
}

/// `remote`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch remote mete-1 hostname")]
pub struct Remote {
    /// A host from METE_HOSTFILE and a shell command; leading ssh options are ignored
    #[arg(
        value_name = "HOST CMD",
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub words: Vec<String>,
}

/// `convert`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Example:\n  mete batch convert job.sh > converted.sh")]
pub struct Convert {
    /// A script with #SBATCH lines
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub path: PathBuf,
}
