//! Invariant I22: every waiting claim has one reason, and the remedy that the reason implies works.
//!
//! The test fills a random cluster, then examines each waiting claim with all others withdrawn. The
//! claim must still wait, unless its reason was another claim's precedence, and must start once the
//! remedy is applied.

use std::collections::BTreeMap;

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, ClaimView, RoleView, View, Waiting};
use mete_model::quota::{Kind, RoleQuota};
use mete_model::{ClaimId, Code, FrameworkId, Resources};
use proptest::prelude::*;
use proptest::test_runner::{TestCaseResult, TestError, TestRunner};

use crate::rounds::world::{World, claim, path};
use crate::support::{cases, cpu, fault_finder, gang_of, idle_agent, whole_round};

const ROLES: [&str; 4] = ["a", "b/x", "b/y", "c"];

/// One role, what runs in it, and what it wants, from a few bytes.
type Made = [u8; 9];

fn made_up(agents: &[u64], roles: &[Made]) -> World {
    let quota = |bytes: &Made| {
        let mut quota = RoleQuota {
            weight_milli: [1000, 2000, 500][usize::from(bytes[0] % 3)],
            ..RoleQuota::default()
        };
        let guarantee = u64::from(bytes[1] % 8);
        if guarantee > 0 {
            quota.guarantee.insert(Kind::Cpu, guarantee);
        }
        if bytes[2].is_multiple_of(3) {
            let limit = guarantee + u64::from(bytes[2] / 3 % 8);
            quota.limit.insert(Kind::Cpu, limit);
        }
        if bytes[3].is_multiple_of(4) {
            quota.reserve.insert(Kind::Cpu, guarantee.min(2));
        }
        quota
    };
    let names = ROLES.into_iter().zip(roles);
    let roles: Vec<(&str, RoleQuota)> = names.map(|(role, it)| (role, quota(it))).collect();
    World::new(agents, &roles)
}

fn fill(world: &mut World, agents: &[u64], roles: &[Made]) {
    let mut free = agents.to_vec();
    for (at, bytes) in (0_u32..).zip(roles) {
        let role = ROLES[usize::try_from(at).unwrap()];
        let agent = usize::from(bytes[4]) % agents.len();
        let held = u64::from(bytes[4] / 8 % 6).min(free[agent]);
        if held > 0 {
            free[agent] -= held;
            world.runs(u32::try_from(agent).unwrap(), (at, role), held, None);
        }
        for (name, size) in [("one", bytes[5]), ("two", bytes[6])] {
            let tasks = u32::from(size / 16 % 4);
            let mut wanted = claim(role, u64::from(size % 16) + 1, tasks);
            wanted.priority = i32::from(bytes[7] % 2);
            if bytes[7].is_multiple_of(5) && tasks > 1 {
                wanted.terms = gang_of(2);
            }
            if tasks > 0 {
                world.wants(at, &format!("{name}-{at}"), wanted);
            }
        }
        if bytes[8].is_multiple_of(8) {
            let mut framework = world.view.framework(framework_id(at)).unwrap().clone();
            framework.connected = false;
            let change = Change::Framework(framework_id(at), Some(framework));
            world.view.patch(change);
        }
    }
}

/// Says whether a round gives a claim anything.
fn starts(view: &View, framework: FrameworkId, id: &ClaimId) -> bool {
    let round = whole_round(view);
    let mut placements = round.placements.iter();
    placements.any(|it| it.framework == framework && it.claim.as_ref() == Some(id))
}

/// The same view with this claim alone.
fn alone(view: &View, framework: FrameworkId, id: &ClaimId) -> View {
    let mut view = view.clone();
    let others = view
        .claims()
        .map(|(framework, id, _)| (framework, id.clone()));
    let others: Vec<(FrameworkId, ClaimId)> = others.collect();
    for other in others
        .into_iter()
        .filter(|it| *it != (framework, id.clone()))
    {
        view.patch(Change::Claim(other.0, other.1, None));
    }
    view
}

/// One more agent with nothing on it.
fn with_node(view: &mut View, amount: u64) {
    let agent = idle_agent(cpu(amount));
    view.patch(Change::Agent(agent_id(99), Some(agent)));
}

/// All that others hold has ended, and nothing is kept idle for them.
fn without_others(view: &mut View, framework: FrameworkId) {
    let agents: Vec<_> = view
        .agents()
        .map(|(id, agent)| (id, agent.clone()))
        .collect();
    let others: Vec<_> = view.frameworks().map(|(id, it)| (id, it.clone())).collect();
    for role in ROLES {
        let held = view.framework(framework).unwrap();
        if held.roles.contains_key(&path(role)) {
            continue;
        }
        let quota = RoleQuota::default();
        view.patch(Change::Role(path(role), Some(RoleView { quota })));
    }
    let mut own = Resources::default();
    for (id, mut other) in others {
        if id == framework {
            own.cpu.0 = other.held.values().map(|held| held.get(&Kind::Cpu)).sum();
            continue;
        }
        other.held.clear();
        view.patch(Change::Framework(id, Some(other)));
    }
    for (id, mut agent) in agents {
        // What is its own may be anywhere: on as few agents as hold it.
        agent.free = agent.total.clone();
        let here = own.cpu.min(agent.total.cpu);
        agent.free.saturating_subtract(&cpu(here.0));
        own.saturating_subtract(&cpu(here.0));
        view.patch(Change::Agent(id, Some(agent)));
    }
}

/// Does what a reason says would help.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "whatever else is said of a claim that waits is a fault"
)]
fn remedy(view: &mut View, waiting: &Waiting, claim: &ClaimView) {
    let size = claim.shape.cpu.0 * u64::from(claim.terms.min);
    match waiting.reason {
        Code::FrameworkAway => {
            let mut framework = view.framework(waiting.framework).unwrap().clone();
            assert!(!framework.connected, "{waiting:?}");
            framework.connected = true;
            view.patch(Change::Framework(waiting.framework, Some(framework)));
        }
        Code::QuotaLimit => {
            let bound = waiting.bound.as_ref().unwrap();
            assert!(bound.held + bound.want > bound.most, "{waiting:?}");
            let quota = RoleQuota::default();
            let role = bound.role.clone();
            view.patch(Change::Role(role, Some(RoleView { quota })));
        }
        Code::Infeasible | Code::NoCapacity | Code::NoShape => {
            let short = waiting.short.as_ref().unwrap();
            assert!(short.have < short.want, "{waiting:?}");
            // Idle reserves are filled first.
            let roles = mete_allocator::targets(view).roles.into_values();
            let reserves: u64 = roles.map(|role| role.reserve.get(&Kind::Cpu)).sum();
            with_node(view, size + reserves);
        }
        Code::FairWait | Code::QuotaBorrowExhausted => {
            let bound = waiting.bound.as_ref().unwrap();
            assert!(bound.held + bound.want > bound.most, "{waiting:?}");
            without_others(view, waiting.framework);
        }
        other => panic!("nothing helps against {other}: {waiting:?}"),
    }
}

/// What the check is given: the reasons as they are, or spoilt.
type Told = fn(Vec<Waiting>) -> Vec<Waiting>;

fn check(told: Told, (agents, roles): (Vec<u64>, Vec<Made>)) -> TestCaseResult {
    let mut world = made_up(&agents, &roles);
    fill(&mut world, &agents, &roles);
    world.settle();
    let mut waiting: BTreeMap<(FrameworkId, ClaimId), Waiting> = BTreeMap::new();
    for entry in told(world.look().waiting) {
        let key = (entry.framework, entry.claim.clone());
        prop_assert!(waiting.insert(key, entry).is_none(), "two reasons");
    }
    for (framework, id, claim) in world.view.claims().filter(|(_, _, it)| it.remaining > 0) {
        let Some(entry) = waiting.remove(&(framework, id.clone())) else {
            prop_assert!(false, "no reason for {id}");
            continue;
        };
        let mut view = alone(&world.view, framework, id);
        // What others are due is lifted by their leaving.
        let of_others = [Code::FairWait, Code::QuotaBorrowExhausted];
        prop_assert!(
            of_others.contains(&entry.reason) || !starts(&view, framework, id),
            "nothing is missing: {entry:?}"
        );
        // A cause behind the first one, such as a limit further up, may come to light: each is done
        // away with in turn, and none comes twice.
        let mut next = Some(entry);
        let mut seen: Vec<(Code, Option<mete_model::RolePath>)> = Vec::new();
        while let Some(entry) = next {
            let place = entry.bound.as_ref().map(|bound| bound.role.clone());
            prop_assert!(
                !seen.contains(&(entry.reason, place.clone())),
                "no help: {entry:?}"
            );
            seen.push((entry.reason, place));
            remedy(&mut view, &entry, claim);
            if starts(&view, framework, id) {
                break;
            }
            let round = whole_round(&view);
            next = round.waiting.into_iter().find(|it| it.claim == *id);
            prop_assert!(next.is_some(), "it neither starts nor waits");
        }
    }
    prop_assert!(waiting.is_empty(), "reasons for nobody: {waiting:?}");
    Ok(())
}

fn worlds() -> impl Strategy<Value = (Vec<u64>, Vec<Made>)> {
    let agents = proptest::collection::vec(1_u64..13, 1..4);
    let roles = proptest::collection::vec(any::<Made>(), 1..5);
    (agents, roles)
}

#[test]
fn i22_what_a_reason_asks_for_helps() {
    let found = TestRunner::new(cases(2000)).run(&worlds(), |case| check(|told| told, case));
    if let Err(fault) = found {
        panic!("{fault}");
    }
}

#[test]
fn i22_a_reason_that_is_missing_doubled_or_wrong_is_noticed() {
    let spoilt: [(&str, Told); 4] = [
        ("missing", |mut told| {
            told.pop();
            told
        }),
        ("doubled", |mut told| {
            told.extend(told.first().cloned());
            told
        }),
        ("another's", |mut told| {
            for entry in told.iter_mut().filter(|it| it.reason == Code::QuotaLimit) {
                entry.reason = Code::FrameworkAway;
            }
            told
        }),
        ("without its numbers", |mut told| {
            for entry in told.iter_mut().filter(|it| it.bound.is_some()) {
                let bound = entry.bound.as_mut().unwrap();
                bound.most = bound.held + bound.want;
            }
            told
        }),
    ];
    for (name, told) in spoilt {
        let found = fault_finder(500).run(&worlds(), |case| check(told, case));
        assert!(
            matches!(found, Err(TestError::Fail(..))),
            "{name}: {found:?}"
        );
    }
}

#[test]
fn an_agent_that_this_very_round_has_filled_up_is_still_the_closest() {
    let roles = ["a", "b", "c", "d"].map(|role| (role, RoleQuota::default()));
    let mut world = World::new(&[30, 30, 30], &roles);
    for (at, (role, _)) in (0..3).zip(&roles) {
        world.runs(at, (at, role), 11, None);
        world.wants(at, role, claim(role, 10, 1));
    }
    world.wants(3, "large", claim("d", 20, 1));

    let round = world.look();

    assert_eq!(round.placements.len(), 3, "{round:?}");
    let waiting = &round.waiting[0];
    let short = waiting.short.as_ref().expect("what is short");
    assert_eq!((short.want, short.have), (20, 9), "{waiting:?}");
}
