//! Runs on long-unreachable agents: marking, notification, replacement, and the agent's return.

use std::sync::Arc;

use mete_model::{Code, Partition, Span};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::framework::v1::{self as wire, event};

use super::world::*;
use crate::request::AcceptLaunch;

/// A task that may be replaced once its agent has been unreachable for a minute.
fn replaceable_task(name: &str) -> AcceptLaunch {
    with_policy(
        name,
        Partition {
            replace_after: Some(Span::minutes(1)),
            ..Partition::default()
        },
    )
}

fn with_policy(name: &str, partition: Partition) -> AcceptLaunch {
    let mut launch = launch(name, "c", 1000);
    Arc::make_mut(&mut launch.spec).partition = partition;
    launch
}

/// A run "t" on "n1", running and acknowledged, that may be replaced.
fn running(world: &mut World) -> (Agent, Framework) {
    world.running_as(replaceable_task("t"))
}

/// The tasks that these events report as replaceable.
fn replaceable(events: &[wire::Event]) -> Vec<String> {
    let runs = events.iter().filter_map(|event| match &event.event {
        Some(event::Event::RunsReplaceable(replaceable)) => Some(&replaceable.runs),
        _ => None,
    });
    runs.flatten().map(|run| run.task.clone()).collect()
}

/// Tasks that a snapshot shows as replaceable.
fn replaceable_in_snapshot(events: &[wire::Event]) -> Vec<String> {
    let runs = events.iter().filter_map(|event| match &event.event {
        Some(event::Event::Snapshot(page)) => Some(&page.runs),
        _ => None,
    });
    let runs = runs.flatten().filter(|run| run.replaceable_since_ms > 0);
    runs.filter_map(|run| Some(run.run.clone()?.task)).collect()
}

fn kills(messages: &[Message]) -> Vec<(String, String)> {
    let mut kills = Vec::new();
    for message in messages {
        if let Message::KillTasks(kill) = message {
            kills.extend(kill.tasks.iter().filter_map(|kill| {
                let run = kill.run.clone()?.run?;
                Some((run.task, kill.reason.clone()))
            }));
        }
    }
    kills
}

#[test]
fn replaced_run_is_killed_on_reconnect() {
    let mut world = World::new();
    let (first, mut framework) = running(&mut world);
    let mut second = world.agent("n2", 8000);

    world.pass_alive(74_000, &mut [&mut second]);
    assert_eq!(
        replaceable(&framework.receive()),
        Vec::<String>::new(),
        "too early"
    );
    world.pass_alive(4000, &mut [&mut second]);
    assert_eq!(replaceable(&framework.receive()), ["t"]);

    world.demand(&mut framework, vec![claim("c", "a", 1000, 2)]);
    let offers = framework.offers();
    let mut launch = replaceable_task("u");
    launch.replaces = Some(run("t"));
    let verdicts = world.accept(&mut framework, &[offers[0].0], vec![launch]);
    assert_eq!(verdicts[0].code, Code::Ok, "{verdicts:?}");

    let reconnected = world.reconnect_agent(first, 8000, vec![held_run(&framework, "t")]);
    let kills = kills(&reconnected.receive());
    assert!(!kills.is_empty());
    for kill in kills {
        assert_eq!(kill, ("t".to_owned(), "REPLACED".to_owned()));
    }
    assert_eq!(second.starts(), ["u"]);
}

#[test]
fn mass_outage_suspends_replacement() {
    let mut world = World::new();
    let (_first, framework) = running(&mut world);
    let second = world.agent("n2", 8000);
    let mut others: Vec<Agent> = (3..=6)
        .map(|number| world.agent(&format!("n{number}"), 8000))
        .collect();
    let mut alive: Vec<&mut Agent> = others.iter_mut().collect();

    world.pass_alive(120_000, &mut alive);
    assert_eq!(replaceable(&framework.receive()), Vec::<String>::new());

    let mut second = world.reconnect_agent(second, 8000, Vec::new());
    alive.push(&mut second);
    world.pass_alive(3000, &mut alive);
    assert_eq!(replaceable(&framework.receive()), ["t"]);
}

#[test]
fn failover_delays_marking_and_keeps_marks() {
    let mut world = World::new();
    let (_first, framework) = running(&mut world);
    let incarnation = framework.incarnation;
    // Unreachable, and nearly due.
    world.pass(74_000);

    let mut world = world.restart();
    let framework = world.try_subscribe("f", &["a"], incarnation).unwrap();
    world.pass(14_000);
    let events = framework.receive();
    assert_eq!(replaceable_in_snapshot(&events), Vec::<String>::new());
    assert_eq!(
        replaceable(&events),
        Vec::<String>::new(),
        "it has just begun"
    );
    world.pass(5000);
    assert_eq!(replaceable(&framework.receive()), ["t"]);

    // Every new stream gets the marks, under the next leader too.
    world.close_stream(framework.stream);
    let resumed = world.try_subscribe("f", &["a"], incarnation).unwrap();
    assert_eq!(replaceable_in_snapshot(&resumed.receive()), ["t"]);
    let mut world = world.restart();
    let resumed = world.try_subscribe("f", &["a"], incarnation).unwrap();
    assert_eq!(replaceable_in_snapshot(&resumed.receive()), ["t"]);
}

/// A run "t" on "n1" that ends itself after a minute out of reach, and may be replaced then.
fn running_with_lease(world: &mut World) -> (Agent, Framework) {
    let minute = Some(Span::minutes(1));
    let policy = Partition {
        replace_after: minute,
        stop_if_silent: minute,
        ..Partition::default()
    };
    world.running_as(with_policy("t", policy))
}

#[test]
fn lease_ignores_wall_clock_jump() {
    let mut world = World::new();
    let (_first, framework) = running_with_lease(&mut world);
    let mut second = world.agent("n2", 8000);
    // Unreachable, and then the leader's clock is set an hour ahead.
    world.pass_alive(16_000, &mut [&mut second]);
    world.clock_offset += 3_600_000;

    world.pass_alive(53_000, &mut [&mut second]);
    assert_eq!(
        replaceable(&framework.receive()),
        Vec::<String>::new(),
        "too early"
    );
    world.pass_alive(8000, &mut [&mut second]);
    assert_eq!(replaceable(&framework.receive()), ["t"]);
}

#[test]
fn new_leader_waits_full_lease() {
    let mut world = World::new();
    let (_first, framework) = running_with_lease(&mut world);
    let incarnation = framework.incarnation;
    world.pass(16_000);

    world.clock_offset += 3_600_000;
    let mut world = world.restart();
    let framework = world.try_subscribe("f", &["a"], incarnation).unwrap();
    // A minute plus the grace from the start of the term, since the previous leader may have
    // renewed the lease until then.
    world.pass(69_000);
    assert_eq!(
        replaceable(&framework.receive()),
        Vec::<String>::new(),
        "too early"
    );
    world.pass(3000);
    assert_eq!(replaceable(&framework.receive()), ["t"]);
}
