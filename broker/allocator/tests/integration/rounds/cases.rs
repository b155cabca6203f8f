//! Failures in the order of service that users of other schedulers have reported.

use std::collections::BTreeMap;

use mete_model::Code;
use mete_model::quota::RoleQuota;

use crate::rounds::world::{World, claim};
use crate::support::{gang_of, limited, owning};

/// A non-binding limit enables targets. A framework is offered a quarter of the cluster at a time,
/// and the rest of its entitlement is withheld.
#[test]
fn role_without_usage_goes_first() {
    let mut world = World::new(&[4], &[("a", limited(100)), ("b", RoleQuota::default())]);
    world.runs(0, (0, "a"), 2, None);
    world.declare(0, "a2", claim("a", 1, 1));
    world.declare(1, "b0", claim("b", 1, 1));
    world.declare(1, "b1", claim("b", 1, 1));
    let started: Vec<String> = world.settle().into_keys().collect();
    assert_eq!(started, ["b0", "b1"]);
}

#[test]
fn oversized_gang_does_not_block() {
    let mut world = World::new(&[10], &[("a", RoleQuota::default())]);
    let mut gang = claim("a", 4, 3);
    gang.priority = 1;
    gang.terms = gang_of(3);
    world.declare(0, "gang", gang);
    world.declare(0, "next", claim("a", 3, 1));
    assert_eq!(world.settle(), BTreeMap::from([("next".to_owned(), 1)]));
    let waiting = world.round().waiting;
    assert_eq!(waiting.len(), 1);
    assert_eq!(waiting[0].reason, Code::Infeasible);
}

#[test]
fn gang_grows_when_capacity_frees() {
    let mut world = World::new(&[3], &[("a", RoleQuota::default())]);
    let mut gang = claim("a", 1, 5);
    gang.terms = gang_of(3);
    world.declare(0, "gang", gang);
    assert_eq!(world.settle().get("gang"), Some(&3));
    world.add_agent(2);
    assert_eq!(world.settle().get("gang"), Some(&2));
}

#[test]
fn oversized_owner_claim_allows_borrowing() {
    let owner = owning(200);
    let mut world = World::new(&[200], &[("owner", owner), ("other", RoleQuota::default())]);
    world.runs(0, (0, "owner"), 100, None);
    world.declare(0, "head", claim("owner", 200, 1));
    world.declare(1, "borrowed", claim("other", 100, 1));
    let started = world.settle();
    assert_eq!(started, BTreeMap::from([("borrowed".to_owned(), 1)]));
}

#[test]
fn age_overtakes_priority() {
    for (minutes, first) in [(9, "urgent"), (11, "old")] {
        let mut world = World::new(&[1], &[("a", RoleQuota::default())]);
        world.declare(0, "old", claim("a", 1, 1));
        let mut urgent = claim("a", 1, 1);
        urgent.priority = 1;
        urgent.submitted += minutes * 60 * 1000;
        world.declare(0, "urgent", urgent);
        let started: Vec<String> = world.settle().into_keys().collect();
        assert_eq!(started, [first], "{minutes}");
    }
}
