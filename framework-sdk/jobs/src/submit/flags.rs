//! The options of a job. Each field declares a flag for the command line and `#BATCH` lines, and
//! through `file_keys` the key of a job file. Its doc comment is the help text of both.

use std::path::PathBuf;

use clap::Args;
use mete_proto::types::v1::Mount;
use mete_sdk::model::constraints::DevicePredicate;
use mete_sdk::model::quota::{Band, CountedName};
use mete_sdk::model::task::DiskIo;
use mete_sdk::model::{Align, Bytes, Level, MilliCpu, PortSet, Span};

use super::image::{Network, Pull};
use super::mail::Mail;
use super::rules;
use super::values::{self, DeviceCount};

/// The job-file key of each field for which it is not `task.FIELD`.
pub(super) const FILE_KEYS: &[(&str, &str)] = &[
    ("name", "name"),
    ("role", "role"),
    ("partition", "partition"),
    ("qos", "qos"),
    ("reservation", "reservation"),
    ("environment", "run.env"),
    ("export_all", "run.export_all"),
    ("slurm_names", "run.slurm_names"),
    ("chdir", "run.chdir"),
    ("stdin", "run.stdin"),
    ("tty", "run.tty"),
    ("image", "run.image"),
    ("pull", "run.pull"),
    ("entrypoint", "run.entrypoint"),
    ("network", "run.network"),
    ("mounts", "run.mounts"),
    ("shm_size", "run.shm_size"),
    ("retries", "limits.retries"),
    ("time", "limits.time"),
    ("time_min", "limits.time_min"),
    ("kill_grace", "limits.kill_grace"),
    ("no_reclaim", "limits.no_reclaim"),
    ("cpu_limit", "limits.cpus"),
    ("pids_limit", "limits.pids"),
    ("io_limit", "limits.io"),
];

/// Fields without a derived key. The first is about the file itself, and `job_file` reads the
/// others in a form that only files have.
pub(super) const WITHOUT_FILE_KEY: &[&str] = &[
    "file",
    "cores",
    "fixed_ports",
    "gang",
    "gang_min",
    "gpus",
    "gpu_model",
    "gpu_memory",
];

/// Resources, role and environment of each element of a job, or of each executor of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct Needs {
    /// CPUs per element, such as 2, 0.5 or 500m [default: the site policy's, or 0.5]
    #[arg(
        long,
        value_name = "CPUS",
        conflicts_with = "cores",
        value_parser = values::some_cpus
    )]
    pub cpus: Option<MilliCpu>,
    /// Exclusive logical CPUs per element, instead of --cpus
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub cores: Option<u32>,
    /// Allocate exclusive CPUs as whole physical cores, so that no other task shares a core
    #[arg(long)]
    pub whole_cores: bool,
    /// Keep each element's cores, memory, huge pages and devices within one core, cache, numa
    /// (node) or socket; a trailing ? (numa?) makes this a preference
    #[arg(long, value_name = "LEVEL")]
    pub align: Option<Align>,
    /// Spread exclusive CPUs evenly over the node's cores, caches, NUMA nodes or sockets
    #[arg(long, value_name = "LEVEL")]
    pub spread_cores: Option<Level>,
    /// Huge pages per element, such as 2MiB=512; may be repeated
    #[arg(long, value_name = "SIZE=N", value_parser = values::pages)]
    pub pages: Vec<(Bytes, u64)>,
    /// Memory per element, such as 512MiB or 4G
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub memory: Option<Bytes>,
    /// Disk space per element
    #[arg(long, value_name = "SIZE", value_parser = values::bytes)]
    pub disk: Option<Bytes>,
    /// Network ports per element, which it finds in `METE_PORT`, `METE_PORT_1` and so on
    #[arg(long, value_name = "N")]
    pub ports: Option<u16>,
    /// Specific network ports for each element, such as 8080,9000-9003; its node must offer them
    #[arg(long, value_name = "PORTS")]
    pub fixed_ports: Option<PortSet>,
    /// GPUs per element, such as 1, 0.5 or 2:a100
    #[arg(long, value_name = "N[:MODEL]", value_parser = values::gpus)]
    pub gpus: Option<DeviceCount>,
    /// Accept any of these GPU models, such as v100,t4; without --gpus, asks for one GPU
    #[arg(long, value_name = "MODEL,…", value_parser = values::gpu_models)]
    pub gpu_model: Option<DevicePredicate>,
    /// Minimum memory of each GPU, such as 40GB; without --gpus, asks for one GPU
    #[arg(long, value_name = "SIZE", value_parser = values::gpu_memory)]
    pub gpu_memory: Option<DevicePredicate>,
    /// Devices per element; may be repeated
    #[arg(long = "device", value_name = "CLASS=N", value_parser = values::device_count)]
    pub devices: Vec<DeviceCount>,
    /// Licences per element, from the cluster's pool (`mete quota set / --count`); may be repeated
    #[arg(long = "licence", alias = "license", value_name = "NAME=N")]
    #[arg(value_parser = values::licence)]
    pub licences: Vec<(CountedName, u64)>,
    /// Priority within the role; higher starts first
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i32>,
    /// Priority across roles: spill, batch, production or system, up to the role's --max-band. A
    /// higher band can preempt lower ones [default: batch]
    #[arg(long, value_name = "BAND", value_parser = values::band)]
    pub band: Option<Band>,
    /// Role to charge the resources to
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub role: Option<String>,
    /// Partition of the site policy; with several, such as short,long, the job runs in the first
    /// that can start it
    #[arg(long, value_name = "NAME,…", value_parser = values::partitions)]
    pub partition: Option<String>,
    /// QOS of the site policy
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub qos: Option<String>,
    /// Wait for this booking of the calendar, and run in it
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub reservation: Option<String>,
    /// Set an environment variable; may be repeated
    #[arg(long = "env", value_name = "NAME=VALUE", value_parser = values::key_value)]
    pub environment: Vec<(String, String)>,
    /// Pass on your whole environment; with false, only PATH, HOME and a few others [default:
    /// METE_EXPORT_ALL, or the context's]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true)]
    pub export_all: Option<bool>,
    /// Working directory on the node or in the container; defaults to the current directory, or to
    /// the image's in a container
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub chdir: Option<PathBuf>,
}

/// The flags that describe a job, shared by `submit`, `run` and `#BATCH` lines.
#[derive(Clone, Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "The job")]
pub struct JobFlags {
    /// Read the job from a job file (TOML) or script; flags override the file
    #[arg(short, long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub file: Option<PathBuf>,
    /// Also set Slurm's environment variables (SLURM_JOB_ID and others)
    #[arg(long)]
    pub slurm_names: bool,
    /// Name of the job, in any text; defaults to the name of the command
    #[arg(long, value_name = "NAME", value_parser = values::some_text)]
    pub name: Option<String>,
    /// The resources of each element.
    #[command(flatten)]
    pub needs: Needs,
    /// Run an array: 0-99, 0-99:2 or 1,3,7; append %8 to run 8 at a time. Each element finds its
    /// index in METE_INDEX
    #[arg(long, value_name = "SPEC", value_parser = values::some_text)]
    pub array: Option<String>,
    /// Maximum number of array elements that run at a time
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub throttle: Option<u32>,
    /// Run N elements that start together or not at all, on several nodes if necessary. Each gets
    /// METE_RANK, METE_SIZE and METE_HOSTS
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["array", "throttle"],
        value_parser = values::some
    )]
    pub gang: Option<u32>,
    /// Minimum number of elements to start the gang; the others join when resources allow, and
    /// losing one of them does not stop the gang
    #[arg(long, value_name = "N", requires = "gang", value_parser = values::some)]
    pub gang_min: Option<u32>,
    /// Run the command only on rank 0 and let it start the other ranks listed in METE_HOSTFILE, as
    /// mpirun does. The job ends when the command ends
    #[arg(long, requires = "gang", conflicts_with = "gang_min")]
    pub launcher: bool,
    /// Number of retries after the command fails
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// Time limit of each element, such as 4h, 01:30:00 or 1-12:00:00
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub time: Option<Span>,
    /// Accept a time limit as short as this if the job can then start earlier; METE_TIME_LIMIT
    /// holds the granted limit in seconds
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub time_min: Option<Span>,
    /// Time between SIGTERM and SIGKILL when an element is stopped [default: 10s]
    #[arg(long, value_name = "SPAN", value_parser = values::some_time)]
    pub kill_grace: Option<Span>,
    /// Start only within the role's guarantee, and never be preempted for quota
    #[arg(long)]
    pub no_reclaim: bool,
    /// Run the elements one after another in at most N long-lived executors; for short elements
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub reuse: Option<u32>,
    /// Hard CPU limit per element, enforced even when the node is idle
    #[arg(long, value_name = "CPUS", conflicts_with = "cores", value_parser = values::some_cpus)]
    pub cpu_limit: Option<MilliCpu>,
    /// Maximum number of processes and threads per element
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub pids_limit: Option<u32>,
    /// Each element's share of a busy local disk, from 1 to 1000 [default: 100]
    #[arg(long, value_name = "N", value_parser = values::io_weight)]
    pub io_weight: Option<u32>,
    /// Limits per second for each element on each local disk: 100MiB for both directions, or any of
    /// read=SIZE,write=SIZE,read-iops=N,write-iops=N
    #[arg(long, value_name = "LIMIT,…", value_parser = values::io_limit)]
    pub io_limit: Option<DiskIo>,
    /// Keep stdin open: `run` forwards its own stdin, and `mete task attach` can connect later
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// Allocate a terminal; with `run -i`, connect it to this terminal
    #[arg(short = 't', long)]
    pub tty: bool,
    /// Run in a container of this image; the command is appended to the image's entry point
    #[arg(long, value_name = "IMAGE", value_parser = values::some_text)]
    pub image: Option<String>,
    /// When to pull the image [default: missing]
    #[arg(long, value_name = "WHEN", value_enum)]
    pub pull: Option<Pull>,
    /// Replace the image's entry point; may be repeated, once for each word
    #[arg(long, value_name = "WORD")]
    pub entrypoint: Vec<String>,
    /// Whether the containers use the node's network or get their own address [default: host]
    #[arg(long, value_name = "MODE", value_enum)]
    pub network: Option<Network>,
    /// Mount a directory of the node in the container, such as /data or /srv/out:/out:ro; may be
    /// repeated
    #[arg(long = "mount", value_name = "DIR[:TARGET][:ro]", value_parser = values::mount)]
    pub mounts: Vec<Mount>,
    /// Size of the container's /dev/shm, whose contents count as memory [default: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = super::image::shm_size)]
    pub shm_size: Option<Bytes>,
    /// Dependencies, holds and start times.
    #[command(flatten)]
    pub when: rules::When,
    /// Retry rules and warning signals.
    #[command(flatten)]
    pub ends: rules::Ends,
    /// Output files.
    #[command(flatten)]
    pub files: rules::Files,
    /// Placement constraints.
    #[command(flatten)]
    pub places: rules::Places,
    /// Mail about the job.
    #[command(flatten)]
    pub mail: Mail,
}
