//! An oracle for the quota rules of the manual, on random role trees.
//!
//! It watches the real master from outside: which tasks run where, which wait, and which tickets
//! are open. It uses no target, reason or code of the allocator. Whether a waiting job is owed a
//! start is decided by trying every placement with every set of victims.

mod generate;
mod model;
mod notice;
mod observe;
mod promise;
mod reserve;
mod watch;

use super::SeedResult;
use mete_simulator::random::Rng;
use mete_simulator::scenario::{Cluster, Stuck};
use model::World;
use watch::Watch;

/// Generates the tree and workload of a seed, and checks it until preemption has stopped.
#[must_use]
pub(crate) fn run_tree_seed(seed: u64, with_trace: bool) -> SeedResult {
    let world = generate::world(&mut Rng::new(seed).fork("oracle"));
    let mut watch = Watch::new(&world, with_trace);
    if let Err(stuck) = play(&world, &mut watch) {
        watch.violated("stuck", stuck.to_string());
    }
    watch.finish()
}

fn play(world: &World, watch: &mut Watch<'_>) -> Result<(), Stuck> {
    let mut cluster = Cluster::new()?;
    cluster.perform(&world.setup())?;
    for (at, event) in &world.events {
        cluster.advance_to(*at, &mut |cluster| watch.check(cluster))?;
        watch.check(&mut cluster);
        watch.record(*at, event);
        cluster.perform(&[world.action(event)])?;
        watch.check(&mut cluster);
    }
    while let Some(until) = watch.settles_at().filter(|until| *until > cluster.now()) {
        cluster.advance_to(until, &mut |cluster| watch.check(cluster))?;
        watch.check(&mut cluster);
    }
    Ok(())
}
