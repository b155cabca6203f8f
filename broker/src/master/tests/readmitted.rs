//! An agent that comes back while it is being declared unreachable.

use mete_proto::agent::v1::master_message::Message;
use mete_state::command::AgentCondition;
use mete_state::{Command, State};

use super::pair::{Pair, Stream, at};
use super::world::*;

#[test]
fn return_before_loss_commits_readmits() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    assert_eq!(pair.condition(), AgentCondition::Ready);

    // It times out. Its new stream is welcomed before the loss applies.
    pair.pass(at(16_000));
    pair.take(Stream::new(2).hello(), at(16_010));
    // A confirmation round was in flight when it registered.
    pair.confirm(at(16_012));
    pair.confirm(at(16_015));
    let commands = pair.commit(at(16_020));
    assert!(
        matches!(commands[..], [Command::SetAgentCondition { .. }]),
        "{commands:?}"
    );
    assert_eq!(pair.condition(), AgentCondition::Unreachable);

    pair.commit(at(16_030));
    assert_eq!(pair.condition(), AgentCondition::Ready);
}

#[test]
fn welcome_after_loss_commits_readmits() {
    let mut pair = Pair::new();
    pair.take(Stream::new(1).hello(), at(0));
    pair.commit(at(0));
    pair.pass(at(16_000));
    pair.take(Stream::new(2).hello(), at(16_010));
    pair.commit(at(16_020));
    assert_eq!(pair.condition(), AgentCondition::Unreachable);

    // A confirmation round was in flight when it registered.
    pair.confirm(at(16_025));
    pair.confirm(at(16_027));
    pair.commit(at(16_030));
    assert_eq!(pair.condition(), AgentCondition::Ready);
}

#[test]
fn removed_agent_rejoins_without_its_runs() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let the_only = |world: &World| {
        let ready = |agent: &&mete_state::Agent| agent.condition == AgentCondition::Ready;
        let find = |state: &State| state.agents().find(ready).map(|agent| agent.id);
        world.read(find).expect("one is ready")
    };
    let before = the_only(&world);
    let remove = Command::RemoveAgent {
        agent: before,
        actor: actor(),
    };
    world.operate(remove).unwrap();

    let held = vec![held_run(&framework, "t")];
    let reconnected = world.reconnect_agent(agent, 8000, held);

    let messages = reconnected.receive();
    let Some(Message::Welcome(welcome)) = messages.first() else {
        panic!("{messages:?}");
    };
    assert_ne!(welcome.agent_id, before.to_string());
    assert_eq!(welcome.discard.len(), 1, "{welcome:?}");
    assert_ne!(the_only(&world), before);
}
