//! Tests that every waiting claim has one reason, and that the remedy which it implies works.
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
use crate::support::{cases, cpu, fault_finder, full_round, gang_of, idle_agent};

const ROLES: [&str; 4] = ["a", "b/x", "b/y", "c"];

/// Random bytes that define a role's quota, usage and claims.
type RoleBytes = [u8; 9];

fn generate(agents: &[u64], roles: &[RoleBytes]) -> World {
    let quota = |bytes: &RoleBytes| {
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

fn fill(world: &mut World, agents: &[u64], roles: &[RoleBytes]) {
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
                world.declare(at, &format!("{name}-{at}"), wanted);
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

/// Whether a round places any task of a claim.
fn starts(view: &View, framework: FrameworkId, id: &ClaimId) -> bool {
    let round = full_round(view);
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

/// Adds an empty agent.
fn with_node(view: &mut View, amount: u64) {
    let agent = idle_agent(cpu(amount));
    view.patch(Change::Agent(agent_id(99), Some(agent)));
}

/// Removes the usage and reserves of all other frameworks.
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
        // Pack its own usage onto as few agents as possible.
        agent.free = agent.total.clone();
        let on_agent = own.cpu.min(agent.total.cpu);
        agent.free.saturating_subtract(&cpu(on_agent.0));
        own.saturating_subtract(&cpu(on_agent.0));
        view.patch(Change::Agent(id, Some(agent)));
    }
}

/// Applies the remedy that a reason implies.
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

/// Passes the reasons on to the check, possibly corrupted.
type Mutation = fn(Vec<Waiting>) -> Vec<Waiting>;

fn check(mutation: Mutation, (agents, roles): (Vec<u64>, Vec<RoleBytes>)) -> TestCaseResult {
    let mut world = generate(&agents, &roles);
    fill(&mut world, &agents, &roles);
    world.settle();
    let mut waiting: BTreeMap<(FrameworkId, ClaimId), Waiting> = BTreeMap::new();
    for entry in mutation(world.round().waiting) {
        let key = (entry.framework, entry.claim.clone());
        prop_assert!(waiting.insert(key, entry).is_none(), "two reasons");
    }
    for (framework, id, claim) in world.view.claims().filter(|(_, _, it)| it.remaining > 0) {
        let Some(entry) = waiting.remove(&(framework, id.clone())) else {
            prop_assert!(false, "no reason for {id}");
            continue;
        };
        let mut view = alone(&world.view, framework, id);
        // Withdrawing the other claims removes their entitlement.
        let of_others = [Code::FairWait, Code::QuotaBorrowExhausted];
        prop_assert!(
            of_others.contains(&entry.reason) || !starts(&view, framework, id),
            "nothing is missing: {entry:?}"
        );
        // A remedy may reveal another cause, such as an ancestor's limit. Each is remedied in turn,
        // and none may recur.
        let mut next = Some(entry);
        let mut seen: Vec<(Code, Option<mete_model::RolePath>)> = Vec::new();
        while let Some(entry) = next {
            let role = entry.bound.as_ref().map(|bound| bound.role.clone());
            prop_assert!(
                !seen.contains(&(entry.reason, role.clone())),
                "no help: {entry:?}"
            );
            seen.push((entry.reason, role));
            remedy(&mut view, &entry, claim);
            if starts(&view, framework, id) {
                break;
            }
            let round = full_round(&view);
            next = round.waiting.into_iter().find(|it| it.claim == *id);
            prop_assert!(next.is_some(), "it neither starts nor waits");
        }
    }
    prop_assert!(waiting.is_empty(), "reasons for nobody: {waiting:?}");
    Ok(())
}

fn worlds() -> impl Strategy<Value = (Vec<u64>, Vec<RoleBytes>)> {
    let agents = proptest::collection::vec(1_u64..13, 1..4);
    let roles = proptest::collection::vec(any::<RoleBytes>(), 1..5);
    (agents, roles)
}

#[test]
fn implied_remedy_works() {
    let found =
        TestRunner::new(cases(2000)).run(&worlds(), |case| check(|mutation| mutation, case));
    if let Err(fault) = found {
        panic!("{fault}");
    }
}

#[test]
fn detects_wrong_reasons() {
    let mutations: [(&str, Mutation); 4] = [
        ("missing", |mut reasons| {
            reasons.pop();
            reasons
        }),
        ("doubled", |mut reasons| {
            reasons.extend(reasons.first().cloned());
            reasons
        }),
        ("another's", |mut reasons| {
            for entry in reasons
                .iter_mut()
                .filter(|it| it.reason == Code::QuotaLimit)
            {
                entry.reason = Code::FrameworkAway;
            }
            reasons
        }),
        ("without its numbers", |mut reasons| {
            for entry in reasons.iter_mut().filter(|it| it.bound.is_some()) {
                let bound = entry.bound.as_mut().unwrap();
                bound.most = bound.held + bound.want;
            }
            reasons
        }),
    ];
    for (name, mutation) in mutations {
        let found = fault_finder(500).run(&worlds(), |case| check(mutation, case));
        assert!(
            matches!(found, Err(TestError::Fail(..))),
            "{name}: {found:?}"
        );
    }
}

#[test]
fn exhausted_agent_is_still_nearest() {
    let roles = ["a", "b", "c", "d"].map(|role| (role, RoleQuota::default()));
    let mut world = World::new(&[30, 30, 30], &roles);
    for (at, (role, _)) in (0..3).zip(&roles) {
        world.runs(at, (at, role), 11, None);
        world.declare(at, role, claim(role, 10, 1));
    }
    world.declare(3, "large", claim("d", 20, 1));

    let round = world.round();

    assert_eq!(round.placements.len(), 3, "{round:?}");
    let waiting = &round.waiting[0];
    let short = waiting.short.as_ref().expect("what is short");
    assert_eq!((short.want, short.have), (20, 9), "{waiting:?}");
}
