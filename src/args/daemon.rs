//! Arguments of `dev`, `demo`, `master`, `agent`, `service` and `kube`. Daemons with a settings
//! file get their flags from its table in [`crate::settings`].

use std::path::PathBuf;

use clap::ValueHint::DirPath;
use clap::{Args, Subcommand};

use super::fake_size::FakeSize;
use super::values;
use crate::settings::{self, flags::Flags};

/// `dev`.
#[derive(Clone, Debug, Args)]
pub struct Dev {
    /// Agents that run real processes; the machine is divided among them
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(0..=64)
    )]
    pub nodes: u32,
    /// Agents that only pretend, for trying large clusters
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
    /// Keep all state here; without it everything is gone when this stops
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Where the master listens; port 0 takes any free one
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7443")]
    pub listen: String,
    /// Permit addresses that are not loopback, although nothing is encrypted yet
    #[arg(long)]
    pub insecure: bool,
    /// Print nothing for people and leave the contexts alone
    #[arg(long)]
    pub headless: bool,
    /// Print one line of JSON on stdout once the cluster is ready: its masters, and the protocols
    /// that it speaks, for a client to compare with its own
    #[arg(long)]
    pub ready_json: bool,
    /// A role that the batch framework serves; may be repeated, the first is the default
    #[arg(long = "role", value_name = "NAME")]
    pub roles: Vec<String>,
}

/// `demo`.
#[derive(Clone, Debug, Args)]
pub struct Demo {
    /// How long the frameworks share and compete
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: Option<u64>,
    /// Agents that run real processes; the machine is divided among them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: Option<u32>,
    /// Keep all state here
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Another story: pods of a real Kubernetes share the agents with batch jobs. Needs root,
    /// containerd, and the programs of Kubernetes
    #[arg(long, conflicts_with_all = ["seconds", "state_dir"])]
    pub kubernetes: bool,
}

/// `master …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Master {
    /// Found a cluster in an empty directory, or join one
    Init(MasterInit),
    /// Run a master until it is told to stop
    Start(Flags<settings::master::Master>),
}

/// `master init`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
One master:
  mete master init --state-dir DIR
Three masters, each on its machine; the first prints the cluster's ID:
  mete master init --state-dir DIR --masters A,B,C --node 1
  mete master init --state-dir DIR --masters A,B,C --node 2 --cluster ID
  mete master init --state-dir DIR --masters A,B,C --node 3 --cluster ID
One more master for a running cluster:
  mete master init --state-dir DIR --join A --advertise D")]
pub struct MasterInit {
    /// Where its log and snapshots shall live; without it where `master start` looks for them
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Where all founders will listen, in the order of their numbers
    #[arg(
        long = "masters",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = values::host_port,
        conflicts_with = "join"
    )]
    pub founders: Vec<String>,
    /// The number of this master
    #[arg(long, value_name = "N", value_parser = values::master, conflicts_with = "join")]
    pub node: Option<u64>,
    /// The id of the cluster, as the first founder or `admin member add` has printed it
    #[arg(long, value_name = "ID", conflicts_with = "join", value_parser = values::cluster)]
    pub cluster: Option<uuid::Uuid>,
    /// A master of the cluster to join; it is asked to take this one in
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port, requires = "advertise")]
    pub join: Option<String>,
    /// Where this master will be dialled by the others
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_port)]
    pub advertise: Option<String>,
    /// Join without a vote
    #[arg(long, requires = "join")]
    pub learner: bool,
    /// The master whose place this one takes
    #[arg(long, value_name = "MASTER", value_parser = values::master, requires = "join")]
    pub replaces: Option<u64>,
}

/// `agent …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Agent {
    /// Run an agent until it is told to stop; its tasks go on
    Start(Flags<settings::agent::Agent>),
    /// Try everything an agent needs on this host
    Check(Flags<settings::agent::Agent>),
    /// What an agent holds: grants and runs
    Show(AgentShow),
}

/// `agent show`.
#[derive(Clone, Debug, Args)]
pub struct AgentShow {
    /// The node; without it the agent at --address
    #[arg(
        value_name = "NODE",
        conflicts_with = "address",
        add = crate::cli::support::names::nodes()
    )]
    pub node: Option<String>,
    /// The node API of the agent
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
    /// Keep N tasks of a command running until this is told to stop; the tasks go on
    Start(Flags<settings::service::Service>),
}

/// `kube …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Kube {
    /// Run the Kubernetes framework until it is told to stop; its pods go on
    Start(Flags<settings::kube::Kube>),
    /// Print what a cluster is told before the framework can work there
    Manifests(KubeManifests),
    /// Look whether the framework can work in a cluster
    Check(Flags<settings::kube::Kube>),
}

/// `kube manifests`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The framework's account:
  mete kube manifests | kubectl apply -f -
The configuration of the scheduler, for its flag --config:
  mete kube manifests scheduler > scheduler.yaml")]
pub struct KubeManifests {
    /// The account and its rights, or the scheduler's configuration
    #[arg(value_enum, value_name = "WHICH", default_value_t = Manifests::Objects)]
    pub which: Manifests,
    /// Where the scheduler reaches the framework
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7446")]
    pub extender: String,
    /// The scheduler's own credentials, where it runs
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
    /// Objects for `kubectl apply`
    Objects,
    /// The configuration of the kube-scheduler
    Scheduler,
}
