//! Random clusters under quota: owners who come and go, borrowers who work on, lumps, gangs, nodes
//! that are lost. One seed is one history; a watcher holds it against what owners were promised.
//!
//! The cluster is that of a scenario: one real master, everybody hears everybody at once. So what
//! is late here is late by the rules, not by a network. What faults do to tickets is looked for in
//! the worlds of [`run`](crate::run).

mod oracle;
mod plan;
mod rest;
mod watch;

use crate::Violation;
use crate::random::Dice;
use crate::scenario::{Cluster, Deed, Stuck};
pub use oracle::try_tree;
use plan::Plan;
use watch::Watch;

/// One way in which the rules are broken on purpose: each must be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// Machines never stop a task: nothing comes back.
    KillsUnheard,
    /// The master does not know what the roles own.
    GuaranteesForgotten,
    /// The master gives borrowers no time.
    GracesForgotten,
}

/// How one seed went.
#[derive(Clone, Debug, Default)]
pub struct Tried {
    /// What must not have been; empty when all is well.
    pub violations: Vec<Violation>,
    /// What happened, line by line, if it was asked for.
    pub story: Vec<String>,
    /// Tickets that were opened.
    pub tickets: usize,
    /// Tasks that were taken back.
    pub reclaimed: usize,
}

/// Plays one seed's cluster from its beginning until it has been left alone for some minutes.
#[must_use]
pub fn try_quota(seed: u64, broken: Option<Broken>, with_story: bool) -> Tried {
    let plan = Plan::new(&mut Dice::new(seed).fork("quota"));
    let mut watch = Watch::new(&plan, with_story);
    if let Err(stuck) = play(&plan, broken, &mut watch) {
        watch.violated("stuck", stuck.to_string());
    }
    watch.tried()
}

fn play(plan: &Plan, broken: Option<Broken>, watch: &mut Watch<'_>) -> Result<(), Stuck> {
    let mut cluster = Cluster::found()?;
    cluster.is_deaf = broken == Some(Broken::KillsUnheard);
    for moment in plan.moments(broken) {
        cluster.pass_until(moment.at, &mut |cluster| watch.look(cluster))?;
        // What comes of one thing is seen before the next one happens; claims may come together.
        let is_claim = |deed: &Deed| matches!(deed, Deed::Claim(_));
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
