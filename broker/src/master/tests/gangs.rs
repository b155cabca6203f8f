//! Gangs: one bundle over several agents, accepted or lost as a whole.

use mete_model::{ClaimTerms, Code, OfferId, TaskPhase, Terms};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::framework::v1 as wire;

use super::world::*;
use crate::request::AcceptLaunch;

/// Two agents of two CPUs, and a framework that wants `min` tasks of one CPU together.
fn with_gang(min: u32, count: u32) -> (World, [Agent; 2], Framework) {
    let mut world = World::new();
    world.pass(1000);
    let agents = ["n1", "n2"].map(|name| world.agent(name, 2000));
    let mut framework = world.framework("f", &["a"]);
    want(&mut world, &mut framework, min, count);
    (world, agents, framework)
}

fn want(world: &mut World, framework: &mut Framework, min: u32, count: u32) {
    let mut claim = gang_claim("c", "a", min);
    claim.count = count;
    world.demand(framework, vec![claim]);
}

/// One launch for each slot of the offers, in their order.
fn launches(offers: &[(OfferId, wire::Offer)]) -> Vec<AcceptLaunch> {
    let slots = offers.iter().flat_map(|(_, offer)| {
        let agent = offer.agent_id.parse().unwrap();
        (0..offer.slots).map(move |_| agent)
    });
    let numbered = (0..).zip(slots);
    numbered
        .map(|(number, agent)| AcceptLaunch {
            agent: Some(agent),
            ..launch(&format!("t{number}"), "c", 1000)
        })
        .collect()
}

#[test]
fn any_offer_accepts_whole_bundle() {
    let (mut world, agents, mut framework) = with_gang(4, 4);
    let offers = framework.offers();
    assert_eq!(offers.len(), 2, "{offers:?}");
    let first = offers[0].1.id;
    for (_, offer) in &offers {
        assert_eq!((offer.bundle, offer.bundle_offers), (first, 2));
    }

    let part = launches(&offers[..1]);
    let verdicts = world.accept(&mut framework, &[offers[0].0], part);
    assert_eq!(codes(&verdicts), [Code::GangBelowMinimum; 2]);
    assert!(agents.iter().all(|agent| agent.starts().is_empty()));

    world.pass(1000);
    let offers = framework.offers();
    let all = launches(&offers);
    let verdicts = world.accept(&mut framework, &[offers[1].0], all);
    assert_eq!(codes(&verdicts), [Code::Ok; 4]);
    assert!(agents.iter().all(|agent| agent.starts().len() == 2));
}

#[test]
fn agent_loss_rescinds_whole_bundle() {
    let (mut world, [first, mut second], framework) = with_gang(4, 4);
    assert_eq!(framework.offers().len(), 2);

    world.pass_alive(60_000, &mut [&mut second]);

    let rescinded = rescinds_in(&framework.receive());
    assert!(
        rescinded.is_empty() || rescinded[0].0 == 2,
        "{rescinded:?} of {}",
        first.name
    );
    assert!(world.leader().book().is_empty());
}

#[test]
fn elastic_gang_starts_with_all_that_fit() {
    let (mut world, _agents, mut framework) = with_gang(2, 5);
    let offers = framework.offers();
    let verdicts = world.accept(&mut framework, &[offers[0].0], launches(&offers));
    assert_eq!(codes(&verdicts), [Code::Ok; 4]);
}

#[test]
fn lost_and_elastic_tasks_are_offered() {
    let (mut world, agents, mut framework) = with_gang(2, 2);
    let offers = framework.offers();
    let all = launches(&offers);
    assert_eq!(all.len(), 2, "one agent has room for two: {offers:?}");
    let ids: Vec<OfferId> = offers.iter().map(|(id, _)| *id).collect();
    assert_eq!(
        codes(&world.accept(&mut framework, &ids, all)),
        [Code::Ok; 2]
    );

    // A third that is added later starts alone, wherever it fits.
    want(&mut world, &mut framework, 2, 3);
    let third = framework.offers();
    assert_eq!(third.len(), 1, "{third:?}");
    assert_eq!((third[0].1.slots, third[0].1.bundle), (1, None));

    let more = vec![launch("t9", "c", 1000)];
    let verdicts = world.accept(&mut framework, &[third[0].0], more);
    assert_eq!(codes(&verdicts), [Code::Ok]);

    // Two of three are lost, and two more are wanted: one of them makes the gang whole again.
    let at = agents.iter().find(|agent| agent.starts().len() == 2);
    for name in ["t0", "t1"] {
        world.report(at.unwrap(), framework.id, name, TaskPhase::Failed);
    }
    want(&mut world, &mut framework, 2, 5);
    world.pass(1000);
    let repaired = framework.offers();
    assert_eq!(repaired.len(), 1, "{repaired:?}");
    assert_eq!((repaired[0].1.slots, repaired[0].1.bundle), (1, None));
}

#[test]
fn incomplete_gang_has_priority() {
    let (mut world, agents, mut framework) = with_gang(2, 2);
    let offers = framework.offers();
    let verdicts = world.accept(&mut framework, &[offers[0].0], launches(&offers));
    assert_eq!(codes(&verdicts), [Code::Ok; 2]);
    let mut other = claim("d", "a", 1000, 2);
    other.priority = 5;
    world.demand(&mut framework, vec![other.clone()]);
    for name in ["u0", "u1"] {
        // One at a time, because offers are capped at a quarter of the cluster.
        let offers = framework.offers();
        let more = vec![launch(name, "d", 1000)];
        let verdicts = world.accept(&mut framework, &[offers[0].0], more);
        assert_eq!(codes(&verdicts), [Code::Ok]);
    }
    other.count = 3;
    world.demand(&mut framework, vec![other]);
    want(&mut world, &mut framework, 2, 3);
    assert!(framework.offers().is_empty(), "all is taken");

    let at = agents.iter().find(|agent| agent.starts()[0] == "t0");
    world.report(at.unwrap(), framework.id, "t0", TaskPhase::Failed);
    world.pass(1000);
    let offers = framework.offers();
    assert_eq!(offers.len(), 1, "{offers:?}");
    assert_eq!(offers[0].1.claim, "c");
}

/// The tasks whose gates the master has opened on this agent.
fn opened(agent: &Agent) -> Vec<String> {
    let messages = agent.receive().into_iter();
    let opened = messages.filter_map(|message| {
        if let Message::OpenGates(open) = message {
            Some(open.runs)
        } else {
            None
        }
    });
    let runs = opened.flatten().filter_map(|run| run.run);
    runs.map(|run| run.task).collect()
}

#[test]
fn start_gate_survives_failover() {
    let (mut world, agents, mut framework) = with_gang(4, 4);
    let mut claim = claim("c", "a", 1000, 4);
    claim.terms = Terms::from(ClaimTerms {
        min: 4,
        barrier: true,
        ..ClaimTerms::default()
    });
    world.demand(&mut framework, vec![claim]);
    world.pass(1000);
    let offers = framework.offers();
    let last = offers.iter().rev().take(2).cloned().collect::<Vec<_>>();
    let verdicts = world.accept(&mut framework, &[last[0].0], launches(&last));
    assert_eq!(codes(&verdicts), [Code::Ok; 4]);
    let tasks = agents.each_ref().map(Agent::starts);

    let ready = |name: &String| status(name, 1, TaskPhase::Starting);
    for name in &tasks[0] {
        world.status(&agents[0], framework.id, ready(name));
    }
    world.status(&agents[1], framework.id, ready(&tasks[1][0]));
    assert!(agents.iter().all(|agent| opened(agent).is_empty()));
    world.status(&agents[1], framework.id, ready(&tasks[1][1]));
    assert_eq!(agents.each_ref().map(opened), tasks);

    // The next leader resends it to an agent that missed it.
    let [first, _] = agents;
    let mut world = world.restart();
    let held = tasks[0].iter().map(|name| mete_state::command::HeldRun {
        phase: TaskPhase::Starting,
        ..held_run(&framework, name)
    });
    let first = world.reconnect_agent(first, 2000, held.collect());
    assert_eq!(opened(&first), tasks[0]);
}

/// Each gang needs more than half of the cluster. One runs, and the other holds nothing.
#[test]
fn competing_gangs_do_not_deadlock() {
    let (mut world, agents, mut first) = with_gang(3, 3);
    let mut second = world.framework("g", &["b"]);
    world.demand(&mut second, vec![gang_claim("c", "b", 3)]);
    world.pass(1000);
    let offers = first.offers();
    assert!(second.offers().is_empty());
    let verdicts = world.accept(&mut first, &[offers[0].0], launches(&offers));
    assert_eq!(codes(&verdicts), [Code::Ok; 3]);
    world.pass(2000);
    assert!(second.offers().is_empty());
    assert!(world.leader().book().is_empty());

    for agent in &agents {
        for name in agent.starts() {
            world.report(agent, first.id, &name, TaskPhase::Finished);
        }
    }
    world.pass(1000);
    let slots = second
        .offers()
        .iter()
        .map(|(_, offer)| offer.slots)
        .sum::<u32>();
    assert_eq!(slots, 3);
}

#[test]
fn oversized_gang_holds_nothing() {
    let (mut world, _agents, framework) = with_gang(5, 5);
    world.pass(2000);
    assert!(framework.offers().is_empty());
    let leader = world.leader();
    assert!(leader.book().is_empty());
    let record = leader.reasons().get(framework.id, &"c".parse().unwrap());
    assert_eq!(record.unwrap().reason, Code::Infeasible);
}
