//! Two agents for one node: a second host with its name, or a clone with its key.

use mete_model::{Code, NodeKey, TaskPhase};
use mete_proto::agent::v1::master_message::Message;
use mete_state::AgentCondition;

use super::world::*;
use crate::event::Event;

/// The reply to an agent with the same name and another key.
fn second(world: &mut World, name: &str) -> Vec<Message> {
    let hello = world.hello(NodeKey(uuid::Uuid::from_u128(999)), name, 8000, Vec::new());
    world.step(vec![hello.event]);
    queued(&hello.outbox)
}

/// The code and the retry delay of a refusal.
fn refused(messages: &[Message]) -> Option<(String, u64)> {
    match messages {
        [Message::Redirect(redirect)] => Some((redirect.code.clone(), redirect.retry_after_ms)),
        _ => None,
    }
}

fn phase(world: &World, framework: &Framework) -> TaskPhase {
    world.read(|state| {
        let run = state.run(framework.id, &run("t"));
        run.unwrap().phase
    })
}

#[test]
fn recovering_agent_keeps_its_name() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let mut world = world.restart();
    world.pass(1000);

    let (code, retry_after) = refused(&second(&mut world, "n1")).expect("it is turned away");
    assert_eq!(code, Code::Busy.as_str());
    assert!((500..=5000).contains(&retry_after), "{retry_after}");

    let agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    assert!(matches!(agent.receive()[0], Message::Welcome(_)));
    assert_eq!(phase(&world, &framework), TaskPhase::Running);
}

#[test]
fn unreachable_node_with_runs_keeps_name() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let refusal = refused(&second(&mut world, "n1")).expect("the first one is connected");
    assert_eq!(refusal.0, Code::InUse.as_str());

    world.close_link(agent.link);
    world.pass(10_000);
    let (code, retry_after) = refused(&second(&mut world, "n1")).expect("it may come back");
    assert_eq!(code, Code::Busy.as_str());
    assert_eq!(phase(&world, &framework), TaskPhase::Running);

    world.pass(retry_after + 500);
    let condition = world.condition(agent.key);
    assert_eq!(condition, AgentCondition::Unreachable);
    let (code, _) = refused(&second(&mut world, "n1")).expect("its task may still run");
    assert_eq!(code, Code::InUse.as_str());
    assert_eq!(phase(&world, &framework), TaskPhase::Running);
}

#[test]
fn idle_unreachable_node_is_replaced() {
    let mut world = World::new();
    let agent = world.agent("n1", 8000);
    world.close_link(agent.link);
    world.pass(16_000);
    assert!(matches!(second(&mut world, "n1")[0], Message::Welcome(_)));
}

/// Registers as n1 from the given boot and address, and returns the answer.
fn register(world: &mut World, key: NodeKey, boot: &str, address: &str) -> Vec<Message> {
    let mut hello = world.hello(key, "n1", 8000, Vec::new());
    if let Event::AgentHello { hello, .. } = &mut hello.event {
        boot.clone_into(&mut hello.inventory.boot_id);
        address.clone_into(&mut hello.inventory.node_address);
    }
    world.step(vec![hello.event]);
    queued(&hello.outbox)
}

#[test]
fn wiped_host_needs_identifying_address() {
    for (first, second, is_admitted) in [
        ("10.0.0.1:7444", "10.0.0.1:7000", true),
        ("10.0.0.1:7444", "10.0.0.2:7444", false),
        ("127.0.0.1:7444", "127.0.0.1:7444", false),
    ] {
        let mut world = World::new();
        let (agent, framework) = world.running();
        let mut hello = world.hello(agent.key, "n1", 8000, vec![held_run(&framework, "t")]);
        if let Event::AgentHello { hello, .. } = &mut hello.event {
            first.clone_into(&mut hello.inventory.node_address);
        }
        world.step(vec![hello.event]);
        world.pass(16_000);

        let key = NodeKey(uuid::Uuid::from_u128(999));
        let answer = register(&mut world, key, "other", second);
        assert_eq!(refused(&answer).is_none(), is_admitted, "{second}");
        let is_lost = phase(&world, &framework) == TaskPhase::Lost;
        assert_eq!(is_lost, is_admitted, "{second}");
    }
}

#[test]
fn heartbeat_of_original_rejects_clone() {
    let mut world = World::new();
    let (mut agent, framework) = world.running();
    let key = agent.key;
    let code = |world: &mut World| refused(&register(world, key, "other", "")).map(|it| it.0);
    assert_eq!(code(&mut world).as_deref(), Some("BUSY"));
    world.pass_alive(4000, &mut [&mut agent]);
    assert_eq!(code(&mut world).as_deref(), Some("DUPLICATE_AGENT"));
    assert_eq!(phase(&world, &framework), TaskPhase::Running);
}

#[test]
fn clone_is_refused_after_failover() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let mut world = world.restart();
    world.pass(1000);
    assert!(refused(&register(&mut world, agent.key, "other", "")).is_some());
    let agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    assert!(matches!(agent.receive()[0], Message::Welcome(_)));
    assert_eq!(phase(&world, &framework), TaskPhase::Running);
}

#[test]
fn rebooted_node_waits_for_old_stream() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    for _ in 0..2 {
        let (code, _) = refused(&register(&mut world, agent.key, "other", "")).expect("not yet");
        assert_eq!(code, Code::Busy.as_str());
        world.pass(8000);
    }
    let answer = register(&mut world, agent.key, "other", "");
    assert!(matches!(answer[0], Message::Welcome(_)));
    assert_eq!(phase(&world, &framework), TaskPhase::Lost);
}

#[test]
fn unlogged_loss_blocks_replacement() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    world.close_link(agent.link);
    world.fill_disk(true);
    world.pass(20_000);
    let (code, _) = refused(&second(&mut world, "n1")).expect("it may come back");
    assert_eq!(code, Code::Busy.as_str());
    world.fill_disk(false);
    let agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    assert!(matches!(agent.receive()[0], Message::Welcome(_)));
    assert_eq!(phase(&world, &framework), TaskPhase::Running);
}

#[test]
fn long_timeout_does_not_block_reboot() {
    let mut world = World::new();
    let (agent, _framework) = world.running();
    let hour = mete_model::Span::seconds(3600);
    let restarted = world.restart_with(|config| config.timing.silence = hour);
    let mut world = restarted.unwrap();
    world.pass(20_000);
    let answer = register(&mut world, agent.key, "other", "");
    assert!(matches!(answer[0], Message::Welcome(_)));
}
