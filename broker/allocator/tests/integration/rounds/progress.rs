//! Property P12: no claim starves, and nothing idles for one that cannot start.

use mete_allocator::{Change, ClaimView, RoleView};
use mete_model::quota::{Band, RoleQuota};
use mete_model::{ClaimTerms, Span};
use proptest::prelude::*;

use crate::rounds::world::{World, claim, path, reserving, with_runtime};
use crate::support::{cases, gang_of, limited, owning};

const STARVE_AFTER: u64 = 10;

/// Agents of four CPUs. Roles starve soon, and have no grace for tasks to backfill in.
fn cluster(agents: usize, roles: &[(&str, RoleQuota)]) -> World {
    let mut roles = roles.to_vec();
    for (_, quota) in &mut roles {
        (quota.starve_after, quota.grace) = (Span::seconds(STARVE_AFTER), Span::ZERO);
    }
    World::new(&vec![4; agents], &roles)
}

fn plain() -> RoleQuota {
    RoleQuota::default()
}

/// Starts an endless array whose tasks end at different times.
fn stream(world: &mut World, (framework, role): (u32, &str), size: u64, runtime: u64) {
    for tasks in [1, 1, 1, 100_000] {
        world.declare(
            framework,
            role,
            with_runtime(claim(role, size, tasks), runtime),
        );
        world.settle();
        world.pass(1);
    }
}

/// A gang of whole agents that runs for 20 s and is first in its role.
fn gang(world: &World, role: &str, agents: u32) -> ClaimView {
    ClaimView {
        submitted: world.now,
        priority: 1,
        terms: gang_of(agents),
        ..with_runtime(claim(role, 4, agents), 20)
    }
}

/// The seconds until a claim starts, up to five minutes.
fn wait_of(world: &mut World, id: &str) -> Option<u64> {
    (0..300).find(|_| {
        let is_started = world.settle().contains_key(id);
        world.pass(1);
        is_started
    })
}

/// Role `c` holds 4 of 16 CPUs for an hour. Role `a` has starved for `tasks` of one CPU.
fn starved(other: RoleQuota, tasks: u32, terms: ClaimTerms) -> World {
    let mut world = cluster(4, &[("a", plain()), ("b", other), ("c", plain())]);
    world.runs(0, (2, "c"), 4, Some(3600));
    let mut wide = claim("a", 1, tasks);
    wide.terms = ClaimTerms {
        min: tasks,
        ..terms
    }
    .into();
    world.declare(0, "wide", wide);
    world.declare(2, "small", claim("c", 1, 99));
    world.pass(STARVE_AFTER);
    world
}

#[test]
fn wide_claim_reserves_after_starving() {
    for other in [plain(), limited(99)] {
        let mut world = cluster(4, &[("a", plain()), ("b", other)]);
        stream(&mut world, (1, "b"), 1, 7);
        world.declare(0, "wide", gang(&world, "a", 4));
        let waited = wait_of(&mut world, "wide").unwrap();
        assert!(
            (STARVE_AFTER..=STARVE_AFTER + 7).contains(&waited),
            "{waited}"
        );
    }
}

#[test]
fn gang_outlasts_own_stream() {
    let mut world = cluster(4, &[("a", plain()), ("b", plain()), ("c", plain())]);
    stream(&mut world, (0, "a"), 2, 5);
    stream(&mut world, (1, "b"), 2, 4);
    stream(&mut world, (2, "c"), 1, 4);
    world.declare(0, "wide", gang(&world, "a", 4));
    assert!(wait_of(&mut world, "wide").is_some());
}

#[test]
fn owners_tiers_and_bands_pass() {
    let usual = Band::default();
    for (quota, band, tasks) in [
        (plain(), usual, 0),
        (limited(99), usual, 0),
        (owning(2), usual, 2),
        (RoleQuota { tier: 1, ..plain() }, usual, 3),
        (plain(), Band::Production, 3),
    ] {
        let mut world = starved(quota, 16, ClaimTerms::default());
        assert!(world.settle().is_empty());
        let mut late = claim("b", 1, 3);
        late.submitted = world.now;
        late.terms = ClaimTerms {
            band,
            ..ClaimTerms::default()
        }
        .into();
        world.declare(1, "late", late);
        let offered: u32 = world.round().placements.iter().map(|it| it.slots).sum();
        assert_eq!(offered, tasks);
        // They now hold what the gang needs, so the rest is not kept idle.
        assert_eq!(world.settle().contains_key("small"), tasks > 0);
    }
}

#[test]
fn unstartable_claim_idles_nothing() {
    let usual = ClaimTerms::default;
    let reserve = RoleQuota {
        reserve: owning(1).guarantee,
        ..owning(1)
    };
    for (quota, tasks, terms, started) in [
        (plain(), 17, usual(), 12),
        (reserve, 16, usual(), 11),
        (
            owning(1),
            16,
            ClaimTerms {
                no_reclaim: true,
                ..usual()
            },
            12,
        ),
        (
            owning(1),
            16,
            ClaimTerms {
                stop_time: Some(Span::days(1)),
                ..usual()
            },
            12,
        ),
    ] {
        let mut world = starved(quota, tasks, terms);
        assert_eq!(world.settle().get("small"), Some(&started));
    }
}

#[test]
fn limit_and_zero_weight_prevent_reservation() {
    for quota in [
        limited(15),
        RoleQuota {
            weight_milli: 0,
            ..plain()
        },
    ] {
        let mut world = starved(plain(), 16, ClaimTerms::default());
        world
            .view
            .patch(Change::Role(path("a"), Some(RoleView { quota })));
        world.pass(600);
        assert_eq!(world.settle().get("small"), Some(&12));
    }
}

#[test]
fn service_is_not_waited_for() {
    let mut world = cluster(4, &[("a", plain()), ("b", plain())]);
    world.runs(0, (1, "b"), 1, None);
    stream(&mut world, (1, "b"), 1, 7);
    world.declare(0, "wide", gang(&world, "a", 4));
    for _ in 0..100 {
        world.settle();
        assert_eq!(world.used("b"), 16);
        world.pass(1);
    }
    world.declare(0, "narrower", gang(&world, "a", 3));
    assert!(wait_of(&mut world, "narrower").is_some());
}

#[test]
fn wide_queues_keep_to_their_share() {
    let mut world = cluster(4, &[("a", plain()), ("b", plain()), ("c", plain())]);
    stream(&mut world, (2, "c"), 1, 7);
    for number in 0..40 {
        world.declare(0, &format!("a{number}"), gang(&world, "a", 4));
        world.declare(1, &format!("b{number}"), gang(&world, "b", 4));
    }
    let mut used = [0; 3];
    for _ in 0..600 {
        world.settle();
        for (used, role) in used.iter_mut().zip(["a", "b", "c"]) {
            *used += world.used(role);
        }
        world.pass(1);
    }
    assert!(used.iter().all(|used| *used > 16 * 600 / 4), "{used:?}");
}

/// Roles `a`, `b` and `c` arrive one after another with endless arrays of tasks of these sizes.
/// Returns each one's mean CPUs in tenths, once all arrays are old enough for a reservation.
fn shares_of_arrays(mut world: World, sizes: [u64; 3], runtime: u64) -> [u64; 3] {
    let roles = ["a", "b", "c"];
    for ((framework, role), size) in (0..).zip(roles).zip(sizes) {
        // Tasks that start one by one also end so.
        for tasks in [1; 16].into_iter().chain([100_000]) {
            let mut array = with_runtime(claim(role, size, tasks), runtime);
            array.submitted = world.now;
            world.declare(framework, role, array);
            world.settle();
            world.pass(runtime / 16);
        }
    }
    let mut used = [0; 3];
    for step in 0..200 {
        world.settle();
        for (used, role) in used.iter_mut().zip(roles).filter(|_| step >= 100) {
            *used += world.used(role);
        }
        world.pass(runtime / 16);
    }
    used.map(|it| it / 10)
}

#[test]
fn old_arrays_share_equally() {
    let mut unfair = Vec::new();
    for (agents, has_limit, hides_ends) in [
        (&[16][..], false, false),
        (&[16], true, false),
        (&[16], false, true),
        (&[8, 8], false, false),
        (&[4; 4], true, true),
    ] {
        let mut quota = if has_limit { limited(99) } else { plain() };
        quota.starve_after = Span::seconds(STARVE_AFTER);
        for (sizes, runtime) in [([1; 3], 16), ([1; 3], 3200), ([2, 1, 1], 16)] {
            let mut world = World::new(agents, &["a", "b", "c"].map(|it| (it, quota.clone())));
            world.hides_ends = hides_ends;
            let used = shares_of_arrays(world, sizes, runtime);
            if !used.iter().all(|it| (40..=60).contains(it)) {
                unfair.push((agents, has_limit, hides_ends, sizes, runtime, used));
            }
        }
    }
    assert!(unfair.is_empty(), "{unfair:?}");
}

#[test]
fn large_task_starts_in_role_at_target() {
    for runtime in [Some(7), None] {
        let mut world = cluster(4, &[("a", plain()), ("b", plain())]);
        match runtime {
            Some(runtime) => stream(&mut world, (0, "a"), 1, runtime),
            None => (0..2).for_each(|agent| world.runs(agent, (0, "a"), 3, None)),
        }
        stream(&mut world, (1, "b"), 1, 7);
        world.declare(0, "large", gang(&world, "a", 1));
        assert!(wait_of(&mut world, "large").is_some(), "{runtime:?}");
    }
}

#[test]
fn limit_is_drained_without_idling_agents() {
    for (framework, role) in [(0, "p/a"), (1, "p/b")] {
        let mut world = cluster(4, &[("p/a", plain()), ("p/b", plain()), ("p", limited(8))]);
        stream(&mut world, (framework, role), 1, 60);
        world.declare(0, "wide", gang(&world, "p/a", 2));
        for _ in 0..3 {
            world.pass(STARVE_AFTER);
            world.settle();
        }
        assert!(world.reservation(0, "wide").unwrap().places.is_empty());
        assert!(wait_of(&mut world, "wide").is_some_and(|waited| waited <= 30));
    }
}

#[test]
fn depth_counts_only_rivals() {
    for priority in [-1, 1] {
        let mut world = World::new(&[7, 4, 4], &[("a", plain())]);
        world.runs(0, (0, "a"), 7, Some(36_000));
        world.runs(1, (0, "a"), 4, Some(600));
        world.declare(
            0,
            "large",
            ClaimView {
                priority,
                ..reserving(claim("a", 7, 1), 0)
            },
        );
        let terms = ClaimTerms {
            min: 2,
            reserve_after: Some(Span::ZERO),
            ..ClaimTerms::default()
        };
        world.declare(
            0,
            "gang",
            ClaimView {
                terms: terms.into(),
                ..claim("a", 4, 2)
            },
        );
        world.declare(0, "long", reserving(claim("a", 4, 1), 0));
        assert!(world.settle().is_empty());
        let starts = ["large", "gang", "long"].map(|id| world.starts_in(0, id));
        assert_eq!(starts, [Some(36_000), Some(600), None]);
    }
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn p12_every_gang_starts(
        agents in 2..7_u32,
        widths in proptest::collection::vec(1..7_u32, 1..3),
        streams in proptest::array::uniform3(proptest::option::of((1..4_u64, 2..20_u64))),
        (has_quota, hides_ends) in any::<(bool, bool)>(),
    ) {
        let last = if has_quota { limited(99) } else { plain() };
        let roles = [("a", plain()), ("b", plain()), ("c", last)];
        let mut world = cluster(usize::try_from(agents).unwrap(), &roles);
        world.hides_ends = hides_ends;
        let roles = (0..).zip(["a", "b", "c"]);
        for (role, tasks) in roles.clone().zip(streams) {
            if let Some((size, runtime)) = tasks {
                stream(&mut world, role, size, runtime);
            }
        }
        let mut waiting = 0;
        for ((framework, role), width) in roles.zip(widths) {
            world.declare(framework, "gang", gang(&world, role, width.min(agents)));
            waiting += width.min(agents);
        }
        let all_start = (0..300).any(|_| {
            waiting -= world.settle().get("gang").unwrap_or(&0);
            world.pass(1);
            waiting == 0
        });
        prop_assert!(all_start, "{:?}", world.view.reservations().collect::<Vec<_>>());
    }
}
