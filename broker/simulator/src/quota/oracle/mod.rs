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
mod watch;

use super::Tried;
use crate::random::Rng;
use crate::scenario::{Cluster, Stuck};
use model::World;
use watch::Watch;

/// Generates the tree and workload of a seed, and checks it until preemption has stopped.
#[must_use]
pub fn try_tree(seed: u64, with_story: bool) -> Tried {
    let world = generate::world(&mut Rng::new(seed).fork("oracle"));
    let mut watch = Watch::new(&world, with_story);
    if let Err(stuck) = play(&world, &mut watch) {
        watch.violated("stuck", stuck.to_string());
    }
    watch.finish()
}

fn play(world: &World, watch: &mut Watch<'_>) -> Result<(), Stuck> {
    let mut cluster = Cluster::found()?;
    cluster.carry_out(&world.setup())?;
    for (at, event) in &world.events {
        cluster.pass_until(*at, &mut |cluster| watch.look(cluster))?;
        watch.look(&mut cluster);
        watch.happens(*at, event);
        cluster.carry_out(&[world.deed(event)])?;
        watch.look(&mut cluster);
    }
    while let Some(until) = watch.settles_at().filter(|until| *until > cluster.now()) {
        cluster.pass_until(until, &mut |cluster| watch.look(cluster))?;
        watch.look(&mut cluster);
    }
    Ok(())
}
