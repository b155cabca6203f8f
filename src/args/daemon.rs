//! Arguments of `dev`, `demo`, `master`, `agent`, `service` and `kube`. Daemons with a settings
//! file get their flags from its table in [`crate::config`].

use std::path::PathBuf;

use clap::ValueHint::DirPath;
use clap::{Args, Subcommand};

use super::fake_size::FakeSize;
use crate::config::flags::Flags;
use crate::{config, values};

/// `dev`.
#[derive(Clone, Debug, Args)]
pub struct Dev {
    /// Number of real agents; they divide this machine among them
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(0..=64)
    )]
    pub nodes: u32,
    /// Number of simulated agents, which start no processes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(0..=100_000)
    )]
    pub fake: u32,
    /// Size of each simulated node, such as cpu=64,mem=512GiB,gpu/a100=8 [default: 16 CPUs, 64GiB,
    /// and 4 GPUs on every fourth node]
    #[arg(long, value_name = "KIND=AMOUNT,…", requires = "fake")]
    pub fake_size: Option<FakeSize>,
    /// Keep the state in this directory; by default it is deleted on exit
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Address that the master listens on; port 0 picks a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7443")]
    pub listen: String,
    /// Allow non-loopback addresses, although connections are not encrypted
    #[arg(long)]
    pub insecure: bool,
    /// Print no banner or hints, and do not change your contexts
    #[arg(long)]
    pub headless: bool,
    /// When the cluster is ready, print one JSON line with its masters and protocol versions
    #[arg(long)]
    pub ready_json: bool,
    /// A role for the batch framework to serve; may be repeated, and the first is the default
    #[arg(long = "role", value_name = "NAME")]
    pub roles: Vec<String>,
}

/// `demo`.
#[derive(Clone, Debug, Args)]
pub struct Demo {
    /// Seconds for which the frameworks compete for resources
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: Option<u64>,
    /// Number of real agents; they divide this machine among them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: Option<u32>,
    /// Keep the state in this directory
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Show Kubernetes pods sharing the nodes with batch jobs instead; needs root, containerd and
    /// the Kubernetes binaries
    #[arg(long, conflicts_with_all = ["seconds", "state_dir"])]
    pub kubernetes: bool,
}

/// `master …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Master {
    /// Initialize a master's state directory, for a new cluster or to join an existing one
    Init(MasterInit),
    /// Run a master in the foreground
    Start(Flags<config::master::Master>),
}

/// `master init`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "To bootstrap several masters, run this on each host with the same --masters and \
                  its own --node. The first prints the cluster ID; pass it to the others with \
                  --cluster."
)]
pub struct MasterInit {
    /// Directory for the log and snapshots; defaults to that of `master start`
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Addresses of all initial masters, in the order of their numbers
    #[arg(
        long = "masters",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = values::host_port,
        conflicts_with = "join"
    )]
    pub founders: Vec<String>,
    /// This master's number, counted from 1
    #[arg(long, value_name = "N", value_parser = values::master, conflicts_with = "join")]
    pub node: Option<u64>,
    /// The cluster ID, as printed by the first `master init` or by `admin member add`
    #[arg(long, value_name = "ID", conflicts_with = "join", value_parser = values::cluster)]
    pub cluster: Option<uuid::Uuid>,
    /// Join the existing cluster that this master belongs to
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port, requires = "advertise")]
    pub join: Option<String>,
    /// Address at which the other masters reach this one
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port)]
    pub advertise: Option<String>,
    /// Join as a non-voting learner
    #[arg(long, requires = "join")]
    pub learner: bool,
    /// The master that this one replaces
    #[arg(long, value_name = "MASTER", value_parser = values::master, requires = "join")]
    pub replaces: Option<u64>,
}

/// `agent …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Agent {
    /// Run an agent in the foreground; its tasks keep running when it stops
    Start(Flags<config::agent::Agent>),
    /// Check that this host can run an agent
    Check(Flags<config::agent::Agent>),
    /// Show an agent's own record of its grants and runs
    Show(AgentShow),
}

/// `agent show`.
#[derive(Clone, Debug, Args)]
pub struct AgentShow {
    /// Node name; by default the agent at --address is queried
    #[arg(
        value_name = "NODE",
        conflicts_with = "address",
        add = crate::client::completions::nodes()
    )]
    pub node: Option<String>,
    /// Address of the agent's node API
    #[arg(
        long,
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:7444",
        value_parser = values::host_port
    )]
    pub address: String,
}

/// `service …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Service {
    /// Keep N copies of a command running; they keep running when the framework stops
    Start(Flags<config::service::Service>),
}

/// `kube …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Kube {
    /// Run the Kubernetes framework in the foreground; its pods keep running when it stops
    Start(Flags<config::kube::Kube>),
    /// Print the Kubernetes objects or scheduler configuration that the framework needs
    Manifests(KubeManifests),
    /// Check that a Kubernetes cluster is set up for the framework
    Check(Flags<config::kube::Kube>),
}

/// `kube manifests`.
#[derive(Clone, Debug, Args)]
pub struct KubeManifests {
    /// What to print
    #[arg(value_enum, value_name = "WHICH", default_value_t = Manifests::Objects)]
    pub which: Manifests,
    /// URL at which kube-scheduler reaches the framework
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7446")]
    pub extender: String,
    /// Path of the scheduler's kubeconfig on the scheduler's host
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/kubernetes/scheduler.conf"
    )]
    pub scheduler_kubeconfig: String,
}

/// What `kube manifests` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Manifests {
    /// The framework's account and permissions, for `kubectl apply`
    Objects,
    /// The file for kube-scheduler's --config flag
    Scheduler,
}
