//! `mete bench queue`: the cost of a long queue, compared with a short one or with Slurm.
//!
//! One job fills each node, and all others wait. Both sides of a comparison are alive together.

mod growth;
mod jobs;
mod slurm;
mod versus;

use std::time::Instant;

use clap::{Args, value_parser};
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use mete_model::task::FakeTask;
use mete_model::{Bytes, Inventory, MilliCpu};
use mete_proto::batch::v1::JobState;

use self::jobs::{Job, Workload};
use super::policy::{count, submit_all, until};
use super::site::{MAX_JOBS, Site};
use super::{float, note};

const NODE_CPUS: u32 = 16;
const NODE_MEMORY_MIB: u64 = 64 << 10;

/// Leaves room for the jobs that fill the nodes and those that are timed.
const MAX_WAITING: i64 = MAX_JOBS as i64 - 100_000;

/// `bench queue`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Queue {
    /// Number of waiting jobs; with --slurm the default is 25000
    #[arg(
        long, value_name = "N", default_value_t = 250_000, default_value_if("slurm", "true", "25000"),
        value_parser = value_parser!(u32).range(10..=MAX_WAITING)
    )]
    pub jobs: u32,
    /// Number of waiting jobs in the baseline
    #[arg(long, value_name = "N", default_value_t = 2_500, value_parser = value_parser!(u32).range(10..=MAX_WAITING))]
    pub baseline_jobs: u32,
    /// Compare with the same queue in Slurm instead; needs root, Slurm and MUNGE
    #[arg(long, conflicts_with_all = ["baseline_jobs", "rest_seconds"])]
    pub slurm: bool,
    /// Number of full nodes
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = value_parser!(u32).range(1..=1_000))]
    pub nodes: u32,
    /// Number of users
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    pub users: u32,
    /// Number of distinct environments
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=10_000))]
    pub environments: u32,
    /// Size of each environment in kB
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u32).range(..=200))]
    pub environment_kb: u32,
    /// Number of pairs of runs
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u32).range(1..=99))]
    pub pairs: u32,
    /// Number of times that a run repeats a short operation
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000))]
    pub calls: u32,
    /// How long to measure the CPU time at rest
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u32).range(1..))]
    pub rest_seconds: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// A component failed, a command printed the wrong number of jobs, or Slurm is missing.
pub async fn run(size: Queue) -> Outcome<Figures> {
    let workload = Workload::new(size)?;
    let mut figures = Figures::default();
    figures.put("jobs", size.jobs);
    figures.put("nodes", size.nodes);
    figures.put("pairs", size.pairs);
    if size.slurm {
        Box::pin(versus::run(size, &workload, &mut figures)).await?;
    } else {
        Box::pin(growth::run(size, &workload, &mut figures)).await?;
    }
    Ok(figures)
}

fn node(cpus: u32) -> Inventory {
    let cpu = MilliCpu(u64::from(cpus) * 1_000);
    mete_agent::fake::node(cpu, Bytes(NODE_MEMORY_MIB << 20), Vec::new())
}

/// Fills `full` of a new site's nodes.
async fn full_site(
    workload: &Workload,
    (nodes, full): (u32, u32),
    inventory_of: fn(u32) -> Inventory,
) -> Outcome<Site> {
    let site = Site::start(nodes, inventory_of, FakeTask::default()).await?;
    let client = site.masters.client();
    submit_all(&client, (0..full).map(|_| workload.request(Job::FILLER))).await?;
    let all_run = async || Ok(count(&client, &[JobState::Running]).await? == full as usize);
    until("the nodes did not fill", all_run).await?;
    Ok(site)
}

/// Submits the waiting jobs through the API. Returns their ids, and the jobs per second.
async fn fill(site: &Site, workload: &Workload, jobs: u32) -> Outcome<(Vec<String>, f64)> {
    note(&format!("submitting {jobs} jobs"));
    let begun = Instant::now();
    let requests = (0..jobs).map(|it| workload.request(Job::nth(it)));
    let ids = submit_all(&site.masters.client(), requests).await?;
    Ok((ids, float(jobs.into()) / begun.elapsed().as_secs_f64()))
}

/// Adds the figures of a pair that is measured once.
fn put_both(figures: &mut Figures, (name, unit): (&str, &str), [own, baseline]: [f64; 2]) {
    figures.put(&format!("{name}_{unit}"), decimal(own));
    figures.put(&format!("{name}_baseline_{unit}"), decimal(baseline));
}
