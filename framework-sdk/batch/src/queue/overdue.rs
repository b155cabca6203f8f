//! Ends a session's task whose time limit passes while its node is unreachable. The masters do that
//! for all other elements, but they know only the executor's limit.

use std::collections::BTreeMap;

use mete_common::clock::Step;
use mete_sdk::model::{Span, StatusSource, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase};

use super::Queue;
use crate::sessions::framework_status;

/// The time for a live executor to stop the task and report that.
const MARGIN: Span = Span::seconds(30);

/// A node gets at least this long to return with the result, as it does from the masters.
const MIN_WAIT: Span = Span::minutes(5);

/// Tasks on unreachable nodes, each with the time of the first tick that saw it.
#[derive(Debug, Default)]
pub(super) struct UnreachableTasks(BTreeMap<RunId, Option<Timestamp>>);

impl UnreachableTasks {
    pub(super) fn add(&mut self, task: RunId) {
        self.0.entry(task).or_default();
    }

    pub(super) fn clock_stepped(&mut self, step: Step) {
        self.0
            .values_mut()
            .flatten()
            .for_each(|at| *at = step.apply(*at));
    }
}

impl Queue {
    /// Returns the next timer.
    pub(super) fn end_overdue_tasks(&mut self, now: Timestamp) -> Option<Timestamp> {
        let mut next = None;
        for (task, since) in std::mem::take(&mut self.overdue.0) {
            let Some(limit) = self.limit_if_unreachable(&task) else {
                continue;
            };
            let since = since.unwrap_or(now);
            let due = limit.after(MARGIN).max(since.after(MIN_WAIT));
            next = next.into_iter().chain([due]).min();
            if now < due {
                self.overdue.0.insert(task, Some(since));
                continue;
            }
            let text =
                "its time limit passed while its node was unreachable; the outcome is unknown";
            let mut lost = framework_status(
                &task,
                TaskPhase::Lost,
                Some(Code::TimeLimit),
                text.to_owned(),
                now,
            );
            lost.source = StatusSource::Master;
            self.update(&lost, now);
        }
        next
    }

    fn limit_if_unreachable(&self, task: &RunId) -> Option<Timestamp> {
        let (number, at) = self.jobs.locate(task)?;
        let job = self.jobs.get(&number)?;
        let current = job.elements.get(at)?.unreachable()?;
        let limit = job.spec.time_limit_ms;
        (limit > 0 && current.attempt == task.attempt).then(|| current.started.after(Span(limit)))
    }
}
