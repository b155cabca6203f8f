//! Timers and charges under stepped clocks, outages and powered-off nodes.

use std::sync::Arc;

use mete_model::{Code, RETAINED_KEY, Span, TaskPhase, Timestamp, Usage};
use mete_state::command::StorePut;
use mete_state::{Command, Run, State, invariants};
use tokio::sync::oneshot;

use super::trio::Trio;
use super::world::*;
use crate::event::Event;
use crate::request::{FrameworkAction, Request};

const TWO_YEARS: u64 = Span::days(730).0;

/// Checks the CPU seconds charged, to within `margin`, and that the state is sound.
#[track_caller]
fn assert_charged(world: &World, seconds: i128, margin: i128) {
    let now = world.master.now().at;
    let charged: i128 = world.read(|state| {
        assert!(invariants::check(state).is_empty());
        assert_eq!(
            State::from_parts(state.to_parts()).unwrap().next_due(),
            state.next_due()
        );
        let report = state.usage(Timestamp(0)..now, now).unwrap();
        report.accounts.values().map(|it| it.0[0] / 1_000_000).sum()
    });
    assert!((charged - seconds).abs() <= margin, "charged {charged} s");
}

fn task(world: &World) -> Run {
    world.read(|state| state.all_runs().next().unwrap().clone())
}

fn drain(world: &mut World, agent: &Agent) {
    let command = Command::DrainAgent {
        agent: world.id_of(agent),
        within: Span::minutes(1),
        kill_grace: Span::ZERO,
        actor: actor(),
    };
    world.operate(command).unwrap();
}

fn sync(world: &mut World) {
    let by = world.master.clock_correction();
    let command = Command::MoveClock {
        by,
        outage: false,
        actor: actor(),
    };
    world.operate(command.clone()).unwrap();
    assert_eq!(world.operate(command).unwrap_err().code(), Code::Busy);
    assert!(world.master.clock_warnings().is_empty());
}

fn restart_at(mut world: World, offset: u64) -> World {
    world.clock_offset = offset;
    let mut world = world.restart();
    world.pass(1000);
    world
}

fn put(world: &mut World, framework: &mut Framework, key: &str) {
    let puts = vec![StorePut {
        key: key.into(),
        value: vec![7],
        expected: None,
    }];
    let deletes = Vec::new();
    world
        .call(framework, FrameworkAction::WriteStore { puts, deletes })
        .unwrap();
}

#[test]
fn steps_keep_remaining_time() {
    let mut world = World::new();
    let (mut agent, _framework) = world.running();
    drain(&mut world, &agent);
    for (offset, warnings) in [(TWO_YEARS, 0), (0, 1)] {
        world.clock_offset = offset;
        world.pass_alive(20_000, &mut [&mut agent]);
        assert_eq!(world.master.clock_warnings().len(), warnings);
    }
    sync(&mut world);

    world.pass_alive(18_000, &mut [&mut agent]);
    assert!(task(&world).kill.is_none());
    world.pass_alive(4000, &mut [&mut agent]);
    assert!(task(&world).kill.is_some());
    assert_charged(&world, 62, 1);
}

#[test]
fn outage_expires_nothing() {
    let mut world = World::new();
    let (mut agent, framework) = world.running();
    drain(&mut world, &agent);
    world.close_stream(framework.stream);
    world.pass_alive(21_000, &mut [&mut agent]);

    let mut world = restart_at(world, TWO_YEARS);
    let mut agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    world.pass_alive(35_000, &mut [&mut agent]);
    assert!(task(&world).kill.is_none());
    world.pass_alive(10_000, &mut [&mut agent]);
    assert_eq!(task(&world).kill.unwrap().by, Code::Evicted);
    assert_charged(&world, 66, 5);
}

#[test]
fn sync_undoes_false_outage() {
    let mut world = World::new();
    let (mut agent, _framework) = world.running();
    let launched = task(&world).launched;
    world.pass_alive(31_000, &mut [&mut agent]);

    let mut world = restart_at(restart_at(world, TWO_YEARS), 0);
    assert_eq!(world.master.clock_warnings().len(), 1);
    sync(&mut world);

    assert_eq!(task(&world).launched, launched);
    assert_charged(&world, 32, 2);
}

#[test]
fn outage_charged_as_measured() {
    let mut world = World::new();
    let (agent, framework) = world.running();
    let mut world = restart_at(world, Span::days(1).0);
    let agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    let mut end = status("t", 2, TaskPhase::Finished);
    end.usage = Some(Usage {
        wall_ms: 5_000_000,
        ..Usage::default()
    });
    world.status(&agent, framework.id, end);
    assert_charged(&world, 5000, 0);
}

#[test]
fn peers_outvote_wrong_clock() {
    let mut trio = Trio::new();
    let leader = trio.leader().unwrap();
    let wrong = leader % 3 + 1;
    trio.clock_offsets.insert(wrong, TWO_YEARS);
    trio.write_for(3000);
    assert_eq!(trio.master(leader).clock_warnings().len(), 1);
    let before = trio.master(leader).now().at;

    let (reply, _answer) = oneshot::channel();
    let request = Request::TransferLeadership {
        to: Some(wrong),
        dry_run: false,
    };
    trio.deliver(leader, Event::Call { request, reply });
    trio.write_for(2000);
    assert_eq!(trio.leader(), Some(wrong));
    trio.write_for(8000);

    let next = trio.leader().unwrap();
    assert_ne!(next, wrong);
    assert!(trio.master(next).now().at.since(before) < Span::seconds(11));
    assert_eq!(trio.master(next).clock_warnings().len(), 1);
}

#[test]
fn writes_wait_for_sync() {
    let mut trio = Trio::new();
    let leader = trio.leader().unwrap();
    let before = trio.master(leader).now().at;
    trio.clock_offsets
        .extend([1, 2, 3].map(|node| (node, TWO_YEARS)));
    trio.write_for(5000);
    trio.clock_offsets.clear();
    trio.write_for(1000);

    let by = trio.master(leader).clock_correction();
    assert!(by < 0);
    let (reply, _answer) = oneshot::channel();
    let command = Box::new(Command::MoveClock {
        by,
        outage: false,
        actor: actor(),
    });
    let request = Request::Operator {
        command,
        dry_run: false,
    };
    trio.deliver(leader, Event::Call { request, reply });

    assert_eq!(trio.write_success_percent(), 100);
    assert!(trio.master(leader).read_state(State::clock).since(before) < Span::minutes(1));
}

#[test]
fn late_result_counts() {
    let mut world = World::new();
    let mut limited = launch("t", "c", 1000);
    let spec = Arc::make_mut(&mut limited.spec);
    spec.time_limit = Some(Span::minutes(6));
    spec.partition.replace_after = Some(Span::minutes(8));
    let (agent, framework) = world.running_as(limited);
    world.pass(600_000);

    let agent = world.reconnect_agent(agent, 8000, vec![held_run(&framework, "t")]);
    world.status(&agent, framework.id, status("t", 2, TaskPhase::Finished));
    assert_eq!(task(&world).phase, TaskPhase::Finished);
    // The limit and the kill grace.
    assert_charged(&world, 370, 2);
}

#[test]
fn lost_run_ends_at_last_contact() {
    for agent_reports in [false, true] {
        let mut world = World::new();
        let (mut agent, framework) = world.running();
        world.pass_alive(20_000, &mut [&mut agent]);
        let contact = world.master.now().at;
        world.pass(100_000);

        let mut held = held_run(&framework, "t");
        if agent_reports {
            held.phase = TaskPhase::Lost;
        }
        let mut hello = world.hello(agent.key, "n1", 8000, vec![held]);
        if let Event::AgentHello { hello, .. } = &mut hello.event {
            "another".clone_into(&mut hello.inventory.boot_id);
        }
        agent.link = hello.link;
        world.step(vec![hello.event]);
        let mut lost = status("t", 2, TaskPhase::Lost);
        (lost.reason, lost.exit, lost.at) = (Some(Code::NodeRebooted), None, world.master.now().at);
        world.status(&agent, framework.id, lost);

        let ended = task(&world).end().unwrap().at;
        assert!(ended.0.abs_diff(contact.0) < 4000, "{ended:?} {contact:?}");
    }
}

#[test]
fn reboot_ends_charge() {
    for (boot_id, seconds) in [("boot", 141), ("another", 20)] {
        let mut world = World::new();
        let (mut agent, framework) = world.running();
        world.pass_alive(20_000, &mut [&mut agent]);
        world.pass(106_000);
        let mut world = restart_at(world, Span::days(1).0);
        world.pass(15_000);

        let mut event = world
            .hello(agent.key, "n1", 8000, vec![held_run(&framework, "t")])
            .event;
        if let Event::AgentHello { hello, .. } = &mut event {
            boot_id.clone_into(&mut hello.inventory.boot_id);
        }
        world.step(vec![event]);
        assert_charged(&world, seconds, 2);
    }
}

#[test]
fn old_queue_never_expires() {
    let mut world = World::new();
    let [mut old, mut new] = ["old", "new"].map(|name| world.framework(name, &["a"]));
    put(&mut world, &mut new, RETAINED_KEY);
    for framework in [&mut old, &mut new] {
        put(&mut world, framework, "job/0000000000000001");
        world.close_stream(framework.stream);
    }
    world.skip(Span::days(8).0);
    world.pass(2000);
    let exists = [old.id, new.id].map(|id| world.read(|state| state.framework(id).is_some()));
    assert_eq!(exists, [true, false]);
}

#[test]
fn step_keeps_waiting_reasons() {
    let mut world = World::new();
    let (mut agent, mut framework) = world.running();
    world.demand(&mut framework, vec![claim("large", "a", 8000, 1)]);
    world.clock_offset = TWO_YEARS;
    world.pass_alive(6000, &mut [&mut agent]);
    assert!(world.leader().reasons().anything_waits());
}
