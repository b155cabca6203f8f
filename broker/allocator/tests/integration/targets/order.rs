//! Tests that rounds converge on the fair-share targets, and the reasons given to waiting claims.

use std::collections::BTreeMap;

use mete_allocator::reference::{accept_all, agent_id, book, framework_id};
use mete_allocator::{Change, Direct, DirectRequest, Pass, Round, View, Waiting};
use mete_model::quota::{Band, Kind};
use mete_model::{
    Bytes, ClaimId, ClaimTerms, Code, MilliCpu, Resources, RolePath, Shape, Span, Terms,
};
use proptest::prelude::*;

use crate::support::{claim_view, full_round};
use crate::targets::properties::{cases, level, tree};
use crate::targets::tree::{Role, charge, cluster, divided, role};

/// Runs rounds and accepts their offers until one places nothing, and returns that one.
pub(crate) fn settle(view: &mut View) -> Round {
    for _ in 0..200 {
        let round = full_round(view);
        if round.placements.is_empty() {
            return round;
        }
        book(view, &round);
        accept_all(view);
    }
    panic!("two hundred rounds and no end");
}

fn held(view: &View, path: &str, kind: &Kind) -> u64 {
    let path = RolePath::new(path).unwrap();
    let is_within = |role: &RolePath| role.with_ancestors().any(|above| above == path.as_str());
    let frameworks = view.frameworks().map(|(_, framework)| &framework.held);
    let held = frameworks.flatten().filter(|(role, _)| is_within(role));
    held.map(|(_, held)| held.get(kind)).sum()
}

/// The final usage of roles that start with none.
fn served(amount: u64, roles: &[Role]) -> Vec<u64> {
    let mut view = cluster(amount, &[], roles);
    settle(&mut view);
    let held = roles.iter().map(|role| held(&view, &role.path, &role.kind));
    held.collect()
}

#[test]
fn rounds_reach_targets() {
    let owners = |a, b, of| [role("a", a).owns(of), role("b", b).owns(of)];
    assert_eq!(served(100, &owners(80, 0, 50)), [80, 0], "W1");
    assert_eq!(served(100, &owners(60, 45, 50)), [55, 45], "W2");
    assert_eq!(served(200, &owners(150, 0, 100)), [150, 0], "W3");
    assert_eq!(served(200, &owners(150, 80, 100)), [120, 80], "W3b");
    assert_eq!(served(100, &owners(150, 20, 100)), [80, 20], "W4b");
    let limited = |w| [role("a", 150).limited(100).weighs(w), role("b", 150)];
    assert_eq!(served(100, &limited(1000)), [50, 50], "W4");
    assert_eq!(served(100, &limited(3000)), [75, 25], "W4");
    let roles = [
        role("a", 5).owns(10).weighs(40_000),
        role("b", 20).owns(15).weighs(60_000),
        role("c", 100).owns(20).weighs(50_000),
        role("d", 100).owns(15).weighs(80_000),
    ];
    assert_eq!(served(100, &roles), [5, 20, 35, 40], "W5");
    let roles = [role("a", 100).limited(20), role("b", 100), role("c", 100)];
    assert_eq!(served(120, &roles), [20, 50, 50], "W6");
    let roles = [
        role("c1/a", 10),
        role("c1/b", 100),
        role("c1/c", 1000).weighs(3000),
        role("c2/a", 100).limited(1000),
    ];
    assert_eq!(served(300, &roles), [10, 48, 142, 100], "W7b");
    let reserve = |b| [role("a", 100).owns(50), role("b", b).owns(50).reserves(10)];
    assert_eq!(served(100, &reserve(0)), [90, 0], "W9");
    assert_eq!(served(100, &reserve(30)), [70, 30], "W9");
    let roles = [
        role("p", 70).owns(20).tier(1),
        role("q", 100).owns(20),
        role("s", 100).owns(20),
    ];
    assert_eq!(served(100, &roles), [60, 20, 20], "W11");
    let roles = [
        role("d1/x", 10).owns(30),
        role("d1/y", 35).owns(30),
        role("d2/z", 100).owns(40),
    ];
    assert_eq!(served(100, &roles), [10, 35, 55], "W12");
}

#[test]
fn passes_match_drf() {
    // Non-binding limits make both kinds managed.
    let memory = |path| role(path, 0).of("mem").limited(1000);
    let roles = [memory("a").of("cpu").limited(1000), memory("b")];
    let mut view = cluster(18, &[], &roles);
    let mut agent = view.agent(agent_id(0)).unwrap().clone();
    agent.total.cpu = MilliCpu(9);
    agent.free.cpu = MilliCpu(9);
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    for (at, (path, cpu, memory)) in (0..).zip([("a", 1, 4), ("b", 3, 1)]) {
        let shape = Shape {
            cpu: MilliCpu(cpu),
            memory: Bytes(memory),
            ..Shape::default()
        };
        let claim = claim_view(RolePath::new(path).unwrap(), shape, 100);
        let id = ClaimId::new("claim").unwrap();
        view.patch(Change::Claim(framework_id(at), id, Some(claim)));
    }
    settle(&mut view);
    assert_eq!(held(&view, "a", &Kind::Memory), 3 * 4);
    assert_eq!(held(&view, "b", &Kind::Cpu), 2 * 3);
}

#[test]
fn borrowing_keeps_guarantee_of_other_kind() {
    let of = |path, holds| role(path, 1).of("gpu/h100").owns(5).holds(holds);
    let mut view = cluster(
        0,
        &[("gpu/a10", 30), ("gpu/h100", 10)],
        &[of("a", 4), of("c", 5)],
    );
    let mut agent = view.agent(agent_id(0)).unwrap().clone();
    agent.free.devices[0].milli = 0;
    agent.free.devices[1].milli = 1;
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    let mut framework = view.framework(framework_id(0)).unwrap().clone();
    let a = RolePath::new("a").unwrap();
    let borrowed = charge(&"gpu/a10".parse().unwrap(), 30);
    framework.held.get_mut(&a).unwrap().add(&borrowed);
    view.patch(Change::Framework(framework_id(0), Some(framework)));

    let round = settle(&mut view);

    assert_eq!(held(&view, "a", &"gpu/h100".parse().unwrap()), 5);
    assert_eq!(round.waiting.len(), 1);
    assert_eq!(round.waiting[0].reason, Code::QuotaBorrowExhausted);
}

/// A cluster of 100 with `free` unused.
fn with_free(free: u64, roles: &[Role]) -> View {
    let mut view = cluster(100, &[], roles);
    let mut agent = view.agent(agent_id(0)).unwrap().clone();
    agent.free.cpu = MilliCpu(free);
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    view
}

fn reason_of(round: &Round, at: u32) -> &Waiting {
    let mut waiting = round.waiting.iter();
    waiting.find(|it| it.framework == framework_id(at)).unwrap()
}

#[test]
fn owner_precedes_borrowers() {
    let roles = [
        role("a", 100).holds(70),
        role("b", 100).owns(40).holds(20),
        role("c", 100),
    ];
    let mut view = with_free(10, &roles);
    let round = settle(&mut view);
    assert_eq!(held(&view, "b", &Kind::Cpu), 30);
    let (a, b, c) = (
        reason_of(&round, 0),
        reason_of(&round, 1),
        reason_of(&round, 2),
    );
    assert_eq!(
        (a.pass, a.reason),
        (Pass::Spill, Code::QuotaBorrowExhausted)
    );
    assert_eq!(
        b.pass,
        Pass::Owned,
        "inside its guarantee, and no room: {b:?}"
    );
    assert_eq!(b.reason, Code::NoCapacity);
    assert_eq!((c.pass, c.reason), (Pass::Shared, Code::FairWait));
    let bound = a.bound.as_ref().unwrap();
    assert_eq!((bound.role.as_str(), bound.held, bound.most), ("a", 70, 20));
}

#[test]
fn role_without_usage_goes_first() {
    let roles = [role("a", 100).holds(1).limited(99), role("b", 1)];
    let view = with_free(1, &roles);
    assert_eq!(full_round(&view).placements[0].role.as_str(), "b");
}

#[test]
fn band_precedes_priority() {
    let mut view = with_free(1, &[role("a", 1)]);
    let mut urgent = view.claims().next().unwrap().2.clone();
    urgent.priority = -1;
    urgent.terms = Terms::from(ClaimTerms {
        band: Band::Production,
        ..ClaimTerms::default()
    });
    let id = ClaimId::new("urgent").unwrap();
    view.patch(Change::Claim(framework_id(0), id.clone(), Some(urgent)));
    assert_eq!(full_round(&view).placements[0].claim, Some(id));
}

#[test]
fn claim_terms_restrict_borrowing() {
    // Memory is unmanaged. No role exceeds its CPU target while others want CPU.
    let with_terms = |terms: ClaimTerms| {
        let mut view = cluster(100, &[], &[role("a", 80).owns(30), role("b", 0).owns(50)]);
        let id = ClaimId::new("claim").unwrap();
        let mut claim = view.claim(framework_id(0), &id).unwrap().clone();
        claim.terms = terms.into();
        view.patch(Change::Claim(framework_id(0), id, Some(claim)));
        let round = settle(&mut view);
        (held(&view, "a", &Kind::Cpu), round.waiting)
    };
    let (held, waiting) = with_terms(ClaimTerms {
        no_reclaim: true,
        ..ClaimTerms::default()
    });
    assert_eq!(held, 30);
    assert_eq!(waiting[0].reason, Code::FairWait);
    let (held, _) = with_terms(ClaimTerms {
        stop_time: Some(Span::minutes(10)),
        ..ClaimTerms::default()
    });
    assert_eq!(
        held, 80,
        "within the target nobody asks how fast a task stops"
    );
}

fn limit(role: &Role) -> u64 {
    *role.quota.limit.get(&role.kind).unwrap_or(&u64::MAX)
}

proptest! {
    #![proptest_config(cases(150))]

    #[test]
    fn settled_rounds_are_sound(
        amount in 1_u64..300,
        roles in tree(),
    ) {
        let mut view = cluster(amount, &[], &roles);
        let round = settle(&mut view);
        let free = view.free().get(&Kind::Cpu);
        let targets = mete_allocator::targets(&view);
        let idle_reserve: u64 = targets.roles.values().map(|role| role.kept.get(&Kind::Cpu)).sum();
        let mut reasons: BTreeMap<_, Vec<&Waiting>> = BTreeMap::new();
        for entry in &round.waiting {
            reasons.entry(entry.framework).or_default().push(entry);
        }
        for (at, role) in (0..).zip(&roles) {
            let has = held(&view, &role.path, &Kind::Cpu);
            prop_assert!(has <= limit(role), "{}", role.path);
            let id = ClaimId::new("claim").unwrap();
            let remaining = view.claim(framework_id(at), &id).map_or(0, |claim| claim.remaining);
            let reported = reasons.remove(&framework_id(at)).unwrap_or_default();
            prop_assert_eq!(reported.len(), usize::from(remaining > 0), "{}", &role.path);
            let Some(reported) = reported.first() else {
                continue;
            };
            let of_quota = [Code::QuotaLimit, Code::FairWait, Code::QuotaBorrowExhausted];
            let listed = [Code::NoCapacity, Code::Order, Code::Infeasible];
            prop_assert!(of_quota.contains(&reported.reason) || listed.contains(&reported.reason));
            if let Some(bound) = &reported.bound {
                prop_assert!(bound.held + bound.want > bound.most, "{reported:?}");
            }
            let is_limited = reported.reason == Code::QuotaLimit;
            prop_assert!(
                is_limited || free <= idle_reserve,
                "{free} idle, {idle_reserve} reserved, {reported:?}"
            );
        }
    }

    #[test]
    fn direct_grants_match_rounds(
        amount in 1_u64..300,
        roles in tree(),
    ) {
        let mut view = cluster(amount, &[], &roles);
        settle(&mut view);
        let one = charge(&Kind::Cpu, 1);
        let idle = view.free().get(&Kind::Cpu);
        for (at, role) in (0..).zip(&roles) {
            let path = RolePath::new(&role.path).unwrap();
            let claim = view.claim(framework_id(at), &ClaimId::new("claim").unwrap());
            let id = ClaimId::new("claim").unwrap();
            let take = |terms| {
                let taking = DirectRequest {
                    framework: framework_id(at),
                    role: &path,
                    claim: terms,
                    charge: &one,
                    agent: agent_id(0),
                    left: &Resources::default(),
                };
                Direct::of(&view).take(&view, taking)
            };
            if let Some(claim) = claim.filter(|claim| claim.remaining > 0 && idle > 0) {
                prop_assert!(take(Some((&id, &*claim.terms))).is_err(), "{} of {idle}", role.path);
            }
            let has = held(&view, &role.path, &Kind::Cpu);
            prop_assert!(take(None).is_err() || has < limit(role), "{}", role.path);
        }
        // Only idle reserves remain in the end.
        let targets = mete_allocator::targets(&view);
        let idle_reserve: u64 = targets.roles.values().map(|role| role.kept.get(&Kind::Cpu)).sum();
        let mut direct = Direct::of(&view);
        let guest = RolePath::new("guest").unwrap();
        let taking = DirectRequest {
            framework: framework_id(0),
            role: &guest,
            claim: None,
            charge: &one,
            agent: agent_id(0),
            left: &Resources::default(),
        };
        let taken = (0..=idle).take_while(|_| direct.take(&view, taking).is_ok());
        let taken = u64::try_from(taken.count()).unwrap();
        if roles.iter().any(|role| role.quota != Default::default()) {
            let mut all = targets.roles.values();
            let is_short = all.any(|role| role.reserve.get(&Kind::Cpu) > role.held.get(&Kind::Cpu));
            prop_assert_eq!(
                taken,
                if idle_reserve == 0 && !is_short { idle + 1 } else { idle.saturating_sub(idle_reserve) }
            );
        }
    }

    #[test]
    fn random_rounds_converge_to_targets(amount in 1_u64..300, roles in level(false)) {
        let mut roles = roles;
        // A non-binding limit makes CPU managed.
        roles[0].quota.limit.entry(Kind::Cpu).or_insert(10_000);
        prop_assert_eq!(served(amount, &roles), divided(amount, &roles));
    }
}
