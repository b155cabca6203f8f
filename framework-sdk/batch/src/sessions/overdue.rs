//! Ends a session's task whose time limit passes while its node is unreachable. The masters do that
//! for all other elements, but they know only the executor's limit.

use std::collections::BTreeMap;

use mete_common::clock::Step;
use mete_sdk::model::{Span, StatusSource, Timestamp};
use mete_sdk::{Code, ExtendedUpdate, RunId, TaskPhase};

use super::framework_status;
use crate::job::table::JobTable;

/// The time for a live executor to stop the task and report that.
const MARGIN: Span = Span::seconds(30);

/// A node gets at least this long to return with the result, as it does from the masters.
const MIN_WAIT: Span = Span::minutes(5);

/// Tasks on unreachable nodes, each with the time of the first tick that saw it.
#[derive(Debug, Default)]
pub(crate) struct UnreachableTasks(BTreeMap<RunId, Option<Timestamp>>);

impl UnreachableTasks {
    pub(crate) fn add(&mut self, task: RunId) {
        self.0.entry(task).or_default();
    }

    pub(crate) fn clock_stepped(&mut self, step: Step) {
        self.0
            .values_mut()
            .flatten()
            .for_each(|at| *at = step.apply(*at));
    }

    pub(crate) fn tasks(&self) -> Vec<RunId> {
        self.0.keys().cloned().collect()
    }

    /// When a task is given up, and its status if that time has come. The task is forgotten then, or
    /// once its limit or its node is no concern any more.
    pub(crate) fn check(
        &mut self,
        jobs: &JobTable,
        task: RunId,
        now: Timestamp,
    ) -> Option<(Timestamp, Option<ExtendedUpdate>)> {
        let since = self.0.remove(&task)?.unwrap_or(now);
        let limit = limit_if_unreachable(jobs, &task)?;
        let due = limit.after(MARGIN).max(since.after(MIN_WAIT));
        if now < due {
            self.0.insert(task, Some(since));
            return Some((due, None));
        }
        let text = "its time limit passed while its node was unreachable; the outcome is unknown";
        let mut lost = framework_status(
            &task,
            TaskPhase::Lost,
            Some(Code::TimeLimit),
            text.to_owned(),
            now,
        );
        lost.source = StatusSource::Master;
        Some((due, Some(lost)))
    }
}

fn limit_if_unreachable(jobs: &JobTable, task: &RunId) -> Option<Timestamp> {
    let (number, at) = jobs.locate(task)?;
    let job = jobs.get(&number)?;
    let current = job.elements.get(at)?.unreachable()?;
    let limit = job.spec.time_limit_ms;
    (limit > 0 && current.attempt == task.attempt).then(|| current.started.after(Span(limit)))
}
