//! Property tests over random histories of small clusters: no agent is overcommitted (I1), no limit
//! is exceeded (I2), and no claim waits for capacity that is idle (I4).
//!
//! Each also runs with an injected fault that it must detect.

use mete_allocator::reference::agent_id;
use mete_allocator::{Change, RoleView};
use mete_model::quota::RoleQuota;
use proptest::prelude::*;
use proptest::test_runner::{TestCaseResult, TestError, TestRunner};

use crate::rounds::world::{World, claim, path, reserving, with_runtime};
use crate::support::{cases, fault_finder, limited};

const ROLES: [&str; 3] = ["a", "b/x", "b/y"];

/// An injected fault.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// Ended runs are freed twice.
    FreeTwice,
    /// Rounds ignore the limits.
    NoLimits,
    /// Rounds come only every other second.
    Late,
}

/// Agent sizes, the limits of the roles and of `b`, and one claim per second: its role, size, count
/// and runtime.
type History = (Vec<u64>, [u64; 4], Vec<[u8; 4]>);

fn histories() -> impl Strategy<Value = History> {
    let agents = proptest::collection::vec(2_u64..12, 1..4);
    let events = proptest::collection::vec(any::<[u8; 4]>(), 4..20);
    (agents, [3_u64..20, 3..20, 3..20, 3..20], events)
}

fn is_limited(world: &World, role: &str, more: u64, limits: &[(&str, u64)]) -> bool {
    let within = |ancestor: &str| role == ancestor || role.starts_with(&format!("{ancestor}/"));
    let mut limits = limits.iter().filter(|(ancestor, _)| within(ancestor));
    limits.any(|(ancestor, limit)| world.used(ancestor) + more > *limit)
}

fn check((agents, sizes, events): History, fault: Fault) -> TestCaseResult {
    let [a, x, y, b] = sizes;
    let limits = [("a", a), ("b/x", x), ("b/y", y), ("b", b)];
    let roles = ROLES.map(|role| {
        (
            role,
            limited(limits.iter().find(|it| it.0 == role).unwrap().1),
        )
    });
    let mut world = World::new(&agents, &roles);
    if fault == Fault::NoLimits {
        for role in ROLES {
            let quota = RoleQuota::default();
            let change = Change::Role(path(role), Some(RoleView { quota }));
            world.view.patch(change);
        }
    } else {
        let change = Change::Role(path("b"), Some(RoleView { quota: limited(b) }));
        world.view.patch(change);
    }
    for (second, [owner, size, tasks, runtime]) in (0_u32..).zip(events) {
        let at = u32::from(owner % 3);
        let role = ROLES[usize::from(owner % 3)];
        let mut wanted = claim(role, u64::from(size % 6) + 1, u32::from(tasks % 5));
        wanted.submitted = world.now;
        wanted = with_runtime(wanted, u64::from(runtime % 9) + 1);
        if owner.is_multiple_of(4) {
            wanted = reserving(wanted, 2);
        }
        world.declare(at, &format!("claim-{second}"), wanted);
        let ended = world.pass(1);
        if fault == Fault::FreeTwice {
            for (agent, resources) in ended {
                let mut wrong = world.view.agent(agent).unwrap().clone();
                wrong.free.add(&resources);
                world.view.patch(Change::Agent(agent, Some(wrong)));
            }
        }
        if fault != Fault::Late || second.is_multiple_of(2) {
            world.settle();
        }
        for (at, size) in (0_u32..).zip(&agents) {
            let used = world.used_on(agent_id(at));
            prop_assert!(used <= *size, "I1: {used} of {size} on {at}");
        }
        for (role, limit) in limits {
            let used = world.used(role);
            prop_assert!(used <= limit, "I2: {role} has {used} of {limit}");
        }
        if world.view.reservations().count() > 0 {
            continue;
        }
        for (_, id, claim) in world.view.claims().filter(|(_, _, it)| it.remaining > 0) {
            let size = claim.shape.cpu.0;
            let fits = world
                .view
                .agents()
                .any(|(_, agent)| agent.free.cpu.0 >= size);
            let is_limited = is_limited(&world, claim.role.as_str(), size, &limits);
            prop_assert!(!fits || is_limited, "I4: {id} waits beside room for it");
        }
    }
    Ok(())
}

#[test]
fn respects_bounds_and_conserves_work() {
    let found = TestRunner::new(cases(300)).run(&histories(), |it| check(it, Fault::None));
    if let Err(fault) = found {
        panic!("{fault}");
    }

    let faults = [
        (Fault::FreeTwice, "I1"),
        (Fault::NoLimits, "I2"),
        (Fault::Late, "I4"),
    ];
    for (fault, invariant) in faults {
        let found = fault_finder(300).run(&histories(), |it| check(it, fault));
        let Err(TestError::Fail(why, _)) = found else {
            panic!("{fault:?} passes: {found:?}");
        };
        assert!(why.message().starts_with(invariant), "{fault:?}: {why}");
    }
}
