//! Arguments of `mete bench`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// `bench …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Bench {
    /// Measure committed task launches per second, with simulated agents
    Launches(Launches),
    /// Time full and incremental allocation rounds
    Allocator(Allocator),
    /// Measure the throughput of a no-op job array, compared with Slurm and xargs
    Batch(Batch),
    /// Compare persistent executors with one process per task, for a slow-starting program
    Sessions(Sessions),
    /// Time preemption planning for a gang in a full cluster
    Reclaim(Reclaim),
    /// Measure small durable writes through three masters, compared with etcd
    Commit(Commit),
    /// Kill the leader under load; measure the time to the next launch and any lost writes
    Failover(Failover),
    /// Kill the leader of a large cluster; measure the time until all tasks are confirmed
    Recover(Recover),
    /// Check that the masters' disk and memory use stay bounded under sustained writes
    Churn(Churn),
    /// Measure task start latency on this machine, compared with fork/exec and runc
    Node(Node),
    /// Measure a pinned task's latency with and without a noisy neighbour
    Neighbour(Neighbour),
    /// Measure pod start latency, compared with a kubelet on the same control plane
    Kubernetes(Kubernetes),
    /// Replay a real cluster's nodes and tasks through the master in virtual time
    Replay(Replay),
    /// Measure how many roles share a cluster under quota, compared with simple schedulers
    #[command(name = "tenants")]
    Sharing(Sharing),
    /// Schedule a job trace in one queue, compared with FCFS and EASY backfill
    Swf(Swf),
    /// Measure how long a snapshot or backup of a large state pauses the master
    Snapshot(Snapshot),
}

/// `bench launches`.
#[derive(Clone, Debug, Args)]
pub struct Launches {
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Number of tasks to launch
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u64,
    /// Number of clients that list all objects once a second, to measure their effect on offers
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub readers: u32,
    /// Number of masters
    #[arg(long = "masters", value_name = "N", default_value_t = 1)]
    pub master_count: u32,
}

/// `bench batch`.
#[derive(Clone, Debug, Args)]
pub struct Batch {
    /// Number of array elements
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Use this many simulated agents instead of one real agent
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub agents: u32,
}

/// `bench sessions`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Sessions {
    /// Number of one-second tasks
    #[arg(long, value_name = "N", default_value_t = 120)]
    pub tasks: u32,
}

/// `bench allocator`.
#[derive(Clone, Debug, Args)]
pub struct Allocator {
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub agents: u32,
    /// Number of roles
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub roles: u32,
    /// Number of frameworks
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub frameworks: u32,
    /// Number of timed rounds
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub rounds: u32,
    /// Give the roles guarantees and limits
    #[arg(long)]
    pub quota: bool,
    /// Depth of the role tree; --roles counts its leaves
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=6))]
    pub depth: u32,
}

/// `bench reclaim`.
#[derive(Clone, Debug, Args)]
pub struct Reclaim {
    /// Number of fully allocated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Number of tasks in the waiting gang
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub gang: u32,
    /// Number of timed plans
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub rounds: u32,
}

/// `bench tenants`.
#[derive(Clone, Debug, Args)]
pub struct Sharing {
    /// Use 640 nodes in racks, with gangs that must be placed close together
    #[arg(long, conflicts_with = "trace")]
    pub topology: bool,
    /// Seconds during which tasks are submitted
    #[arg(long, value_name = "N", default_value_t = 60, conflicts_with = "trace")]
    pub seconds: u64,
    /// Replay this Standard Workload Format trace in virtual time instead
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: Option<PathBuf>,
}

/// `bench snapshot`.
#[derive(Clone, Debug, Args)]
pub struct Snapshot {
    /// Number of running tasks in the state
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub tasks: u32,
}

/// `bench commit`.
#[derive(Clone, Debug, Args)]
pub struct Commit {
    /// Number of concurrent writes
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: u32,
    /// Duration of each round in seconds
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub seconds: u64,
    /// Number of alternating rounds per system
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u32,
}

/// `bench failover`.
#[derive(Clone, Debug, Args)]
pub struct Failover {
    /// Number of times to kill the leader
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rounds: u32,
    /// Number of masters
    #[arg(long = "masters", value_name = "N", default_value_t = 3)]
    pub master_count: u32,
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub agents: u32,
}

/// `bench recover`.
#[derive(Clone, Debug, Args)]
pub struct Recover {
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Number of running tasks
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Number of masters
    #[arg(long = "masters", value_name = "N", default_value_t = 3)]
    pub master_count: u32,
}

/// `bench churn`.
#[derive(Clone, Debug, Args)]
pub struct Churn {
    /// Minimum number of records to write
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub writes: u64,
    /// Number of concurrent writes
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub clients: u32,
    /// Number of masters
    #[arg(long = "masters", value_name = "N", default_value_t = 1)]
    pub master_count: u32,
}

/// `bench node`.
#[derive(Clone, Debug, Args)]
pub struct Node {
    /// Number of sequential starts
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub starts: u32,
    /// Number of concurrent starts
    #[arg(long = "at-once", value_name = "N", default_value_t = 100)]
    pub at_once: u32,
    /// Also start containers from this image; it must be in containerd and contain `sleep`
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
}

/// `bench neighbour`.
#[derive(Clone, Debug, Args)]
pub struct Neighbour {
    /// Number of rounds; each is one second alone and one second with the neighbour
    #[arg(long, value_name = "N", default_value_t = 15)]
    pub rounds: u32,
}

/// `bench kubernetes`.
#[derive(Clone, Debug, Args)]
pub struct Kubernetes {
    /// Simulate this many nodes and measure the scheduler instead
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub fake_nodes: Option<u32>,
    /// Number of pods created at once
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub pods: u32,
    /// Number of alternating rounds per system
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub rounds: u32,
}

/// `bench swf`.
#[derive(Clone, Debug, Args)]
pub struct Swf {
    /// Job trace in the Standard Workload Format
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: PathBuf,
    /// Number of processors in the cluster
    #[arg(long, value_name = "N", default_value_t = 128)]
    pub processors: u64,
}

/// How a replay submits tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReplayMode {
    /// Submit all tasks in file order and never end them
    Fill,
    /// Replay arrivals and departures on a sample of the nodes
    Live,
}

/// `bench replay`.
#[derive(Clone, Debug, Args)]
pub struct Replay {
    /// CSV file of nodes
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub nodes: PathBuf,
    /// CSV file of tasks
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub pods: PathBuf,
    /// How tasks are submitted
    #[arg(long, value_name = "MODE", value_enum, default_value_t = ReplayMode::Fill)]
    pub mode: ReplayMode,
    /// Size of the node sample in GPUs, for --mode live
    #[arg(long, value_name = "N")]
    pub sample: Option<u32>,
    /// Random seed for the node sample
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
