//! A framework that stops reading its stream while its agents disconnect and return.

use mete_model::{Span, TaskPhase};
use mete_proto::framework::v1::{self as wire, event};
use mete_state::Command;

use super::world::*;
use crate::event::Event;
use crate::session::OUTBOX_BYTES;

/// An event that fills the outbox, so that later durable events are dropped.
fn filler() -> wire::Event {
    wire::Event {
        revision: 1,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: Some(event::Event::AgentChanged(wire::AgentChanged {
            node: "x".repeat(OUTBOX_BYTES),
            ..wire::AgentChanged::default()
        })),
    }
}

/// The agent conditions in these events, each with its revision.
fn conditions(received: &[wire::Event]) -> Vec<(u64, wire::AgentCondition)> {
    let changes = received
        .iter()
        .filter_map(|received| match &received.event {
            Some(event::Event::AgentChanged(changed)) if changed.node.len() < 100 => {
                Some((received.revision, changed.condition()))
            }
            _ => None,
        });
    changes.collect()
}

/// The agent is lost and reconnects while the outbox is full.
fn reconnect_while_full(world: &mut World, agent: Agent, framework: &Framework) -> Agent {
    let put = |queue: &mut crate::session::framework::FrameworkQueue| {
        queue.push_durable(filler(), None).queued
    };
    assert!(framework.outbox.put(put));
    world.pass(16_000);
    let held = held_run(framework, "t");
    world.reconnect_agent(agent, 8000, vec![held])
}

fn drained(world: &mut World, framework: &Framework) -> Vec<wire::Event> {
    world.step(vec![Event::StreamDrained {
        stream: framework.stream,
    }]);
    framework.receive()
}

#[test]
fn missed_condition_is_resent_after_drain() {
    let mut world = World::new();
    let (agent, mut framework) = world.running();
    let before = world.read(mete_state::State::revision);
    let _agent = reconnect_while_full(&mut world, agent, &framework);
    assert_eq!(conditions(&framework.receive()), [], "there was no room");
    world.demand(&mut framework, vec![claim("d", "a", 99_000, 1)]);

    let changes = conditions(&drained(&mut world, &framework));

    let [(revision, wire::AgentCondition::Ready)] = changes[..] else {
        panic!("the agent is ready: {changes:?}");
    };
    let now = world.read(mete_state::State::revision);
    assert!(
        before < revision && revision < now,
        "{before} {revision} {now}"
    );
    // It is resent only once.
    assert_eq!(conditions(&drained(&mut world, &framework)), []);

    // A process that received only a part resumes from an earlier revision.
    let incarnation = framework.incarnation;
    let resumed = world.try_resume("f", &["a"], incarnation, revision - 1);
    let opening = resumed.unwrap().receive();
    let runs: usize = opening
        .iter()
        .map(|received| match &received.event {
            Some(event::Event::Snapshot(page)) => page.runs.len(),
            _ => 0,
        })
        .sum();
    assert_eq!(runs, 1, "with the condition of its agent");
}

#[test]
fn drain_cancellation_is_resent() {
    let victims = |events: Vec<wire::Event>| -> Vec<usize> {
        let notices = events.into_iter().filter_map(|it| match it.event {
            Some(event::Event::Reclaim(notice)) => Some(notice.runs.len()),
            _ => None,
        });
        notices.collect()
    };
    let mut world = World::new();
    let (agent, framework) = world.running();
    let (agent, actor) = (world.id_of(&agent), "ops".to_owned());
    let (within, kill_grace) = (Span::minutes(1), Span::seconds(1));
    let drain = Command::DrainAgent {
        agent,
        within,
        kill_grace,
        actor: actor.clone(),
    };
    world.operate(drain).unwrap();
    assert_eq!(victims(framework.receive()), [1]);
    assert!(
        framework
            .outbox
            .put(|it| it.push_durable(filler(), None).queued)
    );
    world.operate(Command::EndDrain { agent, actor }).unwrap();
    assert!(victims(framework.receive()).is_empty(), "there was no room");

    assert_eq!(victims(drained(&mut world, &framework)), [0]);
    let resumed = world.try_resume("f", &["a"], framework.incarnation, 0);
    assert_eq!(victims(resumed.unwrap().receive()), [0]);
}

#[test]
fn new_events_do_not_overtake_resend() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let agent = reconnect_while_full(&mut world, agent, &framework);
    framework.receive();
    // The reader has caught up, but the loop has no drain notice yet.
    world.status(&agent, framework.id, status("t", 2, TaskPhase::Running));
    assert_eq!(phases_in(&framework.receive()), []);

    let changes = drained(&mut world, &framework);

    assert_eq!(phases_in(&changes), [("t".to_owned(), 2)]);
    assert_eq!(conditions(&changes).len(), 1);
    world.status(&agent, framework.id, status("t", 3, TaskPhase::Running));
    assert_eq!(phases_in(&framework.receive()), [("t".to_owned(), 3)]);
}

#[test]
fn resend_bypasses_full_outbox() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let _agent = reconnect_while_full(&mut world, agent, &framework);
    framework.receive();
    // The outbox is full again just when the resend starts.
    framework.outbox.put(|queue| {
        queue.caught_up();
        queue.push_durable(filler(), None)
    });

    let changes = conditions(&drained(&mut world, &framework));

    assert!(
        matches!(changes[..], [(_, wire::AgentCondition::Ready)]),
        "{changes:?}"
    );
    assert_eq!(conditions(&drained(&mut world, &framework)), []);
}
