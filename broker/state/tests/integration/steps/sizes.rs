//! Random steps for resizes, which agents confirm promptly, late or never.

use mete_model::{Resources, Status, TaskPhase};
use mete_state::{Command, State};

use super::Step;
use super::partitions::held_by;
use crate::support::{resize, status, unnumbered};

pub(super) fn command(state: &State, step: &Step) -> Option<Command> {
    let Step::Resize(task) = *step else {
        return None;
    };
    let live: Vec<_> = state
        .all_runs()
        .filter(|run| !run.phase.is_terminal())
        .collect();
    let run = live.iter().cycle().nth(task.run.into())?;
    let pending = run.resizing.get().filter(|_| task.policy < 4);
    if run.phase < TaskPhase::Running || pending.is_some() {
        let update = Status {
            resized: pending.map_or(0, |(number, _)| number - u64::from(task.policy == 0)),
            ..status(run.id.clone(), run.sequence + 1, TaskPhase::Running, None)
        };
        return Some(Command::RecordStatuses {
            agent: run.agent,
            statuses: vec![(run.framework, update)],
        });
    }
    let caller = unnumbered(run.framework, state.framework(run.framework)?.incarnation);
    let Resources { cpu, cores, .. } = held_by(task);
    Some(resize(
        caller,
        run.id.clone(),
        Resources {
            cpu,
            cores,
            ..run.resources.clone()
        },
    ))
}
