//! Randomized testing of quota and preemption. Each seed generates a cluster with guarantees,
//! borrowers, large tasks, gangs and node losses, and a checker verifies the guarantees throughout.
//!
//! It uses the scenario cluster, with one real master and no network delay, so any lateness comes
//! from the scheduling rules. Tickets under faults are covered by [`run`](crate::run).

mod checker;
mod cycles;
mod oracle;
mod plan;

use crate::Violation;
use crate::random::Rng;
use crate::scenario::{Cluster, ScenarioAction, Stuck};
use checker::Checker;
pub use oracle::try_tree;
use plan::Plan;

/// A deliberate defect that the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Machines ignore kills, so preemption never frees anything.
    KillsUnheard,
    /// The master is not told the roles' guarantees.
    GuaranteesForgotten,
    /// The master is given a grace period of zero.
    GracesForgotten,
}

/// The result of one seed.
#[derive(Clone, Debug, Default)]
pub struct Tried {
    /// Empty if the seed passed.
    pub violations: Vec<Violation>,
    /// The trace, if it was requested.
    pub story: Vec<String>,
    /// Tickets that were opened.
    pub tickets: usize,
    /// Tasks that were preempted.
    pub reclaimed: usize,
}

/// Runs one seed's scenario, followed by a few minutes without changes.
#[must_use]
pub fn try_quota(seed: u64, broken: Option<Broken>, with_story: bool) -> Tried {
    let plan = Plan::new(&mut Rng::new(seed).fork("quota"));
    let mut watch = Checker::new(&plan, with_story);
    if let Err(stuck) = play(&plan, broken, &mut watch) {
        watch.violated("stuck", stuck.to_string());
    }
    watch.tried()
}

fn play(plan: &Plan, broken: Option<Broken>, watch: &mut Checker<'_>) -> Result<(), Stuck> {
    let mut cluster = Cluster::found()?;
    cluster.is_deaf = broken == Some(Broken::KillsUnheard);
    for moment in plan.moments(broken) {
        cluster.pass_until(moment.at, &mut |cluster| watch.look(cluster))?;
        // What comes of one thing is seen before the next one happens; claims may come together.
        let is_claim = |deed: &ScenarioAction| matches!(deed, ScenarioAction::Claim(_));
        for deeds in moment.deeds.chunk_by(|a, b| is_claim(a) && is_claim(b)) {
            watch.happens(deeds, cluster.now());
            cluster.carry_out(deeds)?;
            watch.look(&mut cluster);
        }
    }
    cluster.pass_until(plan.until, &mut |cluster| watch.look(cluster))?;
    watch.last_look(&mut cluster);
    Ok(())
}
