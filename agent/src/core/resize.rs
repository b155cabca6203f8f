//! In-place resize of a run.
//!
//! The run holds both the old and the new resources until the runtime has released those it loses.
//! The request is not checkpointed, because the leader resends it when the agent reconnects.

use std::sync::Arc;

use mete_model::{Size, TaskPhase, Timestamp};

use super::action::{Action, Record};
use super::event::StartTask;
use super::task::Task;
use super::{AgentCore, RunKey};

/// A request to resize a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResizeTask {
    /// The run.
    pub key: RunKey,
    /// Identifies the request in the status that confirms it.
    pub number: u64,
    /// The complete new size.
    pub size: Size,
}

impl AgentCore {
    pub(super) fn resize(&mut self, resize: Box<ResizeTask>, actions: &mut Vec<Action>) {
        let is_live = |task: &&mut Task| task.phase <= TaskPhase::Running && !task.discarded;
        let Some(task) = self.tasks.get_mut(&resize.key).filter(is_live) else {
            return;
        };
        let growth = resize.size.growth(&task.start.resources);
        task.start.resources.add(&growth);
        rewrite_records(task, actions);
        let start = Box::new(sized(&task.start, &resize.size));
        task.resize = Some(resize.clone());
        actions.push(Action::Resize { resize, start });
    }

    pub(super) fn resized(
        &mut self,
        key: &RunKey,
        number: u64,
        now: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        // A run that is being stopped frees everything soon anyway.
        let runs = |task: &&mut Task| task.phase == TaskPhase::Running && !task.discarded;
        let Some(task) = self.tasks.get_mut(key).filter(runs) else {
            return;
        };
        let Some(resize) = task.resize.take_if(|last| last.number == number) else {
            return;
        };
        task.start = sized(&task.start, &resize.size);
        let lost = &mut task.health.lost_cores;
        *lost = lost.intersection(&task.start.resources.cores);
        rewrite_records(task, actions);
        let mut draft = task.running_status("the task was resized", now);
        draft.resized = number;
        self.send_status(key, draft, actions);
        self.retry_waiting(now, actions);
    }
}

/// A start as it would have been with this size.
fn sized(start: &StartTask, size: &Size) -> StartTask {
    let mut start = start.clone();
    start.resources = size.grant(&start.resources);
    if let Some(group) = &mut Arc::make_mut(&mut start.spec).containers {
        size.group.apply(group);
    }
    start
}

/// A run record replaces all earlier records of the run, so its unacknowledged statuses are written
/// again after it.
pub(super) fn rewrite_records(task: &Task, actions: &mut Vec<Action>) {
    actions.push(Action::Record(Record::Run {
        start: Box::new(task.start.clone()),
        phase: task.phase,
        next_sequence: task.updates.last_sequence().saturating_add(1),
    }));
    let open = task.updates.unconfirmed().map(|status| Record::Update {
        framework: task.start.key.framework,
        status: Box::new(status.clone()),
    });
    actions.extend(open.map(Action::Record));
}
