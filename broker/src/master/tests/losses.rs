//! Losses of agents and frameworks are recorded even if logging fails at first or the loop is busy.

use std::sync::Arc;

use mete_model::{FrameworkId, NodeKey, TaskPhase};
use mete_state::AgentCondition;
use tokio::sync::oneshot;

use super::world::*;
use crate::event::Event;

fn is_disconnected(world: &World, framework: FrameworkId) -> bool {
    world.read(|state| state.framework(framework).unwrap().away.is_some())
}

#[test]
fn agent_loss_is_logged_after_full_disk() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    world.close_link(agent.link);
    world.fill_disk(true);
    world.pass(20_000);
    assert_eq!(world.condition(agent.key), AgentCondition::Ready);

    world.fill_disk(false);
    world.pass(2000);
    assert_eq!(world.condition(agent.key), AgentCondition::Unreachable);
}

#[test]
fn reconnect_cancels_unlogged_loss() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let key = agent.key;
    world.close_link(agent.link);
    world.fill_disk(true);
    world.pass(20_000);
    let mut reconnected = world.reconnect_agent(agent, 4000, Vec::new());
    let revision = world.read(mete_state::State::revision);

    world.fill_disk(false);
    world.pass_alive(5000, &mut [&mut reconnected]);
    assert_eq!(world.condition(key), AgentCondition::Ready);
    let now = world.read(mete_state::State::revision);
    assert_eq!(now, revision, "nothing was logged");
}

#[test]
fn close_during_admission_times_out() {
    let mut world = World::new();
    let key = NodeKey(uuid::Uuid::from_u128(1));
    let hello = world.hello(key, "n1", 4000, Vec::new());
    let link = hello.link;
    world.step(vec![hello.event, Event::AgentClosed { link }]);
    assert_eq!(world.condition(key), AgentCondition::Ready);
    world.pass(17_000);
    assert_eq!(world.condition(key), AgentCondition::Unreachable);
}

#[test]
fn disconnect_is_logged_after_full_disk() {
    let mut world = World::new();
    let framework = world.framework("f", &["a"]);
    // Past the reconnection window.
    world.pass(16_000);
    world.fill_disk(true);
    world.close_stream(framework.stream);
    world.pass(3000);
    assert!(!is_disconnected(&world, framework.id));

    world.fill_disk(false);
    world.pass(3000);
    assert!(is_disconnected(&world, framework.id));
}

#[test]
fn old_close_does_not_override_new_stream() {
    let mut world = World::new();
    let framework = world.framework("f", &["a"]);
    let newer = world.subscription("f", &["a"], framework.incarnation);
    let (reply, mut answer) = oneshot::channel();
    world.step(vec![
        newer.event(reply),
        Event::StreamClosed {
            stream: framework.stream,
        },
    ]);
    assert_eq!(answer.try_recv().unwrap().unwrap(), framework.id);
    assert!(!is_disconnected(&world, framework.id), "it has a stream");
    assert!(!Arc::clone(&newer.outbox).is_closed());
    world.pass(17_000);
    assert!(!is_disconnected(&world, framework.id));
}

#[test]
fn unreachable_since_survives_failover() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let known = |world: &World| {
        world.read(|state| {
            let agent = state.agent_of_key(agent.key).unwrap();
            (agent.condition, agent.since)
        })
    };
    world.close_link(agent.link);
    world.pass(20_000);
    let (condition, since) = known(&world);
    assert_eq!(condition, AgentCondition::Unreachable);

    for _ in 0..3 {
        // Under each leader it stays disconnected for longer than the timeout.
        world = world.restart();
        world.pass(40_000);

        assert_eq!(known(&world), (AgentCondition::Unreachable, since));
    }
    let run = world.read(|state| {
        let run = state.run(framework.id, &run("t")).unwrap();
        run.phase
    });
    assert_eq!(run, TaskPhase::Running, "nobody has said that it ended");
}
