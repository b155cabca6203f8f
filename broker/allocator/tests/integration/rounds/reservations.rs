//! Property P11: backfill reservations for claims that have waited long enough.

use std::collections::BTreeMap;

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, ClaimView};
use mete_model::quota::RoleQuota;
use mete_model::{ClaimId, ClaimTerms, Code, Span};
use proptest::prelude::*;

use crate::rounds::world::{World, claim, reserving, with_runtime};
use crate::support::{cases, gang_of, limited, owning};

fn default_quota() -> RoleQuota {
    RoleQuota::default()
}

/// Ten cores, six of which are free in a minute.
fn busy(roles: &[(&str, RoleQuota)]) -> World {
    let mut world = World::new(&[10], roles);
    world.runs(0, (0, roles[0].0), 6, Some(60));
    world
}

#[test]
fn backfill_must_not_delay_reservation() {
    let mut world = busy(&[("a", default_quota())]);
    world.declare(0, "large", reserving(claim("a", 8, 1), 0));
    let later = |mut claim: ClaimView| {
        claim.submitted += 1;
        claim
    };
    world.declare(0, "long", later(with_runtime(claim("a", 1, 9), 90)));
    let started = world.settle();
    // At the end of the minute ten are free, and eight are needed.
    assert_eq!(started, BTreeMap::from([("long".to_owned(), 2)]));
    assert_eq!(world.starts_in(0, "large"), Some(60));
    let waiting = world.round().waiting;
    let long = waiting
        .iter()
        .find(|it| it.claim.as_str() == "long")
        .unwrap();
    assert_eq!(long.reason, Code::Order);
    let first = long.behind.as_ref().unwrap();
    assert_eq!(first.1.as_str(), "large", "and who goes first");

    world.declare(0, "short", later(with_runtime(claim("a", 1, 9), 30)));
    assert_eq!(world.settle(), BTreeMap::from([("short".to_owned(), 2)]));
    world.pass(60);
    let started = world.settle();
    assert_eq!(started.get("large"), Some(&1), "{started:?}");
}

#[test]
fn reserves_only_after_delay() {
    let mut world = busy(&[("a", default_quota()), ("b", default_quota())]);
    world.declare(0, "large", reserving(claim("a", 8, 1), 20));
    world.declare(1, "usual", claim("b", 1, 1));
    world.update_reservations();
    assert_eq!(world.view.reservations().count(), 0);
    world.pass(20);
    world.update_reservations();
    assert_eq!(world.starts_in(0, "large"), Some(40));
    assert_eq!(world.starts_in(1, "usual"), None);
    let mut world = busy(&[("b", default_quota())]);
    world.declare(0, "usual", claim("b", 9, 1));
    world.runs(0, (0, "b"), 4, Some(3600));
    world.pass(10 * 60);
    world.update_reservations();
    assert_eq!(world.starts_in(0, "usual"), Some(50 * 60));
}

/// A claim that exceeds a limit, or can never run, does not block those behind it.
#[test]
fn unstartable_claim_reserves_nothing() {
    for (role, large) in [(limited(8), 4), (default_quota(), 21)] {
        let mut world = World::new(&[20], &[("a", role)]);
        world.runs(0, (0, "a"), 5, Some(3600));
        world.declare(0, "large", reserving(claim("a", large, 1), 0));
        let mut small = claim("a", 1, 3);
        small.submitted += 1;
        world.declare(0, "small", small);
        assert_eq!(world.settle().get("small"), Some(&3));
        assert_eq!(world.view.reservations().count(), 0);
    }
}

#[test]
fn role_at_target_needs_ending_tasks() {
    for (ends, reserved) in [(3600, None), (10, Some(10))] {
        let mut world = World::new(&[20], &[("a", owning(10)), ("b", owning(10))]);
        world.runs(0, (0, "a"), 12, Some(ends));
        world.runs(0, (1, "b"), 3, Some(5));
        world.declare(0, "large", reserving(claim("a", 8, 1), 0));
        world.declare(1, "other", claim("b", 6, 4));
        world.update_reservations();
        assert_eq!(world.starts_in(0, "large"), reserved);
    }
}

#[test]
fn blocks_borrowers_but_not_owners() {
    let large = || reserving(claim("a", 8, 1), 0);
    let roles = |b| [("a", owning(10)), ("b", b), ("c", default_quota())];
    let mut world = World::new(&[20], &roles(owning(10)));
    world.runs(0, (2, "c"), 10, None);
    world.runs(0, (2, "c"), 4, Some(60));
    world.declare(0, "large", large());
    world.declare(1, "own", claim("b", 1, 2));
    let mut borrowed = claim("c", 1, 9);
    world.declare(2, "borrowed", borrowed.clone());
    let started = world.settle();
    assert_eq!(started.get("own"), Some(&2));
    assert_eq!(started.get("borrowed"), None);
    // A borrower that can stop within the owner's grace may backfill.
    borrowed.terms = ClaimTerms {
        stop_time: Some(Span::seconds(10)),
        ..ClaimTerms::default()
    }
    .into();
    world.declare(2, "borrowed", borrowed);
    assert_eq!(world.settle().get("borrowed"), Some(&4));
}

#[test]
fn unknown_ends_reserve_nearest_agent() {
    let mut world = World::new(&[10, 10], &[("a", default_quota())]);
    for (agent, parts) in [(0, [4, 4, 1]), (1, [3, 3, 1])] {
        for part in parts {
            world.runs(agent, (0, "a"), part, None);
        }
    }
    world.declare(0, "large", reserving(claim("a", 8, 1), 0));
    let mut small = claim("a", 1, 9);
    small.submitted += 1;
    world.declare(0, "small", small.clone());
    let started = world.settle();
    assert_eq!(started.get("small"), Some(&1), "elsewhere");
    let agents = &world.reservation(0, "large").unwrap().places;
    assert_eq!(agents.keys().collect::<Vec<_>>(), [&agent_id(1)]);
    // Only tasks that end within the grace may backfill.
    world.declare(0, "short", with_runtime(small, 30));
    assert_eq!(world.settle().get("short"), Some(&3));
}

#[test]
fn respects_reserve_depth() {
    for depth in 0..3 {
        let role = RoleQuota {
            reserve_depth: depth,
            ..default_quota()
        };
        let mut world = World::new(&[10, 10], &[("a", role)]);
        for agent in 0..2 {
            world.runs(agent, (0, "a"), 9, Some(60));
        }
        for name in ["one", "three", "two"] {
            world.declare(0, name, reserving(claim("a", 10, 1), 0));
        }
        world.update_reservations();
        let reserved = world.view.reservations().count();
        assert_eq!(reserved, usize::try_from(depth).unwrap());
    }
}

#[test]
fn reserves_for_whole_gang() {
    let mut world = World::new(&[4, 4, 4], &[("a", default_quota())]);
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
    world.declare(0, "gang", gang);
    let mut small = with_runtime(claim("a", 1, 9), 100);
    small.submitted += 1;
    world.declare(0, "small", small);
    assert_eq!(world.settle(), BTreeMap::from([("small".to_owned(), 1)]));
    assert_eq!(world.starts_in(0, "gang"), Some(20));
    world.pass(20);
    assert_eq!(world.settle().get("gang"), Some(&2));
}

#[test]
fn reports_released_agents() {
    let mut world = busy(&[("a", default_quota())]);
    world.declare(0, "large", reserving(claim("a", 8, 1), 0));
    world.update_reservations();
    assert!(world.reservation(0, "large").is_some());
    let withdrawn = ClaimId::new("large").unwrap();
    world
        .view
        .patch(Change::Claim(framework_id(0), withdrawn, None));
    let targets = mete_allocator::targets(&world.view);
    let input = mete_allocator::reservation::ReservationInput {
        targets: &targets,
        ends: &|_| Vec::new(),
        of_role: &|_| None,
    };
    let released = mete_allocator::reservation::compute(&mut world.view, false, input);
    assert_eq!(released, [agent_id(0)]);
    assert_eq!(world.view.reservations().count(), 0);
}

/// The roles own the whole cluster, and each has an endless queue of small tasks that end one at a
/// time. One role also has a task that needs most or all of its guarantee.
#[test]
fn guarantee_sized_task_starts() {
    let starts = |agents: &[u64], large, reserves| {
        let owns = || owning(10);
        let roles = [("a", owns()), ("b", owns()), ("c", owns())];
        let mut world = World::new(agents, &roles);
        for (at, (role, _)) in (0_u32..).zip(&roles) {
            for task in 0..10 {
                let agent = (at + task) % u32::try_from(agents.len()).unwrap();
                world.runs(agent, (at, role), 1, Some(u64::from(task % 7) + 1));
            }
            world.declare(at, role, with_runtime(claim(role, 1, 100_000), 7));
        }
        world.settle();
        let mut wanted = with_runtime(claim("a", large, 1), 5);
        if reserves {
            wanted = reserving(wanted, 0);
        }
        (wanted.submitted, wanted.priority) = (world.now, 1);
        world.declare(0, "large", wanted);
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
    for (agents, large, max) in [(&[30][..], 10, 7), (&[30], 6, 5), (&[10, 10, 10], 10, 7)] {
        let waited = starts(agents, large, true);
        assert!(
            waited.is_some_and(|waited| waited <= max),
            "{large} on {agents:?}: {waited:?} s"
        );
        assert_eq!(starts(agents, large, false), None, "it starves otherwise");
    }
}

/// If the long task's end is unknown or an hour away, the role's small tasks may use its idle
/// quota, unless the large one requests a reservation.
#[test]
fn distant_reservation_holds_quota_on_request() {
    for (ends, is_requested, others) in [
        (None, true, 8),
        (Some(3600), false, 9),
        // In an hour, all of them fit together with it.
        (Some(3600), true, 9),
    ] {
        // The last one is too small for the large task.
        let mut world = World::new(&[20, 20, 8], &[("a", owning(20)), ("b", owning(20))]);
        world.runs(0, (0, "a"), 16, ends);
        world.runs(1, (1, "b"), 20, None);
        let mut large = claim("a", 10, 1);
        if is_requested {
            large = reserving(large, 0);
        }
        world.declare(0, "large", large);
        let mut small = claim("a", 1, 9);
        small.submitted += 1;
        world.declare(0, "small", small);
        world.pass(600);
        let started = world.settle().get("small").copied().unwrap_or(0);
        assert_eq!(started, others, "{ends:?} {is_requested}");
    }
}

/// Usage that ends before the reservation starts does not hold back the role's small tasks. They
/// get the role's target minus the large task.
#[test]
fn small_tasks_get_unreserved_quota() {
    let roles = [("a", owning(20)), ("b", owning(20)), ("c", owning(20))];
    let mut world = World::new(&[20, 20, 20], &roles);
    world.runs(0, (0, "a"), 16, Some(3600));
    world.runs(1, (1, "b"), 20, None);
    world.runs(2, (2, "c"), 12, None);
    world.declare(0, "large", reserving(claim("a", 10, 1), 0));
    world.pass(600);
    let mut others = claim("c", 9, 1);
    others.submitted = world.now;
    world.declare(2, "others", others);
    let mut small = claim("a", 1, 30);
    small.submitted += 1;
    world.declare(0, "small", small);
    assert_eq!(world.settle().get("small"), Some(&10));
    // Once the long task has ended, exactly this much remains after the large one.
    assert_eq!(world.used("a"), 26);
}

/// Submits one large task among endless small ones of two roles. Returns its actual and first
/// predicted wait in seconds; `None` if it still waits after ten minutes.
fn wait_of_large_task(
    agents: &[u64],
    smalls: &[(u64, u64)],
    large: u64,
    after: Option<u64>,
) -> Option<(u64, u64)> {
    let mut world = World::new(agents, &[("a", default_quota()), ("b", default_quota())]);
    for (at, (amount, runtime)) in (0_u32..).zip(smalls) {
        let role = ["a", "b"][usize::try_from(at % 2).unwrap()];
        let small = with_runtime(claim(role, *amount, 100_000), *runtime);
        world.declare(at % 2, &format!("small-{at}"), small);
    }
    for _ in 0..5 {
        world.settle();
        world.pass(1);
    }
    let mut wanted = claim("a", large, 1);
    wanted.submitted = world.now;
    // Before the others of its role, or they would all go first.
    wanted.priority = 1;
    let wanted = after.map_or_else(|| wanted.clone(), |after| reserving(wanted.clone(), after));
    world.declare(0, "large", wanted);
    let mut predicted = None;
    for second in 0..600 {
        if world.settle().contains_key("large") {
            return Some((second, predicted.unwrap_or(second)));
        }
        let start = world.starts_in(0, "large").map(|start| second + start);
        predicted = predicted.or(start);
        world.pass(1);
    }
    None
}

#[test]
fn large_task_starves_without_reservation() {
    let smalls = [(2, 3), (3, 7), (1, 5)];
    assert_eq!(wait_of_large_task(&[8, 8], &smalls, 8, None), None);
    assert!(wait_of_large_task(&[8, 8], &smalls, 8, Some(0)).is_some());
}

proptest! {
    #![proptest_config(cases(60))]

    #[test]
    fn p11_large_task_starts_as_predicted(
        agents in proptest::collection::vec(4_u64..12, 1..4),
        smalls in proptest::collection::vec((1_u64..4, 1_u64..20), 1..5),
        part in 50_u64..101,
    ) {
        // Within the target of its role: the cluster is shared by two.
        let max = agents.iter().max().unwrap() * part / 100;
        let large = max.min(agents.iter().sum::<u64>() / 2).max(1);
        let (waited, predicted) = wait_of_large_task(&agents, &smalls, large, Some(0)).unwrap();
        prop_assert!(waited <= predicted, "{waited} s, but predicted {predicted}");
    }
}

/// Submits single-task jobs (name, size, runtime) that request reservations in this order.
fn queue(world: &mut World, jobs: &[(&str, u64, u64)]) {
    for (at, (name, size, runtime)) in (0..).zip(jobs) {
        let mut job = with_runtime(reserving(claim("a", *size, 1), 0), *runtime);
        job.submitted -= 100 - at;
        world.declare(0, name, job);
    }
}

fn started(world: &mut World) -> Vec<String> {
    world.settle().into_keys().collect()
}

#[test]
fn new_head_is_not_overtaken() {
    let mut world = World::new(&[100], &[("a", default_quota())]);
    let jobs = [
        ("first", 5, 60),
        ("wide", 100, 60),
        ("long", 5, 900),
        ("short", 5, 30),
    ];
    queue(&mut world, &jobs);
    assert_eq!(started(&mut world), ["first", "short"]);
    assert_eq!(world.starts_in(0, "wide"), Some(60));
}

#[test]
fn backfill_prefers_priority_then_short_jobs() {
    for (priority, starts) in [(0, "short"), (-1, "long")] {
        let mut world = busy(&[("a", default_quota())]);
        queue(&mut world, &[("wide", 6, 60), ("long", 4, 900)]);
        let mut short = with_runtime(claim("a", 4, 1), 30);
        short.priority = priority;
        world.declare(0, "short", short);
        assert_eq!(started(&mut world), [starts]);
    }
}

#[test]
fn conservative_backfill_delays_no_claim() {
    for (reserve_depth, passes) in [(1, true), (8, false)] {
        let mut world = busy(&[(
            "a",
            RoleQuota {
                reserve_depth,
                ..default_quota()
            },
        )]);
        let mut jobs = vec![("first", 8, 30)];
        let wide = ["b", "c", "d", "e", "f"];
        jobs.extend(wide.map(|name| (name, 10, 30)));
        jobs.extend([("long", 2, 900), ("short", 2, 90)]);
        queue(&mut world, &jobs[..7]);
        assert_eq!(world.settle().contains_key("long"), passes);
        if !passes {
            let starts = wide.map(|name| world.starts_in(0, name));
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
fn higher_priority_takes_over_reservation() {
    let mut world = busy(&[("a", default_quota())]);
    queue(&mut world, &[("old", 10, 60)]);
    world.update_reservations();
    let mut urgent = reserving(claim("a", 10, 1), 0);
    urgent.priority = 1;
    world.declare(0, "urgent", urgent);
    world.update_reservations();
    assert_eq!(
        ["urgent", "old"].map(|name| world.starts_in(0, name)),
        [Some(60), None]
    );
}

#[test]
fn gang_repair_goes_first() {
    for (min, starts) in [(4, "gang"), (3, "new")] {
        let mut world = World::new(&[4], &[("a", default_quota()), ("b", default_quota())]);
        world.runs(0, (0, "a"), 3, None);
        let mut gang = claim("a", 1, 1);
        gang.terms = gang_of(min);
        let (id, members) = (ClaimId::new("gang").unwrap(), [(agent_id(0), 3)].into());
        world
            .view
            .patch(Change::Members(framework_id(0), id, members));
        world.declare(0, "gang", gang);
        world.declare(1, "new", claim("b", 1, 1));
        assert_eq!(started(&mut world), [starts]);
    }
}

#[test]
fn role_reservation_binds_others_after_starving() {
    for (waited, starts) in [(0, &["other"][..]), (600, &[])] {
        let mut world = World::new(&[10], &[("a", default_quota()), ("b", default_quota())]);
        world.runs(0, (0, "a"), 1, None);
        let mut wide = claim("a", 10, 1);
        wide.terms = ClaimTerms {
            reserve_after: Some(Span::ZERO),
            reserve_in_role: true,
            ..ClaimTerms::default()
        }
        .into();
        world.declare(0, "wide", wide);
        world.update_reservations();
        world.pass(waited);
        for (framework, name, role) in [(0, "own", "a"), (1, "other", "b")] {
            let mut small = claim(role, 1, 1);
            small.submitted = world.now + 1;
            world.declare(framework, name, small);
        }
        assert_eq!(started(&mut world), starts);
    }
}
