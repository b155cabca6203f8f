//! Node deactivation, by an operator or because the agent is flapping.

use mete_model::{AgentId, Code};
use mete_proto::framework::v1::event;
use mete_state::deactivation::FLAPPING;
use mete_state::{Command, Deactivation, Verdict};

use super::world::*;
use crate::request::Reply;

fn deactivation(world: &World, agent: &Agent) -> Option<Deactivation> {
    world.read(|state| {
        let agent = state.agent_of_key(agent.key).unwrap();
        agent.deactivation().cloned()
    })
}

fn order(world: &mut World, command: Command) {
    let answer = world.operate(command);
    let Ok(Reply::Applied { verdict, .. }) = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(verdict, Verdict::Done);
}

fn deactivate(world: &mut World, agent: AgentId, reason: &str) {
    let command = Command::DeactivateAgent {
        agent,
        pause: None,
        reason: reason.to_owned(),
        actor: actor(),
    };
    order(world, command);
}

fn reactivate(world: &mut World, agent: AgentId) {
    let actor = actor();
    order(world, Command::ReactivateAgent { agent, actor });
}

/// The stream breaks, and the agent is back at once.
fn flap(world: &mut World, agent: Agent) -> Agent {
    world.close_link(agent.link);
    world.reconnect_agent(agent, 4000, Vec::new())
}

#[test]
fn deactivation_rescinds_and_stops_offers() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let id = world.id_of(&agent);
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 1)]);
    let offers = framework.offers();

    deactivate(&mut world, id, "bad fan");
    assert_eq!(rescinds_in(&framework.receive()), [(1, "AGENT".to_owned())]);
    let verdicts = world.accept(&mut framework, &[offers[0].0], vec![launch("t", "c", 1000)]);
    assert_eq!(verdicts[0].code, Code::OfferRescinded);
    world.pass_alive(5000, &mut [&mut agent]);
    assert!(framework.offers().is_empty());

    reactivate(&mut world, id);
    world.pass_alive(2000, &mut [&mut agent]);
    assert_eq!(framework.offers().len(), 1);
}

#[test]
fn framework_is_notified_of_deactivation() {
    let mut world = World::new();
    let (agent, mut framework) = world.running();
    let id = world.id_of(&agent);
    deactivate(&mut world, id, "");
    let deactivations = |framework: &mut Framework| -> Vec<bool> {
        let events = framework.receive();
        let deactivations = events.iter().filter_map(|events| match &events.event {
            Some(event::Event::AgentChanged(changed)) => Some(changed.deactivated),
            _ => None,
        });
        deactivations.collect()
    };
    assert_eq!(deactivations(&mut framework), [true]);
    reactivate(&mut world, id);
    assert_eq!(deactivations(&mut framework), [false]);
}

#[test]
fn repeated_flapping_lengthens_deactivation() {
    let (mut world, mut agent, framework) = World::with_claim(4000, 1);
    let (mut offers, mut times) = (framework.offers().len(), Vec::new());
    for flaps in 1..=30 {
        agent = flap(&mut world, agent);
        world.pass_alive(20_000, &mut [&mut agent]);
        offers += framework.offers().len();
        let left_out = deactivation(&world, &agent);
        assert!(flaps >= 3 || left_out.is_none(), "after {flaps} only");
        if let Some(left_out) = left_out
            && times.last() != Some(&left_out.times)
        {
            assert_eq!(left_out.actor, FLAPPING);
            assert_eq!(left_out.reason, "lost 3 times within 10m");
            times.push(left_out.times);
        }
    }
    assert_eq!(times, [1, 2, 3, 4], "one, two, four and eight minutes");
    assert!(offers <= 12, "it was offered {offers} times");

    // Once it is stable, it gets work again.
    world.pass_alive(480_000, &mut [&mut agent]);
    assert_eq!(deactivation(&world, &agent), None);
    assert!(!framework.offers().is_empty());
}

#[test]
fn correlated_losses_are_not_flapping() {
    let mut world = World::new();
    let mut agents = vec![world.agent("n1", 4000), world.agent("n2", 4000)];
    for _ in 0..5 {
        agents = agents
            .into_iter()
            .map(|agent| flap(&mut world, agent))
            .collect();
        world.pass(2000);
    }
    for agent in &agents {
        assert_eq!(deactivation(&world, agent), None);
    }
}

#[test]
fn reactivation_resets_flap_history() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    for _ in 0..3 {
        agent = flap(&mut world, agent);
    }
    world.pass(1500);
    assert!(deactivation(&world, &agent).is_some());
    let id = world.id_of(&agent);
    reactivate(&mut world, id);
    for _ in 0..2 {
        agent = flap(&mut world, agent);
    }
    world.pass(1500);
    assert_eq!(deactivation(&world, &agent), None);
}
