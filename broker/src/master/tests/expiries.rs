//! Frameworks whose failover timeout passes while they are away, or just when they come back.

use mete_model::{FrameworkId, Span};

use super::world::*;

const TIMEOUT: Span = Span::minutes(1);

fn is_present(world: &World, framework: FrameworkId) -> bool {
    world.read(|state| state.framework(framework).is_some())
}

/// A framework with a short timeout whose stream has just closed.
fn disconnected() -> (World, Framework) {
    let mut world = World::new();
    world.failover_timeout = TIMEOUT;
    let framework = world.framework("f", &["a"]);
    world.close_stream(framework.stream);
    (world, framework)
}

#[test]
fn reconnect_at_timeout_succeeds() {
    let (mut world, framework) = disconnected();
    world.pass(TIMEOUT.0 - 1000);
    // The timeout and the subscription arrive in the same iteration.
    world.skip(2000);
    let resumed = world.try_subscribe("f", &["a"], framework.incarnation);
    assert_eq!(resumed.unwrap().id, framework.id);
    world.pass(2 * TIMEOUT.0);
    assert!(is_present(&world, framework.id));
}

#[test]
fn new_leader_waits_for_frameworks() {
    let (mut world, framework) = disconnected();
    world.skip(10 * TIMEOUT.0);
    let mut world = world.restart();
    world.pass(14_900);
    let resumed = world.try_subscribe("f", &["a"], framework.incarnation);
    assert_eq!(resumed.unwrap().id, framework.id, "it is back in time");
    world.pass(2 * TIMEOUT.0);
    assert!(is_present(&world, framework.id));
}

#[test]
fn framework_expires_after_reconnect_window() {
    let (mut world, framework) = disconnected();
    // The outage does not count, so at most a few seconds of the timeout remain.
    world.pass(TIMEOUT.0 - 1000);
    world.skip(10 * TIMEOUT.0);
    let mut world = world.restart();
    world.pass(14_900);
    assert!(is_present(&world, framework.id));
    world.pass(1000);
    assert!(!is_present(&world, framework.id));
}
