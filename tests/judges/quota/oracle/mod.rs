//! An oracle for the quota rules of the manual, on random role trees.
//!
//! It watches the real master from outside: which tasks run where, which wait, and which tickets
//! are open. It uses no target, reason or code of the allocator. Whether a waiting job is owed a
//! start is decided by trying every placement with every set of victims.

mod faults;
mod generate;
mod model;
mod notice;
mod observe;
mod promise;
mod reserve;
mod watch;

use super::SeedResult;
pub(crate) use faults::Fault;
use mete_model::Span;
use mete_simulator::random::Rng;
use mete_simulator::scenario::{Cluster, Stuck};
use model::World;
use watch::Watch;

/// Generates the tree and workload of a seed, and checks it until preemption has stopped. With `may_fail`,
/// a quarter of the trees lose a node for a while.
#[must_use]
pub(crate) fn run_tree_seed(seed: u64, may_fail: bool, with_trace: bool) -> SeedResult {
    let mut world = generate::world(&mut Rng::new(seed).fork("oracle"));
    let mut failures = Rng::new(seed).fork("failures");
    if may_fail && failures.chance(250) {
        generate::fail_node(&mut world, &mut failures);
    }
    judge(&world, Watch::new(&world, with_trace), None)
}

/// Whether a check reports a fault in the tree of a seed.
#[must_use]
pub(crate) fn is_reported(seed: u64, fault: Fault, check: &'static str) -> bool {
    let world = generate::world(&mut Rng::new(seed).fork("oracle"));
    let mut watch = Watch::new(&world, false);
    watch.only = Some(check);
    !judge(&world, watch, Some(fault)).violations.is_empty()
}

fn judge(world: &World, mut watch: Watch<'_>, fault: Option<Fault>) -> SeedResult {
    if let Err(stuck) = play(world, &mut watch, fault) {
        watch.violated("stuck", stuck.to_string());
    }
    watch.finish()
}

fn play(world: &World, watch: &mut Watch<'_>, fault: Option<Fault>) -> Result<(), Stuck> {
    let mut cluster = Cluster::new()?;
    cluster.perform(&fault.map_or_else(|| world.setup(), |it| it.applied_to(world).setup()))?;
    for (at, event) in &world.events {
        cluster.advance_to(*at, &mut |cluster| watch.check(cluster))?;
        watch.check(&mut cluster);
        watch.record(*at, event);
        cluster.perform(&[world.action(event)])?;
        watch.check(&mut cluster);
    }
    let turns = if fault == Some(Fault::FlappingGuarantees) {
        60
    } else {
        0
    };
    for owner in Vec::from_iter(world.children(None))
        .into_iter()
        .cycle()
        .take(turns)
    {
        cluster.perform(&[world.give_cpus_to(owner)])?;
        let until = Span(cluster.now().0 + 15_000);
        cluster.advance_to(until, &mut |cluster| watch.check(cluster))?;
    }
    while let Some(until) = watch.settles_at().filter(|until| *until > cluster.now()) {
        cluster.advance_to(until, &mut |cluster| watch.check(cluster))?;
        watch.check(&mut cluster);
    }
    Ok(())
}
