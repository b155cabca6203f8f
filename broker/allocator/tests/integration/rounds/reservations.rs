//! Property P11: backfill reservations for claims that have waited long enough.

use std::collections::BTreeMap;

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, ClaimView};
use mete_model::quota::RoleQuota;
use mete_model::{ClaimId, ClaimTerms, Code, Span};
use proptest::prelude::*;

use crate::rounds::world::{World, claim, lasting, patient};
use crate::support::{cases, gang_of, limited, owning};

fn usual() -> RoleQuota {
    RoleQuota::default()
}

/// Ten cores, six of which are free in a minute.
fn busy(roles: &[(&str, RoleQuota)]) -> World {
    let mut world = World::new(&[10], roles);
    world.runs(0, (0, roles[0].0), 6, Some(60));
    world
}

#[test]
fn only_those_pass_who_are_gone_in_time_or_leave_enough() {
    let mut world = busy(&[("a", usual())]);
    world.wants(0, "large", patient(claim("a", 8, 1), 0));
    let later = |mut claim: ClaimView| {
        claim.submitted += 1;
        claim
    };
    world.wants(0, "long", later(lasting(claim("a", 1, 9), 90)));
    let started = world.settle();
    // At the end of the minute ten are free, and eight are needed.
    assert_eq!(started, BTreeMap::from([("long".to_owned(), 2)]));
    assert_eq!(world.room_in(0, "large"), Some(60));
    let told = world.look().waiting;
    let long = told.iter().find(|it| it.claim.as_str() == "long").unwrap();
    assert_eq!(long.reason, Code::Order);
    let first = long.behind.as_ref().unwrap();
    assert_eq!(first.1.as_str(), "large", "and who goes first");

    world.wants(0, "short", later(lasting(claim("a", 1, 9), 30)));
    assert_eq!(world.settle(), BTreeMap::from([("short".to_owned(), 2)]));
    world.pass(60);
    let started = world.settle();
    assert_eq!(started.get("large"), Some(&1), "{started:?}");
}

#[test]
fn nothing_is_kept_before_the_time_that_a_claim_or_its_role_bears_with() {
    let mut world = busy(&[("a", usual()), ("b", usual())]);
    world.wants(0, "large", patient(claim("a", 8, 1), 20));
    world.wants(1, "usual", claim("b", 1, 1));
    world.update_reservations();
    assert_eq!(world.view.reservations().count(), 0);
    world.pass(20);
    world.update_reservations();
    assert_eq!(world.room_in(0, "large"), Some(40));
    assert_eq!(world.room_in(1, "usual"), None);
    let mut world = busy(&[("b", usual())]);
    world.wants(0, "usual", claim("b", 9, 1));
    world.runs(0, (0, "b"), 4, Some(3600));
    world.pass(10 * 60);
    world.update_reservations();
    assert_eq!(world.room_in(0, "usual"), Some(50 * 60));
}

/// Case 121: what a limit holds back keeps nothing from those behind it. Case 93: neither does what
/// can never run.
#[test]
fn a_claim_that_could_not_start_anyway_keeps_nothing() {
    for (role, large) in [(limited(8), 4), (usual(), 21)] {
        let mut world = World::new(&[20], &[("a", role)]);
        world.runs(0, (0, "a"), 5, Some(3600));
        world.wants(0, "large", patient(claim("a", large, 1), 0));
        let mut small = claim("a", 1, 3);
        small.submitted += 1;
        world.wants(0, "small", small);
        assert_eq!(world.settle().get("small"), Some(&3));
        assert_eq!(world.view.reservations().count(), 0);
    }
}

#[test]
fn a_role_that_has_its_part_keeps_nothing_unless_its_own_tasks_end_soon() {
    for (ends, kept) in [(3600, None), (10, Some(10))] {
        let mut world = World::new(&[20], &[("a", owning(10)), ("b", owning(10))]);
        world.runs(0, (0, "a"), 12, Some(ends));
        world.runs(0, (1, "b"), 3, Some(5));
        world.wants(0, "large", patient(claim("a", 8, 1), 0));
        world.wants(1, "other", claim("b", 6, 4));
        world.update_reservations();
        assert_eq!(world.room_in(0, "large"), kept);
    }
}

#[test]
fn who_is_due_what_he_takes_passes_and_who_borrows_does_not() {
    let large = || patient(claim("a", 8, 1), 0);
    let roles = |b| [("a", owning(10)), ("b", b), ("c", usual())];
    let mut world = World::new(&[20], &roles(owning(10)));
    world.runs(0, (2, "c"), 10, None);
    world.runs(0, (2, "c"), 4, Some(60));
    world.wants(0, "large", large());
    world.wants(1, "own", claim("b", 1, 2));
    let mut borrowed = claim("c", 1, 9);
    world.wants(2, "borrowed", borrowed.clone());
    let started = world.settle();
    assert_eq!(started.get("own"), Some(&2));
    assert_eq!(started.get("borrowed"), None);
    // Who can stop within the owner's grace may use it meanwhile.
    borrowed.terms = ClaimTerms {
        stop_time: Some(Span::seconds(10)),
        ..ClaimTerms::default()
    }
    .into();
    world.wants(2, "borrowed", borrowed);
    assert_eq!(world.settle().get("borrowed"), Some(&4));
}

#[test]
fn where_nobody_says_when_he_ends_room_gathers_on_the_agent_that_is_closest() {
    let mut world = World::new(&[10, 10], &[("a", usual())]);
    for (agent, parts) in [(0, [4, 4, 1]), (1, [3, 3, 1])] {
        for part in parts {
            world.runs(agent, (0, "a"), part, None);
        }
    }
    world.wants(0, "large", patient(claim("a", 8, 1), 0));
    let mut small = claim("a", 1, 9);
    small.submitted += 1;
    world.wants(0, "small", small.clone());
    let started = world.settle();
    assert_eq!(started.get("small"), Some(&1), "elsewhere");
    let places = &world.reservation(0, "large").unwrap().places;
    assert_eq!(places.keys().collect::<Vec<_>>(), [&agent_id(1)]);
    // Only what is gone within the grace comes in.
    world.wants(0, "short", lasting(small, 30));
    assert_eq!(world.settle().get("short"), Some(&3));
}

#[test]
fn as_many_claims_of_a_role_have_room_kept_as_it_may_have() {
    for depth in 0..3 {
        let role = RoleQuota {
            reserve_depth: depth,
            ..usual()
        };
        let mut world = World::new(&[10, 10], &[("a", role)]);
        for agent in 0..2 {
            world.runs(agent, (0, "a"), 9, Some(60));
        }
        for name in ["one", "three", "two"] {
            world.wants(0, name, patient(claim("a", 10, 1), 0));
        }
        world.update_reservations();
        let kept = world.view.reservations().count();
        assert_eq!(kept, usize::try_from(depth).unwrap());
    }
}

#[test]
fn tasks_that_start_together_have_room_kept_for_all_of_them() {
    let mut world = World::new(&[4, 4, 4], &[("a", usual())]);
    for (agent, ends) in [(0, 10), (1, 20), (2, 300)] {
        world.runs(agent, (0, "a"), 3, Some(ends));
    }
    let mut gang = claim("a", 4, 2);
    gang.terms = ClaimTerms {
        min: 2,
        reserve_after: Some(Span::ZERO),
        ..ClaimTerms::default()
    }
    .into();
    world.wants(0, "gang", gang);
    let mut small = lasting(claim("a", 1, 9), 100);
    small.submitted += 1;
    world.wants(0, "small", small);
    assert_eq!(world.settle(), BTreeMap::from([("small".to_owned(), 1)]));
    assert_eq!(world.room_in(0, "gang"), Some(20));
    world.pass(20);
    assert_eq!(world.settle().get("gang"), Some(&2));
}

#[test]
fn what_is_no_longer_kept_is_said_to_be_free() {
    let mut world = busy(&[("a", usual())]);
    world.wants(0, "large", patient(claim("a", 8, 1), 0));
    world.update_reservations();
    assert!(world.reservation(0, "large").is_some());
    let gone = ClaimId::new("large").unwrap();
    world.view.patch(Change::Claim(framework_id(0), gone, None));
    let targets = mete_allocator::targets(&world.view);
    let facts = mete_allocator::reservation::ReservationInput {
        targets: &targets,
        ends: &|_| Vec::new(),
        of_role: &|_| None,
    };
    let released = mete_allocator::reservation::compute(&mut world.view, false, facts);
    assert_eq!(released, [agent_id(0)]);
    assert_eq!(world.view.reservations().count(), 0);
}

/// Roles that own all there is, each with small tasks without end of its own, one of which ends at
/// a time. One role also has a task that takes all that it owns, or most of it.
#[test]
fn a_task_as_large_as_its_roles_part_starts_when_the_role_has_let_its_own_end() {
    let starts = |agents: &[u64], large, keeps| {
        let owns = || owning(10);
        let roles = [("a", owns()), ("b", owns()), ("c", owns())];
        let mut world = World::new(agents, &roles);
        for (at, (role, _)) in (0_u32..).zip(&roles) {
            for task in 0..10 {
                let agent = (at + task) % u32::try_from(agents.len()).unwrap();
                world.runs(agent, (at, role), 1, Some(u64::from(task % 7) + 1));
            }
            world.wants(at, role, lasting(claim(role, 1, 100_000), 7));
        }
        world.settle();
        let mut wanted = lasting(claim("a", large, 1), 5);
        if keeps {
            wanted = patient(wanted, 0);
        }
        (wanted.submitted, wanted.priority) = (world.now, 1);
        world.wants(0, "large", wanted);
        (0..100).find(|_| {
            let is_started = world.settle().contains_key("large");
            let others = world.used("b") + world.used("c");
            assert!(
                others >= 20,
                "the others go on with what they own: {others}"
            );
            assert!(world.used("a") <= 10, "{} of 10", world.used("a"));
            world.pass(1);
            is_started
        })
    };
    // On one agent, and where the role's own tasks are elsewhere.
    for (agents, large, most) in [(&[30][..], 10, 7), (&[30], 6, 5), (&[10, 10, 10], 10, 7)] {
        let waited = starts(agents, large, true);
        assert!(
            waited.is_some_and(|waited| waited <= most),
            "{large} on {agents:?}: {waited:?} s"
        );
        assert_eq!(starts(agents, large, false), None, "it starves otherwise");
    }
}

/// Nobody says when the long task ends, or that is in an hour: what is idle meanwhile is not kept
/// from the role's small tasks, unless the large one asks for it.
#[test]
fn a_large_task_that_has_to_wait_for_long_holds_up_its_role_only_if_it_says_so() {
    for (ends, asks, others) in [
        (None, true, 8),
        (Some(3600), false, 9),
        // In an hour all of them have room beside it.
        (Some(3600), true, 9),
    ] {
        // The last one is too small for the large task.
        let mut world = World::new(&[20, 20, 8], &[("a", owning(20)), ("b", owning(20))]);
        world.runs(0, (0, "a"), 16, ends);
        world.runs(1, (1, "b"), 20, None);
        let mut large = claim("a", 10, 1);
        if asks {
            large = patient(large, 0);
        }
        world.wants(0, "large", large);
        let mut small = claim("a", 1, 9);
        small.submitted += 1;
        world.wants(0, "small", small);
        world.pass(600);
        let started = world.settle().get("small").copied().unwrap_or(0);
        assert_eq!(started, others, "{ends:?} {asks}");
    }
}

/// What the role holds now and will have ended by then is no reason to keep others of it waiting;
/// what it is due then, beside the large task, is all that they get.
#[test]
fn small_tasks_of_a_role_get_what_it_is_due_when_its_large_one_starts() {
    let roles = [("a", owning(20)), ("b", owning(20)), ("c", owning(20))];
    let mut world = World::new(&[20, 20, 20], &roles);
    world.runs(0, (0, "a"), 16, Some(3600));
    world.runs(1, (1, "b"), 20, None);
    world.runs(2, (2, "c"), 12, None);
    world.wants(0, "large", patient(claim("a", 10, 1), 0));
    world.pass(600);
    let mut others = claim("c", 9, 1);
    others.submitted = world.now;
    world.wants(2, "others", others);
    let mut small = claim("a", 1, 30);
    small.submitted += 1;
    world.wants(0, "small", small);
    assert_eq!(world.settle().get("small"), Some(&10));
    // Once the long one has ended, so much is left beside the large task, and no more.
    assert_eq!(world.used("a"), 26);
}

/// Small tasks without end, of one's own role and of another, and one large one among them: how
/// many seconds it waits, and how many it was told at first; `None` if it still waits after ten
/// minutes.
fn waits(
    agents: &[u64],
    smalls: &[(u64, u64)],
    large: u64,
    after: Option<u64>,
) -> Option<(u64, u64)> {
    let mut world = World::new(agents, &[("a", usual()), ("b", usual())]);
    for (at, (amount, lasts)) in (0_u32..).zip(smalls) {
        let role = ["a", "b"][usize::try_from(at % 2).unwrap()];
        let small = lasting(claim(role, *amount, 100_000), *lasts);
        world.wants(at % 2, &format!("small-{at}"), small);
    }
    for _ in 0..5 {
        world.settle();
        world.pass(1);
    }
    let mut wanted = claim("a", large, 1);
    wanted.submitted = world.now;
    // Before the others of its role, or they would all go first.
    wanted.priority = 1;
    let wanted = after.map_or_else(|| wanted.clone(), |after| patient(wanted.clone(), after));
    world.wants(0, "large", wanted);
    let mut told = None;
    for second in 0..600 {
        if world.settle().contains_key("large") {
            return Some((second, told.unwrap_or(second)));
        }
        let room = world.room_in(0, "large").map(|room| second + room);
        told = told.or(room);
        world.pass(1);
    }
    None
}

#[test]
fn without_room_kept_for_it_a_large_task_starves() {
    let smalls = [(2, 3), (3, 7), (1, 5)];
    assert_eq!(waits(&[8, 8], &smalls, 8, None), None);
    assert!(waits(&[8, 8], &smalls, 8, Some(0)).is_some());
}

proptest! {
    #![proptest_config(cases(60))]

    #[test]
    fn p11_a_large_task_starts_when_it_was_told(
        agents in proptest::collection::vec(4_u64..12, 1..4),
        smalls in proptest::collection::vec((1_u64..4, 1_u64..20), 1..5),
        part in 50_u64..101,
    ) {
        // Within the target of its role: the cluster is shared by two.
        let most = agents.iter().max().unwrap() * part / 100;
        let large = most.min(agents.iter().sum::<u64>() / 2).max(1);
        let (waited, told) = waits(&agents, &smalls, large, Some(0)).unwrap();
        prop_assert!(waited <= told, "{waited} s, and it was told {told}");
    }
}

/// Jobs of one task, each with its size and its length, that ask for room in this order.
fn queue(world: &mut World, jobs: &[(&str, u64, u64)]) {
    for (at, (name, size, lasts)) in (0..).zip(jobs) {
        let mut job = lasting(patient(claim("a", *size, 1), 0), *lasts);
        job.submitted -= 100 - at;
        world.wants(0, name, job);
    }
}

fn started(world: &mut World) -> Vec<String> {
    world.settle().into_keys().collect()
}

#[test]
fn nobody_passes_a_claim_in_the_round_in_which_it_becomes_the_first() {
    let mut world = World::new(&[100], &[("a", usual())]);
    let jobs = [
        ("first", 5, 60),
        ("wide", 100, 60),
        ("long", 5, 900),
        ("short", 5, 30),
    ];
    queue(&mut world, &jobs);
    assert_eq!(started(&mut world), ["first", "short"]);
    assert_eq!(world.room_in(0, "wide"), Some(60));
}

#[test]
fn a_hole_goes_to_who_is_over_in_time_unless_another_has_a_higher_priority() {
    for (priority, starts) in [(0, "short"), (-1, "long")] {
        let mut world = busy(&[("a", usual())]);
        queue(&mut world, &[("wide", 6, 60), ("long", 4, 900)]);
        let mut short = lasting(claim("a", 4, 1), 30);
        short.priority = priority;
        world.wants(0, "short", short);
        assert_eq!(started(&mut world), [starts]);
    }
}

/// Case 139.
#[test]
fn conservative_backfill_plans_one_claim_behind_the_other_and_puts_none_off() {
    for (reserve_depth, passes) in [(1, true), (8, false)] {
        let mut world = busy(&[(
            "a",
            RoleQuota {
                reserve_depth,
                ..usual()
            },
        )]);
        let mut jobs = vec![("first", 8, 30)];
        let wide = ["b", "c", "d", "e", "f"];
        jobs.extend(wide.map(|name| (name, 10, 30)));
        jobs.extend([("long", 2, 900), ("short", 2, 90)]);
        queue(&mut world, &jobs[..7]);
        assert_eq!(world.settle().contains_key("long"), passes);
        if !passes {
            let starts = wide.map(|name| world.room_in(0, name));
            assert_eq!(starts, [90, 120, 150, 180, 210].map(Some));
            queue(&mut world, &jobs);
            assert_eq!(
                started(&mut world),
                ["short"],
                "beside the first, before the second"
            );
        }
    }
}

#[test]
fn what_is_kept_goes_to_a_later_claim_of_a_higher_priority() {
    let mut world = busy(&[("a", usual())]);
    queue(&mut world, &[("old", 10, 60)]);
    world.update_reservations();
    let mut urgent = patient(claim("a", 10, 1), 0);
    urgent.priority = 1;
    world.wants(0, "urgent", urgent);
    world.update_reservations();
    assert_eq!(
        ["urgent", "old"].map(|name| world.room_in(0, name)),
        [Some(60), None]
    );
}

/// Case 97.
#[test]
fn a_gang_below_its_minimum_goes_before_a_role_that_has_nothing() {
    for (min, starts) in [(4, "gang"), (3, "new")] {
        let mut world = World::new(&[4], &[("a", usual()), ("b", usual())]);
        world.runs(0, (0, "a"), 3, None);
        let mut gang = claim("a", 1, 1);
        gang.terms = gang_of(min);
        let (id, members) = (ClaimId::new("gang").unwrap(), [(agent_id(0), 3)].into());
        world
            .view
            .patch(Change::Members(framework_id(0), id, members));
        world.wants(0, "gang", gang);
        world.wants(1, "new", claim("b", 1, 1));
        assert_eq!(started(&mut world), [starts]);
    }
}

#[test]
fn what_is_kept_in_a_role_holds_up_others_only_once_the_claim_starves() {
    for (waited, starts) in [(0, &["other"][..]), (600, &[])] {
        let mut world = World::new(&[10], &[("a", usual()), ("b", usual())]);
        world.runs(0, (0, "a"), 1, None);
        let mut wide = claim("a", 10, 1);
        wide.terms = ClaimTerms {
            reserve_after: Some(Span::ZERO),
            reserve_in_role: true,
            ..ClaimTerms::default()
        }
        .into();
        world.wants(0, "wide", wide);
        world.update_reservations();
        world.pass(waited);
        for (framework, name, role) in [(0, "own", "a"), (1, "other", "b")] {
            let mut small = claim(role, 1, 1);
            small.submitted = world.now + 1;
            world.wants(framework, name, small);
        }
        assert_eq!(started(&mut world), starts);
    }
}
