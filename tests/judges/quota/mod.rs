//! Randomized testing of quota and preemption. Each seed generates a cluster with guarantees,
//! borrowers, large tasks, gangs and node losses, and a checker verifies the guarantees throughout.
//!
//! It uses the scenario cluster, with one real master and no network delay, so any lateness comes
//! from the scheduling rules. Tickets under faults are covered by [`mete_simulator::run`].

mod checker;
mod cycles;
mod oracle;
mod plan;

use checker::Checker;
use mete_simulator::Violation;
use mete_simulator::random::Rng;
use mete_simulator::scenario::{Cluster, ScenarioAction, Stuck};
pub(crate) use oracle::{Fault, is_reported, run_tree_seed};
use plan::Plan;

/// A deliberate defect that the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    /// Machines ignore kills, so preemption never frees anything.
    KillsIgnored,
    /// The master is configured without the roles' guarantees.
    GuaranteesForgotten,
    /// The master is given a grace period of zero.
    GracesForgotten,
}

/// The result of one seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeedResult {
    /// Empty if the seed passed.
    pub(crate) violations: Vec<Violation>,
    /// The trace, if it was requested.
    pub(crate) trace: Vec<String>,
    /// Tickets that were opened.
    pub(crate) tickets: usize,
    /// Tasks that were preempted.
    pub(crate) reclaimed: usize,
}

/// Runs one seed's scenario, followed by a few minutes without changes.
#[must_use]
pub(crate) fn run_quota_seed(seed: u64, broken: Option<Broken>, with_trace: bool) -> SeedResult {
    let plan = Plan::new(&mut Rng::new(seed).fork("quota"));
    let mut checker = Checker::new(&plan, with_trace);
    if let Err(stuck) = play(&plan, broken, &mut checker) {
        checker.violated("stuck", stuck.to_string());
    }
    checker.finish()
}

fn play(plan: &Plan, broken: Option<Broken>, checker: &mut Checker<'_>) -> Result<(), Stuck> {
    let mut cluster = Cluster::new()?;
    cluster.ignores_kills = broken == Some(Broken::KillsIgnored);
    for moment in plan.moments(broken) {
        cluster.advance_to(moment.at, &mut |cluster| checker.check(cluster))?;
        // Check after each action, except that consecutive claims are declared together.
        let is_claim = |action: &ScenarioAction| matches!(action, ScenarioAction::Claim(_));
        for actions in moment.actions.chunk_by(|a, b| is_claim(a) && is_claim(b)) {
            checker.record(actions, cluster.now());
            cluster.perform(actions)?;
            checker.check(&mut cluster);
        }
    }
    cluster.advance_to(plan.until, &mut |cluster| checker.check(cluster))?;
    checker.final_check(&mut cluster);
    Ok(())
}
