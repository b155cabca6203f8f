//! Tests that direct grants and plain offers follow the rules of owned nodes.

use mete_allocator::reference::{agent_id, framework_id};
use mete_allocator::{Change, Direct, DirectRequest, Tenancy, View};
use mete_model::quota::Kind;
use mete_model::{ClaimId, ClaimTerms, Resources, RolePath};

use crate::support::full_round;
use crate::targets::tree::{charge, cluster, role};

const NODE: u64 = 1 << 30;

/// Role a asks for its guarantee of CPUs. Agent 0 is unowned, and role c owns agent 1.
fn two_nodes(guarantee: u64) -> View {
    let roles = [
        role("a", guarantee.try_into().unwrap()).owns(guarantee),
        role("b", 0),
        role("c", 0),
    ];
    let mut view = cluster(NODE, &[("gpu", 1000)], &roles);
    let agent = view.agent(agent_id(0)).cloned();
    view.patch(Change::Agent(agent_id(1), agent));
    let tenancy = Tenancy {
        owner: RolePath::new("c").ok(),
        ..Tenancy::default()
    };
    view.patch(Change::Tenancy(agent_id(1), Some(tenancy)));
    view
}

#[test]
fn no_reclaim_never_borrows() {
    let view = two_nodes(1000);
    let mut task = charge(&Kind::Cpu, 1000);
    task.add(&charge(&"gpu".parse().unwrap(), 1000));
    let (path, id) = (RolePath::new("a").unwrap(), ClaimId::new("gpu").unwrap());
    for (no_reclaim, agent, is_granted) in [(true, 0, true), (true, 1, false), (false, 1, true)] {
        let terms = ClaimTerms {
            no_reclaim,
            ..ClaimTerms::default()
        };
        let request = DirectRequest {
            framework: framework_id(0),
            role: &path,
            claim: Some((&id, &terms)),
            charge: &task,
            agent: agent_id(agent),
            left: &Resources::default(),
        };
        let result = Direct::of(&view).take(&view, request);
        assert_eq!(result.is_ok(), is_granted, "{no_reclaim} on {agent}");
    }
}

#[test]
fn plain_offers_spare_guarantees() {
    for spare in [0, 1000] {
        let mut view = two_nodes(NODE - spare);
        let mut capped = view.framework(framework_id(0)).unwrap().clone();
        capped.offered = charge(&Kind::Cpu, 2 * NODE);
        view.patch(Change::Framework(framework_id(0), Some(capped)));
        let mut taker = view.framework(framework_id(1)).unwrap().clone();
        taker.plain_offers = true;
        view.patch(Change::Framework(framework_id(1), Some(taker)));

        let offers = full_round(&view).placements;
        let outside = offers.iter().filter(|it| it.agent == agent_id(0));
        assert_eq!(outside.map(|it| it.resources.cpu.0).sum::<u64>(), spare);
        assert!(!offers.is_empty());
    }
}

#[test]
fn sibling_keeps_its_part() {
    let roles = [
        role("lab", 0),
        role("lab/a", NODE.try_into().unwrap()),
        role("lab/b", 0),
    ];
    let mut view = cluster(NODE, &[], &roles);
    let tenancy = Tenancy {
        owner: RolePath::new("lab").ok(),
        ..Tenancy::default()
    };
    view.patch(Change::Tenancy(agent_id(0), Some(tenancy)));
    let mut capped = view.framework(framework_id(1)).unwrap().clone();
    capped.offered = charge(&Kind::Cpu, NODE);
    view.patch(Change::Framework(framework_id(1), Some(capped)));
    let mut taker = view.framework(framework_id(2)).unwrap().clone();
    taker.plain_offers = true;
    view.patch(Change::Framework(framework_id(2), Some(taker)));

    // Taking plain offers counts as a demand for one CPU.
    let offers = full_round(&view).placements;
    let offered: u64 = offers.iter().map(|it| it.resources.cpu.0).sum();
    assert_eq!(offered, 1000);
    for (cpu, is_granted) in [(1000, true), (2000, false)] {
        let request = DirectRequest {
            framework: framework_id(2),
            role: &RolePath::new("lab/b").unwrap(),
            claim: None,
            charge: &charge(&Kind::Cpu, cpu),
            agent: agent_id(0),
            left: &Resources::default(),
        };
        let result = Direct::of(&view).take(&view, request);
        assert_eq!(result.is_ok(), is_granted, "{cpu}");
    }
}
