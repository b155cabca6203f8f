//! `mete bench reclaim`: times the scheduler for a gang that reclaims its guarantee, and
//! compares it with a naive planner.

mod cluster;

use std::time::Instant;

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::Code;

use super::percentile;
use cluster::Cluster;

/// Gang members that the naive planner places; its total time is extrapolated from these.
const SAMPLE: u32 = 64;

/// A plan's time is a difference, which noise can make zero. The ratio must stay finite.
const SHORTEST_PLAN_MS: f64 = 0.001;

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

/// Runs the benchmark.
///
/// # Errors
/// An argument is zero, or the gang does not fit the cluster.
pub fn run(size: &Reclaim) -> Outcome<Figures> {
    if size.agents == 0 || size.gang == 0 || size.rounds == 0 {
        return Err(super::usage(
            "--agents, --gang and --rounds must be at least 1",
        ));
    }
    let cluster = Cluster::new(size.agents, size.gang);
    let sampled = size.gang.min(SAMPLE);
    let (mut setup, mut planning, mut naive) = (Vec::new(), Vec::new(), Vec::new());
    let mut victims = 0;
    for _ in 0..size.rounds {
        // A round in which the gang may not preempt has only the work that any plan has.
        let began = Instant::now();
        std::hint::black_box(cluster.plan(false));
        let once = began.elapsed();
        setup.push(once.as_secs_f64() * 1000.0);

        let began = Instant::now();
        victims = cluster.plan(true);
        planning.push(began.elapsed().saturating_sub(once).as_secs_f64() * 1000.0);
        if victims == 0 {
            let message = "the gang does not fit; increase --agents";
            return Err(CliError::new(Code::Usage, message));
        }

        let began = Instant::now();
        std::hint::black_box(cluster.naive(sampled));
        let times = f64::from(size.gang) / f64::from(sampled);
        naive.push(began.elapsed().as_secs_f64() * 1000.0 * times);
    }
    let mut figures = Figures::default();
    figures.put("agents", size.agents);
    figures.put("gang", size.gang);
    let (plan_ms, naive_ms) = (percentile(&mut planning, 50), percentile(&mut naive, 50));
    figures.put("plan_ms", decimal(plan_ms));
    figures.put("naive_ms", decimal(naive_ms));
    figures.put("naive_sample_tasks", sampled);
    figures.put(
        "naive_over_plan",
        decimal(naive_ms / plan_ms.max(SHORTEST_PLAN_MS)),
    );
    figures.put("once_a_round_ms", decimal(percentile(&mut setup, 50)));
    figures.put("units", cluster.tasks());
    figures.put("victims", victims);
    Ok(figures)
}
