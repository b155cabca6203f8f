//! `mete bench allocator`: times a full and an incremental allocation round, and compares them with
//! a naive allocator.

use std::time::Instant;

use clap::Args;
use mete_allocator::{Dirty, Limits, Round, View, allocate, reference, targets};
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};

use super::{percentile, resident_mib};

/// Tasks that the naive allocator places; its total time is extrapolated from these.
const SAMPLE: usize = 20;

/// `bench allocator`.
#[derive(Clone, Copy, Debug, Args)]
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
    /// Seed for generating the cluster.
    #[arg(skip = 1_u64)]
    pub seed: u64,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is zero.
pub fn run(size: Allocator) -> Outcome<Figures> {
    if size.agents == 0 || size.roles == 0 || size.frameworks == 0 || size.rounds == 0 {
        return Err(super::usage(
            "--agents, --roles, --frameworks and --rounds must be at least 1",
        ));
    }
    let all = Dirty {
        all: true,
        ..Dirty::default()
    };
    let mut view = cluster(size);
    let (full, round) = median_round(size.rounds, || timed(&view, &all));
    let tasks: u64 = round
        .placements
        .iter()
        .map(|placed| u64::from(placed.slots))
        .sum();

    let limits = Limits {
        placements: SAMPLE,
        ..Limits::NONE
    };
    let began = Instant::now();
    let sampled = reference::naive(&view, limits).placements.len().max(1);
    let sample_ms = began.elapsed().as_secs_f64() * 1000.0;
    let naive = sample_ms / count(sampled) * count(usize::try_from(tasks).unwrap_or(usize::MAX));

    // Fill the cluster first: on a busy cluster, most rounds follow a single change.
    reference::book(&mut view, &round);
    reference::accept_all(&mut view);
    let settled = allocate(&view, &all, Limits::NONE);
    reference::book(&mut view, &settled);
    let mut seed = size.seed;
    let mut placed = 0;
    let (incremental, _) = median_round(size.rounds.saturating_mul(20), || {
        seed = seed.wrapping_add(1);
        // Like the leader, patch the change into the view and then run a round.
        let began = Instant::now();
        let dirty = reference::one_change(&mut view, seed);
        let patch = began.elapsed().as_secs_f64() * 1000.0;
        let (time, round) = timed(&view, &dirty);
        placed += round.placements.len();
        reference::book(&mut view, &round);
        (patch + time, round)
    });

    let mut figures = Figures::default();
    figures.put("agents", size.agents);
    figures.put("roles", size.roles);
    figures.put("frameworks", size.frameworks);
    figures.put("full_ms", decimal(full));
    figures.put(
        "incremental_ms",
        (incremental * 10_000.0).round() / 10_000.0,
    );
    figures.put("targets_ms", decimal(targets_ms(size)));
    figures.put("naive_ms", decimal(naive));
    figures.put("naive_sample_tasks", sampled);
    figures.put(
        "naive_over_full",
        decimal(naive / full.max(f64::MIN_POSITIVE)),
    );
    figures.put("tasks_placed", tasks);
    figures.put("placements", round.placements.len());
    figures.put("placed_after_changes", placed);
    figures.put("rss_mib", resident_mib());
    Ok(figures)
}

fn cluster(size: Allocator) -> View {
    let roles = (size.roles, size.depth);
    let mut view = reference::scenario_in_tree(size.agents, roles, size.frameworks, size.seed);
    if size.quota {
        reference::promise(&mut view);
    }
    view
}

/// The median time to compute the targets of all roles, with ten resource kinds.
fn targets_ms(size: Allocator) -> f64 {
    let view = reference::contested_kinds(size.roles, size.seed);
    let once = |_| {
        let began = Instant::now();
        std::hint::black_box(targets(&view));
        began.elapsed().as_secs_f64() * 1000.0
    };
    let mut times: Vec<f64> = (0..size.rounds).map(once).collect();
    percentile(&mut times, 50)
}

fn timed(view: &View, dirty: &Dirty) -> (f64, Round) {
    let began = Instant::now();
    let round = allocate(view, dirty, Limits::NONE);
    (began.elapsed().as_secs_f64() * 1000.0, round)
}

fn median_round(times: u32, mut once: impl FnMut() -> (f64, Round)) -> (f64, Round) {
    let mut all = Vec::new();
    let mut last = Round::default();
    for _ in 0..times {
        let (time, round) = once();
        all.push(time);
        last = round;
    }
    (percentile(&mut all, 50), last)
}

#[expect(clippy::cast_precision_loss, reason = "a count of tasks, for a figure")]
fn count(number: usize) -> f64 {
    number as f64
}
