//! Network ports: the ledger, preemption and backfill.

use std::collections::BTreeMap;

use mete_model::quota::{Kind, RolePatch};
use mete_model::{Claim, ClaimTerms, Code, Inventory, Resources, Span, TaskPhase};

use super::world::*;
use crate::event::Event;
use crate::request::{AcceptLaunch, FrameworkAction, Grant, Refuse};

fn offer_ports(world: &mut World, agent: &Agent, ports: &str) {
    let inventory = Box::new(Inventory {
        total: cpu(4000).with_ports(ports.parse().unwrap()),
        boot_id: "boot".to_owned(),
        ..Inventory::default()
    });
    world.step(vec![Event::AgentInventory {
        link: agent.link,
        inventory,
    }]);
}

fn port_claim(role: &str, count: u16, fixed: &str) -> Claim {
    let mut claim = claim("c", role, 1000, 1);
    claim.shape = claim.shape.with_ports(count, fixed.parse().unwrap());
    claim
}

/// Grants a task of role `a` one CPU and these ports.
fn grant(world: &mut World, framework: &mut Framework, name: &str, ports: &str) -> Code {
    let task = AcceptLaunch {
        claim: None,
        agent: world.read(|state| state.agents().next().map(|it| it.id)),
        resources: cpu(1000).with_ports(ports.parse().unwrap()),
        ..launch(name, "none", 1000)
    };
    let grant = Grant {
        role: role("a"),
        launches: vec![task],
        each_alone: false,
        topology_epochs: BTreeMap::new(),
    };
    match world.call(framework, FrameworkAction::Grant(grant)) {
        Err(refusal) => refusal.code(),
        answer => launched(answer)[0].code,
    }
}

/// A node with four CPUs, where the tasks `80`, `81` and `82` hold all ports.
fn all_taken() -> (World, Agent, Framework) {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    offer_ports(&mut world, &agent, "80-82");
    let mut holder = world.framework("holder", &["a"]);
    for port in ["80", "81", "82"] {
        assert_eq!(grant(&mut world, &mut holder, port, port), Code::Ok);
    }
    (world, agent, holder)
}

#[test]
fn task_keeps_port_across_range_change() {
    let (mut world, mut agent, mut holder) = all_taken();
    for range in ["90", "80-82"] {
        offer_ports(&mut world, &agent, range);
        assert_ne!(grant(&mut world, &mut holder, "again", "81"), Code::Ok);
    }
    world.demand(&mut holder, vec![port_claim("a", 1, "")]);
    world.pass_alive(2000, &mut [&mut agent]);
    assert_eq!(holder.offers(), []);
    world.report(&agent, holder.id, "81", TaskPhase::Finished);
    let (id, offer) = holder.offers().remove(0);
    assert_eq!(offer.resources.unwrap().ports, "81");
    let without = world.accept(&mut holder, &[id], vec![launch("t", "c", 1000)]);
    assert_eq!(codes(&without), [Code::NotOffered]);
}

#[test]
fn only_port_holder_is_preempted() {
    for (range, count, fixed, expected) in [
        ("80-82", 0, "81", vec!["81"]),
        ("80-82", 0, "90", vec![]),
        ("81", 1, "", vec!["81"]),
    ] {
        let (mut world, mut agent, _holder) = all_taken();
        offer_ports(&mut world, &agent, range);
        let guarantee = BTreeMap::from([(Kind::Cpu, Some(4000))]);
        world.change_role(
            "b",
            RolePatch {
                guarantee,
                ..RolePatch::default()
            },
        );
        let mut owner = world.framework("owner", &["b"]);
        world.demand(&mut owner, vec![port_claim("b", count, fixed)]);
        world.pass_alive(3000, &mut [&mut agent]);
        let victims: Vec<String> = world.read(|state| {
            let victims = state.open_tickets().flat_map(|ticket| ticket.live());
            victims.map(|(_, it)| it.run.task.to_string()).collect()
        });
        assert_eq!(victims, expected, "{range} {count} {fixed}");
    }
}

#[test]
fn refused_accept_keeps_ticket() {
    let (mut world, mut agent, holder) = all_taken();
    let guarantee = BTreeMap::from([(Kind::Cpu, Some(4000))]);
    world.change_role(
        "b",
        RolePatch {
            guarantee,
            ..RolePatch::default()
        },
    );
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![port_claim("b", 0, "81")]);
    world.pass_alive(3000, &mut [&mut agent]);
    world.report(&agent, holder.id, "81", TaskPhase::Finished);
    world.pass(100);
    let (id, _) = owner.offers().remove(0);
    // What the RPC layer sends after an invalid accept.
    let release = FrameworkAction::Decline {
        offers: vec![id],
        reason: String::new(),
        refuse: Refuse::Backoff,
    };
    world.call(&mut owner, release).unwrap();
    let without_port = world.accept(&mut owner, &[id], vec![launch("t", "c", 1000)]);
    assert_eq!(codes(&without_port), [Code::NotOffered]);
    world.pass(100);
    assert_eq!(world.read(|state| state.open_tickets().count()), 1);
}

#[test]
fn waiting_for_service_port_reserves_nothing() {
    for (mut blocked, offers) in [(claim("c", "a", 2000, 1), 0), (port_claim("a", 0, "81"), 1)] {
        let (mut world, mut agent, mut holder) = all_taken();
        blocked.terms = ClaimTerms {
            reserve_after: Some(Span::ZERO),
            ..ClaimTerms::default()
        }
        .into();
        world.demand(&mut holder, vec![blocked]);
        world.pass_alive(2000, &mut [&mut agent]);
        world.demand(&mut holder, vec![claim("later", "a", 1000, 1)]);
        assert_eq!(holder.offers().len(), offers);
    }
}

#[test]
fn released_ports_go_last() {
    let (mut world, agent, mut holder) = all_taken();
    for port in ["81", "80", "82"] {
        world.report(&agent, holder.id, port, TaskPhase::Finished);
        world.pass(100);
    }
    world.demand(&mut holder, vec![port_claim("a", 1, "")]);
    let (_, offer) = holder.offers().remove(0);
    assert_eq!(offer.resources.unwrap().ports, "81");

    let task = AcceptLaunch {
        resources: Resources::default(),
        ..launch("t", "c", 1000)
    };
    let direct = super::grants::grant("a", world.id_of(&agent), vec![task]);
    assert_eq!(
        codes(&launched(world.call(&mut holder, direct))),
        [Code::Ok]
    );
    let granted = world.read(|state| state.run(holder.id, &run("t")).unwrap().resources.clone());
    assert_eq!(granted.ports().to_string(), "81");
}

#[test]
fn preemptor_avoids_released_port() {
    let (mut world, mut agent, mut holder) = all_taken();
    offer_ports(&mut world, &agent, "70-83");
    assert_eq!(grant(&mut world, &mut holder, "83", "83"), Code::Ok);
    let guarantee = BTreeMap::from([(Kind::Cpu, Some(4000))]);
    world.change_role(
        "b",
        RolePatch {
            guarantee,
            ..RolePatch::default()
        },
    );
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![port_claim("b", 1, "")]);
    world.pass_alive(3000, &mut [&mut agent]);
    let victim = world.read(|state| {
        let mut victims = state.open_tickets().flat_map(|ticket| ticket.live());
        victims.next().unwrap().1.run.task.to_string()
    });
    world.report(&agent, holder.id, &victim, TaskPhase::Finished);
    world.pass(100);

    let (id, offer) = owner.offers().remove(0);
    assert_eq!(offer.resources.unwrap().ports, "79");
    let task = AcceptLaunch {
        resources: Resources::default(),
        ..launch("t", "c", 1000)
    };
    assert_eq!(
        codes(&world.accept(&mut owner, &[id], vec![task])),
        [Code::Ok]
    );
    assert_eq!(world.read(|state| state.open_tickets().count()), 0);
}
