//! Failures in fair-share targets and ordering that users of other schedulers have reported.

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, ClaimView, RoleView, View, targets};
use mete_model::quota::Kind;
use mete_model::{Bytes, ClaimId, MilliCpu, RolePath, Shape};

use crate::support::{claim_view, cpu_shape, full_round};
use crate::targets::order::settle;
use crate::targets::tree::{cluster, divided, role, target};

/// Adds a claim for memory.
fn claim_memory(view: &mut View, framework: u32, path: &str, units: u32) {
    let shape = Shape {
        memory: Bytes(1),
        ..Shape::default()
    };
    let claim = claim_view(RolePath::new(path).unwrap(), shape, units);
    let id = ClaimId::new("memory").unwrap();
    let change = Change::Claim(framework_id(framework), id, Some(claim));
    view.patch(change);
}

#[test]
fn limit_affects_only_its_kind() {
    let roles = [role("a", 1000).limited(80), role("b", 1000).limited(20)];
    let mut view = cluster(100, &[], &roles);
    for (at, (role, memory)) in (0..).zip(roles.iter().zip([40, 60])) {
        let mut quota = role.quota.clone();
        quota.limit.insert(Kind::Memory, memory);
        let path = RolePath::new(&role.path).unwrap();
        view.patch(Change::Role(path, Some(RoleView { quota })));
        claim_memory(&mut view, at, &role.path, 1000);
    }
    let targets = targets(&view);
    let of = |path| ["cpu", "mem"].map(|kind| target(&targets, path, kind));
    assert_eq!((of("a"), of("b")), ([80, 40], [20, 60]));
}

#[test]
fn unused_share_is_lent_at_once() {
    assert_eq!(
        divided(4000, &[role("a", 250), role("b", 4000)]),
        [250, 3750]
    );
    assert_eq!(divided(8, &[role("a", 8).owns(8), role("b", 0)]), [8, 0]);
    let pair = |b| [role("a", 0).owns(5).holds(10), role("b", b).owns(5)];
    assert_eq!(divided(10, &pair(0)), [10, 0]);
    assert_eq!(divided(10, &pair(5)), [5, 5]);
    let with_weight = |weight| [role("a", 100).weighs(weight), role("b", 100)];
    assert_eq!(divided(100, &with_weight(1000)), [50, 50]);
    assert_eq!(divided(100, &with_weight(3000)), [75, 25]);
}

#[test]
fn draining_agents_are_not_divided() {
    let roles = [role("a", 100).owns(50), role("b", 100).owns(50)];
    let mut view = cluster(10, &[], &roles);
    let agent = view.agent(agent_id(0)).unwrap().clone();
    for at in 1..10 {
        let mut agent = agent.clone();
        agent.active = at < 7;
        agent.schedulable = at < 7;
        view.patch(Change::Agent(agent_id(at), Some(agent)));
    }
    let targets = targets(&view);
    let parts = ["a", "b"].map(|path| target(&targets, path, "cpu"));
    assert_eq!(parts, [35, 35]);
}

#[test]
fn furthest_below_guarantee_goes_first() {
    let roles = [
        role("a", 1).owns(100).holds(50),
        role("b", 1).owns(300).holds(100),
    ];
    let mut view = cluster(400, &[], &roles);
    let mut agent = view.agent(agent_id(0)).unwrap().clone();
    agent.free.cpu = MilliCpu(1);
    view.patch(Change::Agent(agent_id(0), Some(agent)));
    let round = full_round(&view);
    assert_eq!(round.placements[0].role.as_str(), "b");
}

#[test]
fn serves_long_queue_in_one_round() {
    let mut view = cluster(1000, &[], &[role("a", 0)]);
    for at in 0..536 {
        let claim = ClaimView {
            priority: i32::try_from(at % 3).unwrap(),
            submitted: at,
            ..claim_view(RolePath::new("a").unwrap(), cpu_shape(1), 1)
        };
        let id = ClaimId::new(&format!("one-{at}")).unwrap();
        view.patch(Change::Claim(framework_id(0), id, Some(claim)));
    }
    // A quarter of the cluster is offered at a time.
    let round = full_round(&view);
    assert_eq!(round.placements.iter().map(|it| it.slots).sum::<u32>(), 250);
    assert!(settle(&mut view).waiting.is_empty());
}

#[test]
fn device_limit_affects_only_its_class() {
    let (a, b) = ("gpu/a", "gpu/b");
    let roles = [role("r", 1).of(a).limited(1).holds(1), role("r/x", 1).of(b)];
    let mut view = cluster(0, &[(a, 2), (b, 1)], &roles);
    settle(&mut view);
    let held = view.held(&RolePath::new("r/x").unwrap());
    assert_eq!(held.get(&b.parse().unwrap()), 1);
}
