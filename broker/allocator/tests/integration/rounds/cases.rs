//! Failures in the order of service that users of other schedulers have reported, by case number.

use std::collections::BTreeMap;

use mete_model::Code;
use mete_model::quota::RoleQuota;

use crate::rounds::world::{World, claim};
use crate::support::{gang_of, limited, owning};

/// Case 21. A limit that binds nobody gives the targets a say: a quarter of the cluster is out to
/// somebody at a time, and the rest of what he is due is kept.
#[test]
fn claims_of_a_role_that_has_nothing_go_before_more_for_one_that_has() {
    let mut world = World::new(&[4], &[("a", limited(100)), ("b", RoleQuota::default())]);
    world.runs(0, (0, "a"), 2, None);
    world.wants(0, "a2", claim("a", 1, 1));
    world.wants(1, "b0", claim("b", 1, 1));
    world.wants(1, "b1", claim("b", 1, 1));
    let started: Vec<String> = world.settle().into_keys().collect();
    assert_eq!(started, ["b0", "b1"]);
}

/// Case 93.
#[test]
fn a_gang_that_is_too_large_for_the_cluster_blocks_nobody() {
    let mut world = World::new(&[10], &[("a", RoleQuota::default())]);
    let mut gang = claim("a", 4, 3);
    gang.priority = 1;
    gang.terms = gang_of(3);
    world.wants(0, "gang", gang);
    world.wants(0, "next", claim("a", 3, 1));
    assert_eq!(world.settle(), BTreeMap::from([("next".to_owned(), 1)]));
    let told = world.look().waiting;
    assert_eq!(told.len(), 1);
    assert_eq!(told[0].reason, Code::Infeasible);
}

/// Case 105.
#[test]
fn what_a_gang_wants_beyond_its_minimum_starts_when_there_is_room() {
    let mut world = World::new(&[3], &[("a", RoleQuota::default())]);
    let mut gang = claim("a", 1, 5);
    gang.terms = gang_of(3);
    world.wants(0, "gang", gang);
    assert_eq!(world.settle().get("gang"), Some(&3));
    world.adds(2);
    assert_eq!(world.settle().get("gang"), Some(&2));
}

/// Case 115.
#[test]
fn an_owner_whose_next_claim_is_too_large_stops_no_borrower() {
    let owner = owning(200);
    let mut world = World::new(&[200], &[("owner", owner), ("other", RoleQuota::default())]);
    world.runs(0, (0, "owner"), 100, None);
    world.wants(0, "head", claim("owner", 200, 1));
    world.wants(1, "borrowed", claim("other", 100, 1));
    let started = world.settle();
    assert_eq!(started, BTreeMap::from([("borrowed".to_owned(), 1)]));
}

#[test]
fn a_claim_that_has_waited_goes_before_a_more_urgent_one_that_comes_much_later() {
    for (minutes, first) in [(9, "urgent"), (11, "old")] {
        let mut world = World::new(&[1], &[("a", RoleQuota::default())]);
        world.wants(0, "old", claim("a", 1, 1));
        let mut urgent = claim("a", 1, 1);
        urgent.priority = 1;
        urgent.submitted += minutes * 60 * 1000;
        world.wants(0, "urgent", urgent);
        let started: Vec<String> = world.settle().into_keys().collect();
        assert_eq!(started, [first], "{minutes}");
    }
}
