//! Arguments of the `mete batch` commands. Doc comments on flags and variants are the help text.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use mete_model::quota::{Band, CountedName};
use mete_model::{Align, Bytes, Level, MilliCpu, Span};
use mete_proto::types::v1::Mount;

use super::moments::Moment;
use super::rules;
use super::sessions::BatchExec;
use super::values::{self, DeviceCount};
use crate::cli::support::names;
use crate::settings::flags::Flags;

/// `batch …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Batch {
    /// Run the batch framework until it is told to stop; its tasks go on
    Start(Flags<crate::settings::batch::Batch>),
    /// Submit a job and return at once
    Submit(Submit),
    /// Submit a job, stream its output, exit with its code
    Run(Run),
    /// Jobs and their states
    List(List),
    /// List jobs that are over
    History(List),
    /// One job in full
    Show(Show),
    /// What a job writes
    Logs(Logs),
    /// Run a command beside a job, in what it sees and within its limits
    Exec(BatchExec),
    /// From a launcher's place, run a command at another place of its job, as ssh would: mpirun
    /// does it by itself
    Remote(Remote),
    /// Wait for jobs, and exit with their code
    Wait(Wait),
    /// End jobs or elements of them
    Cancel(Cancel),
    /// Keep jobs that wait from starting
    Hold(Jobs),
    /// Let jobs go that are held
    Release(Jobs),
    /// Run jobs or elements once more from their start, also what has ended
    Requeue(Jobs),
    /// Send what runs of jobs a signal
    Signal(Signal),
    /// Change a job that is not over
    Set(Set),
    /// What a job used, beside what it asked for
    Stats(Show),
    /// Print a Slurm script with the lines that mete has for it
    Convert(Convert),
    /// Programs that stay, and take one small task after another
    #[command(subcommand)]
    Session(Session),
    /// In an executor's place, feed its program with tasks: a session does it by itself
    Executor(Executor),
}

/// `session …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Session {
    /// Start a session: executors come with its tasks
    Start(Box<StartSession>),
    /// Sessions, and how many executors they have
    List(List),
    /// End sessions, and what waits for them
    Stop(StopSession),
}

/// `session start`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The program loads its data, prints {\"ready\":true}, and then reads one task on each line:
  {\"task\":\"price-7/12\",\"attempt\":1,\"input\":…}
It answers each with one line: {\"ok\":true,\"output\":…} or {\"ok\":false,\"error\":\"…\"}.
What it writes to stderr is its log. At the end of its input it leaves.

  mete batch session start price --max 8 -- python3 price.py
  mete batch submit --session price trades.jsonl
  mete batch logs price-2")]
pub struct StartSession {
    /// Its name
    #[arg(value_name = "NAME", value_parser = values::some_text)]
    pub name: String,
    /// Executors that stay though nothing waits
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub min: u32,
    /// Executors at a time
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = values::some)]
    pub max: u32,
    /// How long an executor beyond the least stays with nothing to do [default: 1m]
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub idle: Option<Span>,
    /// The program begins anew after so many tasks
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub recycle: Option<u32>,
    /// How long one task may take
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub task_timeout: Option<Span>,
    /// The session ends when a task has failed for good
    #[arg(long)]
    pub abort_on_failure: bool,
    /// What each executor needs.
    #[command(flatten, next_help_heading = "Each executor")]
    pub needs: Needs,
    /// The program, after `--`, as it is
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// `session stop`.
#[derive(Clone, Debug, Args)]
pub struct StopSession {
    /// The sessions
    #[arg(value_name = "SESSION", required = true, add = names::jobs())]
    pub sessions: Vec<String>,
    /// Do what waits first; only new jobs are refused
    #[arg(long)]
    pub drain: bool,
}

/// `executor`.
#[derive(Clone, Debug, Args)]
pub struct Executor {
    /// Start the command anew for each task
    #[arg(long)]
    pub spawn: bool,
    /// The time from SIGTERM to SIGKILL when a task is stopped
    #[arg(long, value_name = "SPAN", default_value = "10s")]
    pub grace: Span,
    /// The program begins anew after so many tasks; 0 = never
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub recycle: u32,
    /// The program, after `--`, as it is
    #[arg(last = true, value_name = "CMD", required = true)]
    pub command: Vec<String>,
}

/// What each element of a job needs, and in whose name: the same for the executors of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct Needs {
    /// CPUs of each element, such as 2, 0.5 or 500m [default: 0.5]
    #[arg(
        long,
        value_name = "CPUS",
        conflicts_with = "cores",
        value_parser = values::some_cpus
    )]
    pub cpus: Option<MilliCpu>,
    /// Exclusive logical CPUs of each element, instead of --cpus
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub cores: Option<u32>,
    /// Exclusive CPUs are whole physical cores: nobody runs beside them
    #[arg(long)]
    pub whole_cores: bool,
    /// Cores, memory, pages and devices of each element within one core, cache, numa (node) or
    /// socket of its machine; with ? behind it (numa?) it rather runs apart than waits
    #[arg(long, value_name = "LEVEL")]
    pub align: Option<Align>,
    /// Exclusive CPUs evenly over the cores, caches, NUMA nodes or sockets of the machine
    #[arg(long, value_name = "LEVEL")]
    pub spread_cores: Option<Level>,
    /// Huge pages of each element, such as 2MiB=512; may be repeated
    #[arg(long, value_name = "SIZE=N", value_parser = values::pages)]
    pub pages: Vec<(Bytes, u64)>,
    /// Memory of each element, such as 512MiB
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub memory: Option<Bytes>,
    /// Disk of each element
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub disk: Option<Bytes>,
    /// GPUs of each element, such as 1, 0.5 or 2:a100
    #[arg(long, value_name = "N[:MODEL]", value_parser = values::gpus)]
    pub gpus: Option<DeviceCount>,
    /// Devices of each element; may be repeated
    #[arg(long = "device", value_name = "CLASS=N", value_parser = values::device_count)]
    pub devices: Vec<DeviceCount>,
    /// Licences of each element, out of those that the cluster has (`mete quota set / --count`);
    /// may be repeated
    #[arg(long = "licence", alias = "license", value_name = "NAME=N")]
    #[arg(value_parser = values::licence)]
    pub licences: Vec<(CountedName, u64)>,
    /// Order within the role: higher goes first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Priority across roles: spill, batch, production or system, up to the role's --max-band. A
    /// higher band can preempt lower ones [default: batch]
    #[arg(long, value_name = "BAND", value_parser = values::band)]
    pub band: Option<Band>,
    /// Who is charged
    #[arg(long, value_name = "NAME", value_parser = values::some_text, add = names::roles())]
    pub role: Option<String>,
    /// A variable of the command's environment; may be repeated
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub environment: Vec<(String, String)>,
    /// Working directory on the node, or in the container; the present one by default, in a
    /// container the image's
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub chdir: Option<PathBuf>,
}

/// What a job is.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "The job")]
pub struct JobFlags {
    /// A job file (TOML) or a script; flags go before what it says
    #[arg(short, long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Take a Slurm script although some of its lines cannot be done, and warn of them
    #[arg(long)]
    pub lenient: bool,
    /// Variables of the environment also have the names that Slurm gives them
    #[arg(long)]
    pub slurm_names: bool,
    /// Name of the job; the command's by default
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub name: Option<String>,
    /// What each element needs.
    #[command(flatten)]
    pub needs: Needs,
    /// Many elements: 0-99, 0-99:2, 1,3,7; %8 behind it runs 8 at a time. Index in METE_INDEX
    #[arg(long, value_name = "SPEC", value_parser = values::some_text)]
    pub array: Option<String>,
    /// How many elements of an array run at a time
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub throttle: Option<u32>,
    /// So many elements that start together or not at all, on several nodes if need be. Each finds
    /// its rank in METE_RANK, their number in METE_SIZE, their nodes in METE_HOSTS
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["array", "throttle"],
        value_parser = values::some
    )]
    pub gang: Option<u32>,
    /// How many of the gang start together at the least: the others join when there is room, and
    /// may be lost without ending the rest
    #[arg(long, value_name = "N", requires = "gang", value_parser = values::some)]
    pub gang_min: Option<u32>,
    /// The command runs at rank 0 alone and starts the others itself, as mpirun does: it finds them
    /// by METE_HOSTFILE. When it ends, the job ends
    #[arg(long, requires = "gang", conflicts_with = "gang_min")]
    pub launcher: bool,
    /// Further attempts after a failure of the command itself
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// How long an element may run, such as 4h
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub time: Option<Span>,
    /// Start earlier where at least so much of --time is free; METE_TIME_LIMIT has the seconds
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub time_min: Option<Span>,
    /// For short elements: they run one after another in at most N grants, which are made once
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub reuse: Option<u32>,
    /// An element takes no more CPU than this, also while nobody else wants any
    #[arg(long, value_name = "CPUS", conflicts_with = "cores", value_parser = values::some_cpus)]
    pub cpu_limit: Option<MilliCpu>,
    /// An element has no more processes and threads at a time
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub pids_limit: Option<u32>,
    /// The command's input stays open: `run` sends what is read here, `mete task attach` does later
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// The command has a terminal; with `run -i`, this one
    #[arg(short = 't', long)]
    pub tty: bool,
    /// Run it in a container of this image: the command goes behind the image's entry point
    #[arg(long, value_name = "IMAGE", value_parser = values::some_text)]
    pub image: Option<String>,
    /// A directory of the node that the container sees, such as /data or /srv/out:/out:ro; may be
    /// repeated
    #[arg(long = "mount", value_name = "DIR[:TARGET][:ro]", value_parser = values::mount)]
    pub mounts: Vec<Mount>,
    /// When it runs.
    #[command(flatten)]
    pub when: rules::When,
    /// How it ends.
    #[command(flatten)]
    pub ends: rules::Ends,
    /// Its output.
    #[command(flatten)]
    pub files: rules::Files,
    /// Where it runs.
    #[command(flatten)]
    pub places: rules::Places,
}

/// `submit`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The job's id alone goes to stdout, hints go to stderr.
A script may say in lines #BATCH, before its first command, what flags say here. Lines #SBATCH of
Slurm are understood: what cannot be done as they say is refused with its line.")]
pub struct Submit {
    /// A job file (TOML) or a script
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath, conflicts_with = "file")]
    pub path: Option<PathBuf>,
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// Wait for the end, and exit with the job's code
    #[arg(long)]
    pub wait: bool,
    /// FILE holds tasks for the executors of this session: one on each line, in JSON; - is what is
    /// read here
    #[arg(
        long,
        value_name = "SESSION",
        requires = "path",
        conflicts_with = "command",
        add = names::jobs()
    )]
    pub session: Option<String>,
    /// The command, after `--`, as it is; of a script its arguments
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// `run`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exit code: the command's own; 128 + n if signal n ended it; 127 if it was not found, 126 if it could
not be executed, 125 if we failed before it began, 1 if we ended it (time limit, lost node).
Ctrl-C leaves the job running and says how to attach again; a second one cancels it.
The command runs on a node: it reads what is read here only with -i (-it for a shell), and has the
variables that --env gives it.
With -o json the output of the command goes to stderr, and how it ended to stdout.")]
pub struct Run {
    /// The job.
    #[command(flatten)]
    pub job: JobFlags,
    /// The first Ctrl-C already cancels the job
    #[arg(long)]
    pub kill_on_interrupt: bool,
    /// The command, after `--`, as it is
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// `list`.
#[derive(Clone, Debug, Default, Args)]
pub struct List {
    /// Jobs of all users
    #[arg(short = 'A', long)]
    pub all: bool,
    /// Jobs of this user
    #[arg(long, value_name = "NAME", conflicts_with = "all")]
    pub user: Option<String>,
    /// Only these states, such as pending,running
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',')]
    pub states: Vec<String>,
}

/// `show`.
#[derive(Clone, Debug, Args)]
pub struct Show {
    /// The job, by its id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB", add = names::jobs())]
    pub job: String,
}

/// `logs`.
#[derive(Clone, Debug, Args)]
pub struct Logs {
    /// The job, by its id or a unique prefix; JOB/INDEX for one element
    #[arg(value_name = "JOB[/INDEX]", add = names::jobs())]
    pub job: String,
    /// How to read.
    #[command(flatten)]
    pub reading: Reading,
    /// The attempt before the last one
    #[arg(long)]
    pub previous: bool,
    /// Exit with the job's code when it is over; with -f
    #[arg(long, requires = "follow")]
    pub exit_code: bool,
}

/// How a log is read.
#[derive(Clone, Debug, Default, Args)]
pub struct Reading {
    /// Go on with what is written later, until the end
    #[arg(short, long)]
    pub follow: bool,
    /// Only the last lines
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// Only lines not older than this
    #[arg(long, value_name = "SPAN")]
    pub since: Option<Span>,
    /// Only what was written to stderr
    #[arg(long)]
    pub stderr: bool,
    /// Begin each line with where it comes from
    #[arg(long)]
    pub prefix: bool,
    /// Of a task made of containers: this one, in place of the first
    #[arg(long, value_name = "NAME")]
    pub container: Option<String>,
}

/// What `wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum WaitFor {
    /// It runs, or is over
    Running,
    /// It is over
    Ended,
}

/// `wait`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "Exit code: the job's, the highest of several; 7 when --timeout has passed."
)]
pub struct Wait {
    /// The jobs
    #[arg(value_name = "JOB", required = true, add = names::jobs())]
    pub jobs: Vec<String>,
    /// What for
    #[arg(long = "for", value_name = "WHAT", value_enum, default_value_t = WaitFor::Ended)]
    pub until: WaitFor,
}

/// `cancel`.
#[derive(Clone, Debug, Args)]
pub struct Cancel {
    /// The jobs, or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = names::jobs())]
    pub jobs: Vec<String>,
}

/// `hold`, `release`, `requeue`.
#[derive(Clone, Debug, Args)]
pub struct Jobs {
    /// The jobs: train-41, and with `requeue` elements of them: train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = names::jobs())]
    pub jobs: Vec<String>,
}

/// `signal`.
#[derive(Clone, Debug, Args)]
pub struct Signal {
    /// Such as USR1, or its number
    #[arg(value_name = "SIGNAL", value_parser = rules::signal_number)]
    pub signal: u8,
    /// The jobs, or elements: train-41, train-41/7, train-41/1-3
    #[arg(value_name = "JOB", required = true, add = names::jobs())]
    pub jobs: Vec<String>,
}

/// `set`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "A new --time also applies to running elements, counted from their start.")]
pub struct Set {
    /// The jobs
    #[arg(value_name = "JOB", required = true, add = names::jobs())]
    pub jobs: Vec<String>,
    /// Order within the role: higher goes first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// How many elements of an array run at a time; 0 for no throttle
    #[arg(long, value_name = "N")]
    pub throttle: Option<u32>,
    /// Further attempts after a failure of the command itself
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// How long an element may run, such as 4h; 0 for no limit
    #[arg(long, value_name = "SPAN")]
    pub time: Option<Span>,
    /// Not before: now, now+2h, 16:00 or 2026-07-01T08:00
    #[arg(long, value_name = "WHEN")]
    pub begin: Option<Moment>,
    /// Over by then, or not at all; now for no deadline
    #[arg(long, value_name = "WHEN")]
    pub deadline: Option<Moment>,
    /// Other jobs that go before it, as `submit` has them; "" for none
    #[arg(short = 'd', long, alias = "after", value_name = "SPEC")]
    pub dependency: Option<String>,
}

/// `remote`.
#[derive(Clone, Debug, Args)]
pub struct Remote {
    /// Options of ssh (they mean nothing), a host of METE_HOSTFILE, and the command for a shell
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
pub struct Convert {
    /// The script, with lines #SBATCH
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub path: PathBuf,
}
