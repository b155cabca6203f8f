//! A large teardown proceeds in batches.

use mete_model::{Code, TaskPhase};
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

#[test]
fn teardown_continues_in_any_term() {
    for restarts in [false, true] {
        let count = TEARDOWN_BATCH + LATER + 1;
        let (mut world, agent, framework) = with_runs(count);
        // The last task in order has not started.
        let running = (0..count).filter(|it| *it != 999);
        let statuses = running.map(|it| {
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
        assert_eq!(not_killed(&world), [TaskPhase::Running; LATER]);

        if restarts {
            world = world.restart();
        }
        world.pass(3_000);
        assert_eq!(not_killed(&world), []);
        assert_eq!(world.read(|it| it.all_runs().count()), count);
    }
}
