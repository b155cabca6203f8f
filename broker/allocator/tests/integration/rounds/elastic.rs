//! Property P10 under quota and competition: the size of an elastic gang's first bundle.

use mete_allocator::Change;
use mete_allocator::reference::framework_id;
use mete_model::quota::RoleQuota;

use crate::rounds::world::{World, claim};
use crate::support::{gang_of, limited, owning};

/// The tasks that one round gives to a gang of 2 to `count` in role `a`.
fn first_bundle(world: &mut World, count: u32) -> u32 {
    let mut gang = claim("a", 1, count);
    gang.terms = gang_of(2);
    world.declare(0, "gang", gang);
    let placements = world.round().placements.into_iter();
    placements
        .filter(|it| it.framework == framework_id(0))
        .map(|it| it.slots)
        .sum()
}

#[test]
fn grows_up_to_limit() {
    for (quota, tasks) in [(RoleQuota::default(), 16), (owning(3), 16), (limited(7), 7)] {
        let mut world = World::new(&[4; 4], &[("a", quota)]);
        assert_eq!(first_bundle(&mut world, 20), tasks);
    }
}

#[test]
fn leaves_other_roles_their_share() {
    for (other, wanted, tasks) in [
        (RoleQuota::default(), 99, 8),
        (RoleQuota::default(), 3, 13),
        (owning(12), 12, 4),
    ] {
        let mut world = World::new(&[4; 4], &[("a", RoleQuota::default()), ("b", other)]);
        world.declare(1, "other", claim("b", 1, wanted));
        assert_eq!(first_bundle(&mut world, 20), tasks);
    }
}

#[test]
fn takes_share_that_others_cannot_use() {
    for quota in [RoleQuota::default(), owning(3)] {
        let mut world = World::new(&[4; 4], &[("a", quota), ("b", RoleQuota::default())]);
        world.runs(0, (1, "b"), 1, None);
        let mut blocked = claim("b", 4, 4);
        blocked.terms = gang_of(4);
        world.declare(1, "blocked", blocked);
        assert_eq!(first_bundle(&mut world, 20), 15);
    }
}

#[test]
fn fits_one_accept() {
    let mut world = World::new(&[50_000], &[("a", RoleQuota::default())]);
    assert_eq!(first_bundle(&mut world, 20_000), 10_000);
}

#[test]
fn expired_offers_restore_cap() {
    let mut world = World::new(&[32], &[("a", RoleQuota::default())]);
    let mut framework = world.view.framework(framework_id(0)).unwrap().clone();
    framework.cap_halvings = 1;
    world
        .view
        .patch(Change::Framework(framework_id(0), Some(framework)));
    assert_eq!(first_bundle(&mut world, 20), 4);
}
