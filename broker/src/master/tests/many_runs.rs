//! The event loop does not serialize the runs of a large framework itself.

use std::collections::BTreeSet;

use mete_model::TaskPhase;
use mete_proto::framework::v1::{self as wire, event};
use mete_state::{Effect, State};

use super::world::*;
use crate::event::Event;
use crate::leader::dispatch::{Dispatched, ToFramework};
use crate::leader::frameworks::snapshot::ITEMS_PER_STEP;
use crate::leader::frameworks::snapshot::tests::take_shown;
use crate::session::OUTBOX_BYTES;
use crate::session::framework::FrameworkQueue;
use crate::session::outbox::{Popped, Queue};

const RUNS: usize = 1000;

/// A framework with [`RUNS`] runs on one agent.
fn many() -> (World, Agent, Framework) {
    let mut world = World::new();
    let agent = world.agent("n1", 1_000_000);
    let mut framework = world.framework("f", &["a"]);
    let count = u32::try_from(RUNS).unwrap();
    world.demand(&mut framework, vec![claim("c", "a", 1, count)]);
    let mut launched = 0;
    while launched < RUNS {
        let offers = framework.offers();
        assert!(!offers.is_empty(), "{launched} are launched");
        for (id, offer) in offers {
            let slots = usize::try_from(offer.slots).unwrap();
            let names = launched..(launched + slots).min(RUNS);
            let launches = names.clone().map(|at| launch(&format!("t{at}"), "c", 1));
            world.accept(&mut framework, &[id], launches.collect());
            launched = names.end;
        }
    }
    agent.hears();
    (world, agent, framework)
}

fn names_of(heard: &[wire::Event]) -> BTreeSet<String> {
    let pages = heard.iter().filter_map(|heard| match &heard.event {
        Some(event::Event::Snapshot(page)) => Some(page),
        _ => None,
    });
    let runs = pages.flat_map(|page| &page.runs);
    runs.map(|run| run.run.clone().unwrap().task).collect()
}

#[test]
fn the_turn_that_opens_a_stream_shows_no_run_and_the_reader_a_few_at_a_time() {
    let (mut world, _agent, framework) = many();
    take_shown();
    let again = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    assert_eq!(take_shown(), 0, "nothing is written in the turn");

    let mut heard = Vec::new();
    loop {
        let popped = again.outbox.put(Queue::pop);
        assert!(take_shown() <= ITEMS_PER_STEP);
        match popped {
            Popped::Item(Ok(event)) => heard.push(event),
            Popped::Soon => {}
            Popped::Item(Err(_)) | Popped::Empty | Popped::End => break,
        }
    }
    assert_eq!(names_of(&heard).len(), RUNS);
    let first = heard.first().and_then(|event| event.event.as_ref());
    assert!(matches!(first, Some(event::Event::Subscribed(_))));
}

#[test]
fn a_stream_shows_the_state_of_its_beginning_however_late_it_is_read() {
    let (mut world, agent, framework) = many();
    let again = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    let begun = world.read(State::revision);
    world.report(&agent, framework.id, "t7", TaskPhase::Running);

    let heard = again.hears();

    let end = heard.iter().position(|heard| {
        matches!(&heard.event, Some(event::Event::SnapshotEnd(end)) if end.revision == begun)
    });
    let told = heard
        .iter()
        .position(|heard| matches!(heard.event, Some(event::Event::Status(_))));
    assert!(end.unwrap() < told.unwrap());
    let staging = heard.iter().any(|heard| match &heard.event {
        Some(event::Event::Snapshot(page)) => page
            .runs
            .iter()
            .any(|run| run.run.as_ref().unwrap().task == "t7" && run.unacknowledged.is_empty()),
        _ => false,
    });
    assert!(staging, "as it was");
}

#[test]
fn what_is_told_again_is_all_that_is_owed_and_none_of_it_waits_in_the_outbox() {
    let (mut world, agent, framework) = many();
    framework.hears();
    let filler = wire::Event {
        revision: 1,
        waiting: Vec::new(),
        event: Some(event::Event::AgentChanged(wire::AgentChanged {
            node: "x".repeat(OUTBOX_BYTES),
            ..wire::AgentChanged::default()
        })),
    };
    framework.outbox.put(|queue| queue.push_firm(filler, None));
    for at in 0..RUNS {
        let status = status(&format!("t{at}"), 1, TaskPhase::Running);
        world.status(&agent, framework.id, status);
    }
    // The agent is lost as well.
    world.close_link(agent.link);
    world.pass(16_000);
    framework.hears();
    world.step(vec![Event::StreamDrained {
        stream: framework.stream,
    }]);

    assert_eq!(
        framework.outbox.put(|queue| FrameworkQueue::bytes(queue)),
        0
    );
    let told: BTreeSet<String> = framework.hears().iter().map(said).collect();
    let owed = world.read(|state| {
        let owed: Vec<Effect> = state.owed_to_framework(framework.id);
        let mut dispatched = Dispatched::default();
        for effect in &owed {
            dispatched.add(state, 1, effect);
        }
        dispatched.frameworks.remove(&framework.id).unwrap()
    });
    let owed = owed.iter().map(|owed| match owed {
        ToFramework::Event(event, _) => said(event),
        ToFramework::Fence(_) | ToFramework::End => panic!("no end is owed"),
    });
    let owed: BTreeSet<String> = owed.collect();
    assert_eq!(owed.len(), RUNS + 1);
    assert_eq!(told, owed);
}

fn said(event: &wire::Event) -> String {
    format!("{:?}", event.event)
}
