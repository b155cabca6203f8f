//! Frameworks whose failover timeout passes while they are away, or just when they come back.

use mete_model::{FrameworkId, Span};

use super::world::*;

const TIMEOUT: Span = Span::minutes(1);

fn is_present(world: &World, framework: FrameworkId) -> bool {
    world.read(|state| state.framework(framework).is_some())
}

/// A framework with a short timeout whose stream has just closed.
fn away() -> (World, Framework) {
    let mut world = World::new();
    world.failover_timeout = TIMEOUT;
    let framework = world.framework("f", &["a"]);
    world.close_stream(framework.stream);
    (world, framework)
}

#[test]
fn a_return_in_the_very_turn_in_which_the_timeout_passes_is_in_time() {
    let (mut world, framework) = away();
    world.pass(TIMEOUT.0 - 1000);
    // The loop learns in one turn that the time is over and that the framework is back.
    world.skip(2000);
    let back = world.try_subscribe("f", &["a"], framework.incarnation);
    assert_eq!(back.unwrap().id, framework.id);
    world.pass(2 * TIMEOUT.0);
    assert!(is_present(&world, framework.id));
}

#[test]
fn while_no_master_led_nobody_could_come_back_so_a_new_leader_waits_for_them() {
    let (mut world, framework) = away();
    world.skip(10 * TIMEOUT.0);
    let mut world = world.restart();
    world.pass(14_900);
    let back = world.try_subscribe("f", &["a"], framework.incarnation);
    assert_eq!(back.unwrap().id, framework.id, "it is back in time");
    world.pass(2 * TIMEOUT.0);
    assert!(is_present(&world, framework.id));
}

#[test]
fn after_the_wait_a_framework_that_did_not_come_back_ends() {
    let (mut world, framework) = away();
    world.skip(10 * TIMEOUT.0);
    let mut world = world.restart();
    world.pass(14_900);
    assert!(is_present(&world, framework.id));
    world.pass(1000);
    assert!(!is_present(&world, framework.id));
}
