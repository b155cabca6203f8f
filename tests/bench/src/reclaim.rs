//! `mete bench reclaim`: times the preemption planner for a gang that reclaims its guarantee, and
//! compares it with a naive planner.

use std::time::Instant;

use clap::Args;
use mete_allocator::reclaim::{Claimant, Plan, Planner, Problem, Rules, reference};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::Code;

use super::percentile;

/// Gang members that the naive planner places; its total time is extrapolated from these.
const SAMPLE: u32 = 64;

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
    let (cluster, claim) = reference::scenario(size.agents, size.gang, 1);
    let sampled = size.gang.min(SAMPLE);
    let part = Claimant {
        count: sampled,
        min: sampled,
        ..claim.clone()
    };
    let (mut setup, mut planning, mut naive) = (Vec::new(), Vec::new(), Vec::new());
    let mut plan = Plan::default();
    for _ in 0..size.rounds {
        let copy = cluster.clone();
        let began = Instant::now();
        let planner = Planner::new(copy);
        setup.push(began.elapsed().as_secs_f64() * 1000.0);

        let began = Instant::now();
        let found = planner.and_then(|planner| planner.plan(&claim, Rules::Guarantee));
        planning.push(began.elapsed().as_secs_f64() * 1000.0);
        plan = found.map_err(|why| {
            let message = format!("the gang does not fit: {why:?}; increase --agents");
            CliError::new(Code::Usage, message)
        })?;

        let problem = Problem {
            cluster: &cluster,
            claim: &part,
        };
        let began = Instant::now();
        std::hint::black_box(reference::naive(problem));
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
        decimal(naive_ms / plan_ms.max(f64::MIN_POSITIVE)),
    );
    figures.put("once_a_round_ms", decimal(percentile(&mut setup, 50)));
    figures.put("units", cluster.units.len());
    figures.put("victims", plan.victims.len());
    Ok(figures)
}
