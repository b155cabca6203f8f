//! Agents and frameworks that go away, come back, or are replaced.

use std::sync::Arc;

use mete_model::{Code, TaskPhase};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::framework::v1::{self as wire, event};
use mete_state::AgentCondition;
use tokio::sync::oneshot;

use super::world::*;
use crate::event::Event;
use crate::request::{FrameworkAction, Reply, Request};
use crate::session::outbox::Listener;

#[test]
fn agent_loss_rescinds_offers() {
    let (mut world, agent, mut framework) = World::with_claim(4000, 1);
    let offers = framework.offers();

    world.close_link(agent.link);

    assert_eq!(rescinds_in(&framework.receive()), [(1, "AGENT".to_owned())]);
    let verdicts = world.accept(&mut framework, &[offers[0].0], vec![launch("t", "c", 1000)]);
    assert_eq!(verdicts[0].code, Code::AgentUnavailable);
}

#[test]
fn stalled_agent_becomes_unreachable() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let key = agent.key;
    world.pass_alive(20_000, &mut [&mut agent]);
    assert_eq!(world.condition(key), AgentCondition::Ready);

    // Heartbeats continue, but without progress.
    for _ in 0..16 {
        world.pass(1000);
        world.step(vec![Event::AgentBeacon {
            link: agent.link,
            progress: 20,
        }]);
    }
    assert_eq!(world.condition(key), AgentCondition::Unreachable);
    let last = agent.receive().pop();
    assert!(
        matches!(last, Some(Message::Redirect(_))),
        "its stream is ended: {last:?}"
    );

    let _reconnected = world.reconnect_agent(agent, 4000, Vec::new());
    assert_eq!(world.condition(key), AgentCondition::Ready);
}

#[test]
fn recovering_agent_times_out() {
    let mut world = World::new();
    let agent = world.agent("n1", 4000);
    let mut world = world.restart();
    let id = world.id_of(&agent);
    world.pass(14_900);
    assert!(world.leader().agent_is_recovering(id));
    let condition = |world: &World| world.read(|state| state.agent(id).unwrap().condition);
    assert_eq!(condition(&world), AgentCondition::Ready);
    world.pass(600);
    assert_eq!(condition(&world), AgentCondition::Unreachable);
}

#[test]
fn new_incarnation_fences_old() {
    let mut world = World::new();
    let _agent = world.agent("n1", 4000);
    let mut old = world.framework("f", &["a"]);
    world.demand(&mut old, vec![claim("c", "a", 1000, 1)]);
    let offers = old.offers();

    let new = world.framework("f", &["a"]);

    assert_eq!((new.id, new.incarnation), (old.id, old.incarnation + 1));
    assert_eq!(
        moved_in(&old.receive()),
        Some("STALE_INCARNATION".to_owned())
    );
    let accept = accept_of(&[offers[0].0], vec![launch("t", "c", 1000)]);
    let refused = world
        .call(&mut old, FrameworkAction::Accept(accept))
        .unwrap_err();
    assert_eq!(refused.code(), Code::StaleIncarnation);
    let refused = world.call(&mut old, FrameworkAction::Read).unwrap_err();
    assert_eq!(refused.code(), Code::StaleIncarnation);
    assert_eq!(
        new.offers().len(),
        1,
        "the claim is offered to the new process"
    );
}

#[test]
fn disconnect_is_logged_and_resumable() {
    let (mut world, _agent, framework) = World::with_claim(4000, 1);
    let id = framework.id;
    world.close_stream(framework.stream);
    let is_disconnected =
        |world: &World| world.read(|state| state.framework(id).unwrap().away.is_some());
    assert!(is_disconnected(&world));
    assert!(
        world.leader().book().is_empty(),
        "its offers are taken back"
    );

    let resumed = world
        .try_subscribe("f", &["a"], framework.incarnation)
        .unwrap();
    assert_eq!(resumed.incarnation, framework.incarnation);
    assert!(!is_disconnected(&world));
    assert_eq!(resumed.offers().len(), 1);
}

/// Ignores the reader's notices.
struct NoopListener;

impl Listener for NoopListener {
    fn drained(&self) {}
    fn closed(&self) {}
}

#[test]
fn late_close_keeps_framework_connected() {
    let (mut world, _agent, framework) = World::with_claim(4000, 1);
    let is_connected = |world: &World, framework: &Framework| {
        let is_disconnected =
            |state: &mete_state::State| state.framework(framework.id).unwrap().away;
        world.read(is_disconnected).is_none()
    };

    // The old connection is seen to break last.
    let (event, newer) = world.subscribe("f", &["a"], framework.incarnation, 0);
    let stream = framework.stream;
    world.step(vec![event, Event::StreamClosed { stream }]);
    world.pass(1_000);
    let framework = world.subscribed(newer).unwrap();
    assert!(is_connected(&world, &framework));
    assert_eq!(framework.offers().len(), 1, "it is served");

    // The process has abandoned one subscription, and the next is queued behind it.
    let (abandoned, subscription) = world.subscribe("f", &["a"], framework.incarnation, 0);
    drop(subscription.outbox.reader(Arc::new(NoopListener)));
    let (event, newer) = world.subscribe("f", &["a"], framework.incarnation, 0);
    world.step(vec![abandoned, event]);
    world.pass(1_000);
    let framework = world.subscribed(newer).unwrap();
    assert!(is_connected(&world, &framework));
    assert_eq!(framework.offers().len(), 1, "it is served");
}

#[test]
fn teardown_frees_name_but_not_id() {
    let mut world = World::new();
    let mut old = world.framework("f", &["a"]);
    let torn = world.call(&mut old, FrameworkAction::Teardown).unwrap();
    assert!(matches!(torn, Reply::Applied { .. }));
    assert_eq!(moved_in(&old.receive()), Some("TORN_DOWN".to_owned()));
    let refused = world.call(&mut old, FrameworkAction::Read).unwrap_err();
    assert_eq!(refused.code(), Code::TornDown);

    let new = world.framework("f", &["a"]);
    assert_ne!(new.id, old.id);
}

#[test]
fn failover_timeout_removes_framework_once() {
    let mut world = World::new();
    let framework = world.framework("f", &["a"]);
    let id = framework.id;
    world.close_stream(framework.stream);
    let present = |world: &World| world.read(|state| state.framework(id).is_some());
    world.pass(10_000);
    assert!(present(&world));
    // 7 days later, in steps: time passes, nothing else.
    for _ in 0..7 * 24 {
        world.jump(3_600_000);
    }
    assert!(!present(&world));
    assert!(world.read(|state| state.tombstone(id).is_some()));
}

#[test]
fn calls_are_ordered_and_gaps_refused() {
    let mut world = World::new();
    let mut framework = world.framework("f", &["a"]);
    let first = framework.next_caller();
    let second = framework.next_caller();
    let second = mete_state::Caller {
        answered: 0,
        ..second
    };
    let demand = |version: u64| FrameworkAction::UpdateDemand {
        version,
        upsert: vec![claim("c", "a", 100, 1)],
        remove: Vec::new(),
    };
    let send = |world: &mut World, caller, action| {
        let (reply, answer) = oneshot::channel();
        let request = Request::Framework { caller, action };
        world.step(vec![Event::Call { request, reply }]);
        answer
    };

    let mut late = send(&mut world, second, demand(2));
    assert!(late.try_recv().is_err(), "waits for call 1");
    let mut early = send(&mut world, first, demand(1));
    assert!(early.try_recv().unwrap().is_ok());
    assert!(
        late.try_recv().unwrap().is_ok(),
        "version 2 after version 1"
    );

    framework.calls = 3;
    let fourth = mete_state::Caller {
        answered: 2,
        ..framework.next_caller()
    };
    let mut after_gap = send(&mut world, fourth, demand(3));
    world.pass(1900);
    assert!(after_gap.try_recv().is_err());
    world.pass(200);
    assert_eq!(
        after_gap.try_recv().unwrap().unwrap_err().code(),
        Code::CallGap
    );
}

#[test]
fn heartbeats_carry_demand_version_and_hash() {
    let mut world = World::new();
    let mut framework = world.framework("f", &["a"]);
    framework.receive();
    world.demand(&mut framework, vec![claim("c", "a", 100, 1)]);
    world.pass(3100);
    let received = framework.receive();
    let heartbeat = received.iter().find_map(|event| match &event.event {
        Some(event::Event::Heartbeat(heartbeat)) => Some(heartbeat.clone()),
        _ => None,
    });
    let heartbeat = heartbeat.expect("one every 3 s");
    let hash = mete_model::demand::hash_of(std::iter::once(&claim("c", "a", 100, 1)));
    assert_eq!((heartbeat.demand_version, heartbeat.demand_hash), (1, hash));
}

#[test]
fn agent_admission_is_rate_limited() {
    let slow = |config: &mut crate::config::Config| config.timing.admissions_per_second = 5000;
    let mut world = World::new().restart_with(slow).unwrap();
    let mut refused = 0;
    for number in 0..6000 {
        let agent = world.agent(&format!("n{number}"), 1000);
        let last = agent.receive().pop();
        match last {
            Some(Message::Redirect(redirect)) => {
                assert_eq!(redirect.code, "BUSY");
                assert!(redirect.retry_after_ms > 0);
                refused += 1;
            }
            Some(_) => {}
            None => panic!("an agent always hears something"),
        }
    }
    assert_eq!(refused, 1000, "a second's worth is admitted at once");
}

/// The runs in a stream's opening snapshot, and whether it has only changes.
fn opened(framework: &Framework) -> (Vec<String>, bool) {
    let (mut names, mut changes_only) = (Vec::new(), false);
    for received in framework.receive() {
        match received.event {
            Some(event::Event::Subscribed(subscribed)) => changes_only = subscribed.changes_only,
            Some(event::Event::Snapshot(page)) => {
                let tasks = page.runs.into_iter().filter_map(|run| Some(run.run?.task));
                names.extend(tasks);
            }
            _ => {}
        }
    }
    (names, changes_only)
}

#[test]
fn resume_sends_only_changes() {
    let mut world = World::new();
    let agent = world.agent("n1", 8000);
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 500, 3)]);
    let offers = framework.offers();
    let launches = ["still", "moves", "open"].map(|name| launch(name, "c", 500));
    world.accept(&mut framework, &[offers[0].0], launches.into());
    for name in ["still", "open"] {
        world.report(&agent, framework.id, name, TaskPhase::Running);
    }
    let items = vec![(run("still"), 1)];
    world
        .call(&mut framework, FrameworkAction::Acknowledge { items })
        .unwrap();
    world.suppress(&mut framework, &["a"], true);
    let seen = world.read(mete_state::State::revision);
    // The process misses these changes, because its stream is closed.
    world.report(&agent, framework.id, "moves", TaskPhase::Running);

    let incarnation = framework.incarnation;
    let mut resume = |incarnation, revision| {
        let resumed = world.try_resume("f", &["a"], incarnation, revision);
        opened(&resumed.unwrap())
    };
    let all: Vec<String> = ["moves", "open", "still"].map(str::to_owned).into();
    let (names, changes_only) = resume(incarnation, seen);
    assert_eq!(
        names,
        ["moves", "open"],
        "the changed one and the unacknowledged one"
    );
    assert!(changes_only);
    assert_eq!(resume(incarnation, 0), (all.clone(), false), "saw nothing");
    assert_eq!(
        resume(incarnation, u64::MAX),
        (all.clone(), false),
        "saw what never was here"
    );
    assert_eq!(resume(0, seen), (all, false), "a new process knows nothing");
}

#[test]
fn agent_recovery_notifies_frameworks() {
    let mut world = World::new();
    let (agent, framework) = world.running();

    let mut world = world.restart();
    let (incarnation, seen) = (
        framework.incarnation,
        world.read(mete_state::State::revision),
    );
    let early = world.try_resume("f", &["a"], incarnation, seen).unwrap();
    assert_eq!(
        opened(&early),
        (vec!["t".to_owned()], true),
        "it is awaited now"
    );
    let held = vec![held_run(&framework, "t")];
    let _agent = world.reconnect_agent(agent, 8000, held);
    let ready = early.receive().into_iter().any(|received| {
        matches!(received.event, Some(event::Event::AgentChanged(changed))
            if changed.condition == i32::from(wire::AgentCondition::Ready))
    });
    assert!(ready, "the framework hears that the agent is back");
    // A stream that was lost at that moment learns it from the next one.
    let late = world.try_resume("f", &["a"], incarnation, seen).unwrap();
    assert_eq!(opened(&late).0, ["t"]);
}
