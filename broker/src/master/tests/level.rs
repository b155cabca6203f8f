//! A cluster whose command level only a newer release supports.

use mete_model::Code;
use mete_state::LEVEL;

use super::world::*;
use crate::config::Config;
use crate::error::RunError;
use crate::replica::Encoding;
use crate::store::Fault;

fn newer(config: &mut Config) {
    config.level = LEVEL + 1;
}

/// A master of a newer release, which has raised the level.
fn raised(tune: impl FnOnce(&mut Config)) -> World {
    let mut world = World::new().restart_with(tune).unwrap();
    world.pass(1000);
    assert_eq!(level(&world), LEVEL + 1);
    world
}

/// Why the release of this build does not start on its disk.
fn refusal(world: World) -> RunError {
    world.restart_with(|_| ()).err().expect("it has started")
}

fn level(world: &World) -> u32 {
    world.read(mete_state::State::level)
}

fn assert_has_advice(refused: &RunError) {
    assert_eq!(refused.code, Code::StateDirectory);
    let expected = format!(
        "level {}, this release knows up to level {LEVEL}",
        LEVEL + 1
    );
    assert!(refused.detail.contains(&expected), "{}", refused.detail);
    assert!(
        refused.next.contains("start the release"),
        "{}",
        refused.next
    );
}

#[test]
fn newer_log_prevents_start() {
    assert_has_advice(&refusal(raised(newer)));
}

#[test]
fn newer_snapshot_prevents_start() {
    let mut world = raised(|config| {
        newer(config);
        config.replica.snapshot_entries = 1;
        config.replica.encoding = Encoding::Inline;
    });
    let raised_before = world.master.replica().applied_index();
    world.set_role("c");
    world.pass(1000);
    let snapshot = world.master.replica().live_snapshot().unwrap();
    assert!(snapshot.at.index > raised_before, "the log alone tells it");
    assert_has_advice(&refusal(world));
}

#[test]
fn newer_release_restarts() {
    let world = raised(newer).restart_with(newer).unwrap();
    assert_eq!(level(&world), LEVEL + 1);
}

#[test]
fn unknown_level_stops_running_master() {
    let mut world = World::new();
    // It advertises a higher level than it supports.
    world.master.level = LEVEL + 1;
    let fault = (0..100).find_map(|_| {
        world.skip(20);
        world.try_step(Vec::new()).err()
    });
    let Some(Fault::TooNew(found)) = fault else {
        panic!("it went on: {fault:?}");
    };
    assert_eq!((found.level, found.known), (LEVEL + 1, LEVEL));
    assert_eq!(level(&world), LEVEL, "it was not applied");
    assert_has_advice(&Fault::TooNew(found).into());
}
