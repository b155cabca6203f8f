//! A leader that is behind with its work.

use mete_model::Code;
use mete_state::AgentCondition;

use super::trio::Trio;
use super::world::*;
use crate::event::{Event, PeerEvent};
use crate::load::LagMeter;

fn meter(world: &World) -> LagMeter {
    LagMeter::new(world.master.timing().silence, world.master.now().monotonic)
}

/// Runs `count` iterations, each of which takes this long and returns a probe.
fn lag(world: &mut World, meter: &mut LagMeter, count: usize, milliseconds: u64) {
    for _ in 0..count {
        let now = world.master.now().monotonic.after(milliseconds);
        world.master.set_load(meter.update(now, true));
        world.skip(milliseconds);
        world.step(Vec::new());
    }
}

#[test]
fn stall_is_not_silence() {
    let mut world = World::new();
    let (agent, mut meter) = (world.agent("n1", 4000), meter(&world));
    lag(&mut world, &mut meter, 1, 120_000);
    lag(&mut world, &mut meter, 130, 100);
    assert_eq!(world.condition(agent.key), AgentCondition::Ready);
    lag(&mut world, &mut meter, 20, 100);
    assert_eq!(world.condition(agent.key), AgentCondition::Unreachable);
    assert_eq!(world.master.counters().agents_unreachable, 1);
}

#[test]
fn lasting_overload_detects_dead_agent() {
    let mut world = World::new();
    let (agent, mut meter) = (world.agent("n1", 4000), meter(&world));
    lag(&mut world, &mut meter, 14, 5_000);
    assert_eq!(world.condition(agent.key), AgentCondition::Ready);
    lag(&mut world, &mut meter, 1, 5_000);
    assert_eq!(world.condition(agent.key), AgentCondition::Unreachable);
}

#[test]
fn offer_outlives_stall() {
    let (mut world, _agent, mut framework) = World::with_claim(4000, 1);
    let (offers, mut meter) = (framework.offers(), meter(&world));
    lag(&mut world, &mut meter, 1, 60_000);
    lag(&mut world, &mut meter, 30, 100);
    let verdicts = world.accept(&mut framework, &[offers[0].0], vec![launch("t", "c", 1000)]);
    assert_eq!(codes(&verdicts), [Code::Ok]);
}

#[test]
fn framework_may_return_after_stall() {
    let mut world = World::new();
    world.failover_timeout = mete_model::Span::seconds(5);
    let (framework, mut meter) = (world.framework("f", &["a"]), meter(&world));
    world.close_stream(framework.stream);
    lag(&mut world, &mut meter, 1, 60_000);
    lag(&mut world, &mut meter, 100, 100);
    assert!(world.read(|it| it.framework(framework.id).is_some()));
    lag(&mut world, &mut meter, 60, 100);
    assert!(world.read(|it| it.framework(framework.id).is_none()));
}

#[test]
fn offers_slow_and_recover() {
    let mut world = World::new();
    let mut meter = meter(&world);
    lag(&mut world, &mut meter, 1, 60_000);
    assert!(world.master.overloaded_leader().is_none());
    lag(&mut world, &mut meter, 10, 1_000);
    assert!(world.master.overload_warning().is_some());
    let _agent = world.agent("n1", 4_000_000);
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 500)]);
    let slots = || framework.offers().iter().map(|it| it.1.slots).sum::<u32>();
    assert_eq!(slots(), 64);
    lag(&mut world, &mut meter, 50, 100);
    assert_eq!(slots(), 500 - 64);
    lag(&mut world, &mut meter, 50, 100);
    assert!(world.master.overloaded_leader().is_none());
}

#[test]
fn gang_exceeds_window() {
    let mut world = World::new();
    let mut meter = meter(&world);
    lag(&mut world, &mut meter, 10, 1_000);
    let _agent = world.agent("n1", 4_000_000);
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 1)]);
    world.demand(&mut framework, vec![gang_claim("g", "a", 100)]);
    assert_eq!(
        framework.offers().iter().map(|it| it.1.slots).sum::<u32>(),
        101
    );
}

#[test]
fn busy_masters_hold_no_election() {
    let mut trio = Trio::new();
    let leader = trio.leader().expect("one leads");
    let term = trio.master(leader).replica().status().term;
    trio.cut_off(leader);
    for _ in 0..500 {
        for follower in (1..=3).filter(|it| *it != leader) {
            for (from, to) in [(leader, follower), (follower, leader)] {
                trio.deliver(to, Event::Peer(PeerEvent::Busy { from, leader }));
            }
        }
        trio.turn();
    }
    for node in 1..=3 {
        let status = trio.master(node).replica().status();
        assert_eq!((status.leader, status.term), (Some(leader), term));
    }
    trio.until("another master leads", |it| {
        it.leader().is_some_and(|new| new != leader)
    });
}

#[test]
fn busy_followers_replace_silent_leader() {
    let mut trio = Trio::new();
    let leader = trio.leader().expect("one leads");
    let (a, b) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    trio.cut_off(leader);
    for _ in 0..60 {
        for (from, to) in [(a, b), (b, a)] {
            trio.deliver(to, Event::Peer(PeerEvent::Busy { from, leader }));
        }
        trio.turn();
    }
    assert!(trio.leader().is_some_and(|new| new != leader));
}
