//! A large teardown proceeds in batches.

use mete_model::{Code, FrameworkId, TaskPhase};
use mete_state::Command;
use mete_state::limits::TEARDOWN_BATCH;

use super::many_runs::with_runs;
use super::world::*;
use crate::event::Event;

/// Running tasks beyond the first batch.
const LATER: usize = 7;

fn not_killed(world: &World) -> Vec<TaskPhase> {
    world.read(|state| {
        let runs = state.all_runs();
        runs.filter(|run| {
            run.kill
                .as_ref()
                .is_none_or(|it| it.by != Code::KilledByTeardown)
        })
        .map(|run| run.phase)
        .collect()
    })
}

/// A teardown whose first batch is killed but has not ended.
fn begun() -> (World, Agent, FrameworkId) {
    let count = TEARDOWN_BATCH + LATER + 1;
    let (mut world, agent, framework) = with_runs(count);
    // The last task in the order of ids has not started.
    let statuses = (0..count).filter(|it| *it != 999).map(|it| {
        (
            framework.id,
            status(&format!("t{it}"), 1, TaskPhase::Running),
        )
    });
    world.step(vec![Event::AgentStatuses {
        link: agent.link,
        statuses: statuses.collect(),
    }]);
    let remove = Command::RemoveFramework {
        framework: framework.id,
        actor: actor(),
    };
    world.operate(remove).unwrap();
    world.pass(2_000);
    assert_eq!(not_killed(&world), [TaskPhase::Running; LATER]);
    (world, agent, framework.id)
}

#[test]
fn next_batch_follows_ends() {
    let (mut world, agent, framework) = begun();
    let killed: Vec<_> = world.read(|state| {
        let runs = state.all_runs().filter(|it| it.kill.is_some());
        runs.map(|it| (framework, status(it.id.task.as_str(), 2, TaskPhase::Killed)))
            .collect()
    });
    world.step(vec![Event::AgentStatuses {
        link: agent.link,
        statuses: killed,
    }]);
    world.pass(1_000);
    assert_eq!(not_killed(&world), []);
    assert_eq!(world.read(|it| it.all_runs().count()), LATER);
}

#[test]
fn next_leader_continues_without_ends() {
    let mut world = begun().0.restart();
    world.pass(9_000);
    assert_eq!(not_killed(&world), []);
    assert!(world.read(|it| it.all_runs().count()) > TEARDOWN_BATCH);
}
