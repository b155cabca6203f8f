//! Arguments of `mete bench`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// `bench …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Bench {
    /// Committed launches per second through a master, with fake agents
    Launches(Launches),
    /// Rounds of the allocator alone, full and after one change
    Allocator(Allocator),
    /// An array of tasks that do nothing, end to end, beside Slurm and xargs
    Batch(Batch),
    /// Tasks behind a long start, by programs that stay and by one for each
    Sessions(Sessions),
    /// Whom to take units from, so that a gang gets its room back
    Reclaim(Reclaim),
    /// Small durable writes through three masters, beside etcd
    Commit(Commit),
    /// The leading master killed under load: how long until tasks start again, and what is lost
    Failover(Failover),
    /// The leading master killed with many agents and tasks: how long until all have been heard of
    Recover(Recover),
    /// Records written over and over, tasks that come and go: whether disk and memory stay bounded
    Churn(Churn),
    /// Starts of real tasks on this machine, beside a bare fork and exec and beside runc
    Node(Node),
    /// A task with a core of its own, alone and beside one that burns all others
    Neighbour(Neighbour),
    /// Pods on a node of ours beside a kubelet's, for the same control plane
    Kubernetes(Kubernetes),
    /// A real cluster's nodes and tasks through master, allocator and SDK in virtual time
    Replay(Replay),
    /// Many roles that share a cluster under quota, beside plain schedulers
    #[command(name = "tenants")]
    Sharing(Sharing),
    /// The jobs of a real cluster in one queue, beside first come first served and EASY backfill
    Swf(Swf),
    /// How long a snapshot of a large state stops the loop, beside a copy; what a backup takes
    Snapshot(Snapshot),
}

/// `bench launches`.
#[derive(Clone, Debug, Args)]
pub struct Launches {
    /// Fake agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Tasks to launch
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u64,
    /// Clients that list everything once a second: how much later offers come beside them
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub readers: u32,
    /// Masters
    #[arg(long = "masters", value_name = "N", default_value_t = 1)]
    pub master_count: u32,
}

/// `bench batch`.
#[derive(Clone, Debug, Args)]
pub struct Batch {
    /// Elements of the array
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Simulated agents in place of a real one with real processes
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub agents: u32,
}

/// `bench sessions`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Sessions {
    /// Tasks of a second each
    #[arg(long, value_name = "N", default_value_t = 120)]
    pub tasks: u32,
}

/// `bench allocator`.
#[derive(Clone, Debug, Args)]
pub struct Allocator {
    /// Agents
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub agents: u32,
    /// Roles
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub roles: u32,
    /// Frameworks
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub frameworks: u32,
    /// Rounds that are timed
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub rounds: u32,
    /// Roles are guaranteed and limited
    #[arg(long)]
    pub quota: bool,
    /// Levels of the role tree, whose leaves are the roles
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=6))]
    pub depth: u32,
}

/// `bench reclaim`.
#[derive(Clone, Debug, Args)]
pub struct Reclaim {
    /// Agents, all full
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Members of the gang that waits
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub gang: u32,
    /// Plans that are timed
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub rounds: u32,
}

/// `bench tenants`.
#[derive(Clone, Debug, Args)]
pub struct Sharing {
    /// 640 nodes in racks, and tasks that start together close to one another
    #[arg(long, conflicts_with = "trace")]
    pub topology: bool,
    /// Seconds in which tasks are asked for
    #[arg(long, value_name = "N", default_value_t = 60, conflicts_with = "trace")]
    pub seconds: u64,
    /// Jobs of a real cluster in the Standard Workload Format, in virtual time, instead
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: Option<PathBuf>,
}

/// `bench snapshot`.
#[derive(Clone, Debug, Args)]
pub struct Snapshot {
    /// Running tasks in the state
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    pub tasks: u32,
}

/// `bench commit`.
#[derive(Clone, Debug, Args)]
pub struct Commit {
    /// Writes under way at once
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: u32,
    /// How long one round writes
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub seconds: u64,
    /// Rounds of each, alternating
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub rounds: u32,
}

/// `bench failover`.
#[derive(Clone, Debug, Args)]
pub struct Failover {
    /// Leaders killed, one after another
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rounds: u32,
    /// Masters
    #[arg(long = "masters", value_name = "N", default_value_t = 3)]
    pub master_count: u32,
    /// Simulated agents
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub agents: u32,
}

/// `bench recover`.
#[derive(Clone, Debug, Args)]
pub struct Recover {
    /// Simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Tasks that run on them
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Masters
    #[arg(long = "masters", value_name = "N", default_value_t = 3)]
    pub master_count: u32,
}

/// `bench churn`.
#[derive(Clone, Debug, Args)]
pub struct Churn {
    /// Records written, at least
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub writes: u64,
    /// Writes under way at once
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub clients: u32,
    /// Masters
    #[arg(long = "masters", value_name = "N", default_value_t = 1)]
    pub master_count: u32,
}

/// `bench node`.
#[derive(Clone, Debug, Args)]
pub struct Node {
    /// Starts one after another
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub starts: u32,
    /// Starts at once
    #[arg(long = "at-once", value_name = "N", default_value_t = 100)]
    pub at_once: u32,
    /// Containers too, of this image, which containerd has and which has the command `sleep`
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
}

/// `bench neighbour`.
#[derive(Clone, Debug, Args)]
pub struct Neighbour {
    /// Pairs of phases, one second alone and one beside the other
    #[arg(long, value_name = "N", default_value_t = 15)]
    pub rounds: u32,
}

/// `bench kubernetes`.
#[derive(Clone, Debug, Args)]
pub struct Kubernetes {
    /// Imagine so many nodes, and measure the scheduler instead
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub fake_nodes: Option<u32>,
    /// Pods made at once
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub pods: u32,
    /// Rounds of each, by turns
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub rounds: u32,
}

/// `bench swf`.
#[derive(Clone, Debug, Args)]
pub struct Swf {
    /// Jobs in the Standard Workload Format
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: PathBuf,
    /// Processors of the cluster
    #[arg(long, value_name = "N", default_value_t = 128)]
    pub processors: u64,
}

/// How a replay submits tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReplayMode {
    /// All of them in the order of the file; none ends
    Fill,
    /// Arrivals and departures, on a sample of the nodes
    Live,
}

/// `bench replay`.
#[derive(Clone, Debug, Args)]
pub struct Replay {
    /// Table of nodes
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub nodes: PathBuf,
    /// Table of tasks
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub pods: PathBuf,
    /// How tasks come and go
    #[arg(long, value_name = "MODE", value_enum, default_value_t = ReplayMode::Fill)]
    pub mode: ReplayMode,
    /// GPUs of the sample in mode live
    #[arg(long, value_name = "N")]
    pub sample: Option<u32>,
    /// Chooses the sample
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
