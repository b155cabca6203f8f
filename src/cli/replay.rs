//! `mete replay`: runs a job trace on a simulated cluster and prints the report.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use clap::ValueHint::FilePath;
use mete_cli::error::Outcome;
use mete_cli::output::{Style, View, note};
use mete_model::Span;
use mete_replay::cluster::Cluster;
use mete_replay::report::ReplayView;
use mete_replay::trace::{Options, Trace};
use mete_replay::{Pace, engine};

use crate::cli::quota::scenario::roles;
use crate::daemon::fake_size::FakeSize;
use crate::daemon::machine::{self, FakeLabels};
use crate::values;

/// `replay`.
#[derive(Clone, Debug, Args)]
pub struct Replay {
    /// Jobs in the Standard Workload Format, or CSV with the columns submit, runtime and optionally
    /// user, group, role, cpus, memory, gpus, gpu_model, tasks, one_rack, time_limit, priority,
    /// no_requeue, array, partition and qos
    #[arg(value_name = "TRACE", value_hint = FilePath)]
    pub trace: PathBuf,
    /// Number of equal nodes
    #[arg(
        long,
        value_name = "N",
        required_unless_present = "cluster",
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    pub nodes: Option<u32>,
    /// Size of each node, such as cpu=64,mem=512GiB,gpu/a100=8 [default: 16 CPUs and 64GiB]
    #[arg(long, value_name = "KIND=AMOUNT,…")]
    pub node_size: Option<FakeSize>,
    /// Number of nodes in each rack
    #[arg(long, value_name = "N", value_parser = values::some)]
    pub rack_size: Option<u32>,
    /// Take the nodes and roles from this scenario file instead
    #[arg(
        long,
        value_name = "FILE",
        value_hint = FilePath,
        conflicts_with_all = ["nodes", "node_size", "rack_size"]
    )]
    pub cluster: Option<PathBuf>,
    /// Roles file, as `mete quota export` writes it
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    pub roles: Option<PathBuf>,
    /// Policy file, as `mete policy export` writes it
    #[arg(long, value_name = "FILE", value_hint = FilePath)]
    pub policy: Option<PathBuf>,
    /// Stop this long after the first submission [default: when all jobs have ended]
    #[arg(long, value_name = "DURATION", value_parser = values::some_time)]
    pub until: Option<Span>,
    /// How to interpret the trace.
    #[command(flatten)]
    pub options: Options,
}

/// `mete replay`.
///
/// # Errors
/// `FILE` or `USAGE` for a bad file.
pub fn run(flags: &Replay, style: &Style) -> Outcome {
    let mut cluster = cluster(flags)?;
    if let Some(path) = &flags.roles {
        cluster.change_roles(roles(path)?);
    }
    if let Some(path) = &flags.policy {
        cluster.read_policy(path)?;
    }
    let options = Options {
        policy: Arc::clone(cluster.policy()),
        ..flags.options.clone()
    };
    let mut trace = Trace::read(&flags.trace, &options)?;
    if let Some(end) = flags.until {
        trace.truncate(end);
    }
    let schedule = engine::replay_until(&trace.jobs, &cluster, Pace::Skip, flags.until)?;
    let report = ReplayView::new(&flags.trace.to_string_lossy(), &trace, &schedule);
    for warning in &report.warnings {
        note(&format!("warning: {warning}"));
    }
    report.print(style, None, &report.text()?)
}

fn cluster(flags: &Replay) -> Outcome<Cluster> {
    if let Some(path) = &flags.cluster {
        return Cluster::read(path);
    }
    let (count, size) = (
        flags.nodes.unwrap_or(1),
        flags.node_size.clone().unwrap_or_default(),
    );
    machine::check_gpus("--node-size", &size, count)?;
    let labels = FakeLabels::new(Vec::new(), flags.rack_size)?;
    Ok(Cluster::of((1..=count).map(|number| {
        labels.add_to(machine::sized(&size), number)
    })))
}
