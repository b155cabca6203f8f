//! The event loop does not serialize the runs of a large framework itself.

use std::collections::BTreeSet;

use mete_model::TaskPhase;
use mete_proto::framework::v1::{self as wire, event};
use mete_state::{Effect, State};

use super::world::*;
use crate::event::Event;
use crate::leader::dispatch::{Dispatched, ToFramework};
use crate::leader::frameworks::snapshot::ITEMS_PER_STEP;
use crate::leader::frameworks::snapshot::tests::take_serialized;
use crate::session::OUTBOX_BYTES;
use crate::session::framework::FrameworkQueue;
use crate::session::outbox::{Popped, Queue};

const RUNS: usize = 1000;

/// A framework with [`RUNS`] runs on one agent.
fn many() -> (World, Agent, Framework) {
    with_runs(RUNS)
}

pub(super) fn with_runs(runs: usize) -> (World, Agent, Framework) {
    let mut world = World::new();
    let agent = world.agent("n1", 1_000_000);
    let mut framework = world.framework("f", &["a"]);
    let count = u32::try_from(runs).unwrap();
    world.demand(&mut framework, vec![claim("c", "a", 1, count)]);
    let mut launched = 0;
    while launched < runs {
        let offers = framework.offers();
        assert!(!offers.is_empty(), "{launched} are launched");
        for (id, offer) in offers {
            let slots = usize::try_from(offer.slots).unwrap();
            let names = launched..(launched + slots.min(RUNS)).min(runs);
            let launches = names.clone().map(|at| launch(&format!("t{at}"), "c", 1));
            world.accept(&mut framework, &[id], launches.collect());
            launched = names.end;
        }
    }
    agent.receive();
    (world, agent, framework)
}

fn names_of(received: &[wire::Event]) -> BTreeSet<String> {
    let pages = received
        .iter()
        .filter_map(|received| match &received.event {
            Some(event::Event::Snapshot(page)) => Some(page),
            _ => None,
        });
    let runs = pages.flat_map(|page| &page.runs);
    runs.map(|run| run.run.clone().unwrap().task).collect()
}

#[test]
fn reader_serializes_runs_incrementally() {
    let (mut world, _agent, framework) = many();
    take_serialized();
    let resumed = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    assert_eq!(take_serialized(), 0, "nothing is written in the turn");

    let mut received = Vec::new();
    loop {
        let popped = resumed.outbox.put(Queue::pop);
        assert!(take_serialized() <= ITEMS_PER_STEP);
        match popped {
            Popped::Item(Ok(event)) => received.push(event),
            Popped::Soon => {}
            Popped::Item(Err(_)) | Popped::Empty | Popped::End => break,
        }
    }
    assert_eq!(names_of(&received).len(), RUNS);
    let first = received.first().and_then(|event| event.event.as_ref());
    assert!(matches!(first, Some(event::Event::Subscribed(_))));
}

#[test]
fn snapshot_is_fixed_at_subscription() {
    let (mut world, agent, framework) = many();
    let resumed = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    let opened_at = world.read(State::revision);
    world.report(&agent, framework.id, "t7", TaskPhase::Running);

    let received = resumed.receive();

    let end = received.iter().position(|received| {
        matches!(&received.event, Some(event::Event::SnapshotEnd(end)) if end.revision == opened_at)
    });
    let status_index = received
        .iter()
        .position(|received| matches!(received.event, Some(event::Event::Status(_))));
    assert!(end.unwrap() < status_index.unwrap());
    let staging = received.iter().any(|received| match &received.event {
        Some(event::Event::Snapshot(page)) => page
            .runs
            .iter()
            .any(|run| run.run.as_ref().unwrap().task == "t7" && run.unacknowledged.is_empty()),
        _ => false,
    });
    assert!(staging, "as it was");
}

#[test]
fn resend_is_complete_and_lazy() {
    let (mut world, agent, framework) = many();
    framework.receive();
    let filler = wire::Event {
        revision: 1,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: Some(event::Event::AgentChanged(wire::AgentChanged {
            node: "x".repeat(OUTBOX_BYTES),
            ..wire::AgentChanged::default()
        })),
    };
    framework
        .outbox
        .put(|queue| queue.push_durable(filler, None));
    for at in 0..RUNS {
        let status = status(&format!("t{at}"), 1, TaskPhase::Running);
        world.status(&agent, framework.id, status);
    }
    // The agent is lost as well.
    world.close_link(agent.link);
    world.pass(16_000);
    framework.receive();
    world.step(vec![Event::StreamDrained {
        stream: framework.stream,
    }]);

    assert_eq!(
        framework.outbox.put(|queue| FrameworkQueue::bytes(queue)),
        0
    );
    let resent: BTreeSet<String> = framework.receive().iter().map(describe).collect();
    let expected = world.read(|state| {
        let expected: Vec<Effect> = state.owed_to_framework(framework.id);
        let mut dispatched = Dispatched::default();
        for effect in &expected {
            dispatched.add(state, 1, effect);
        }
        dispatched.frameworks.remove(&framework.id).unwrap()
    });
    let expected = expected.iter().map(|expected| match expected {
        ToFramework::Event(event, _) => describe(event),
        ToFramework::Fence(_) | ToFramework::End => panic!("no end is owed"),
    });
    let expected: BTreeSet<String> = expected.collect();
    assert_eq!(expected.len(), RUNS + 1);
    assert_eq!(resent, expected);
}

fn describe(event: &wire::Event) -> String {
    format!("{:?}", event.event)
}
