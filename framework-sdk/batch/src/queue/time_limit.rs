//! Finds the runs that a changed time limit affects, and reschedules their warning signals.

use std::collections::BTreeSet;

use mete_sdk::RunId;

use super::select::run_of;
use super::{Queue, Refused};
use crate::element::State;

impl Queue {
    /// A job's time limit in milliseconds, and the runs of it that agents have.
    pub(crate) fn time_limit_targets(&self, job: &str) -> Result<(u64, Vec<RunId>), Refused> {
        let job = self.named(job)?;
        let elements = job.elements.touched().iter().enumerate();
        let running = elements.filter(|(_, it)| it.state == State::Running && !job.is_in_session());
        let runs = running.filter_map(|(at, _)| run_of(job, at));
        Ok((job.spec.time_limit_ms, runs.collect()))
    }

    /// Whether this attempt has been launched and is not over.
    pub(crate) fn is_running(&self, run: &RunId) -> bool {
        let element = self
            .locate(run)
            .and_then(|(number, at)| self.jobs.get(&number)?.elements.get(at));
        element.is_some_and(|it| it.state == State::Running && it.attempt() == run.attempt)
    }

    /// Moves the warning signals of runs that have another limit now.
    pub(crate) fn time_limit_changed(&mut self, runs: &[RunId], limit_ms: u64) {
        let running = runs.iter().filter(|run| self.is_running(run));
        let changed: BTreeSet<(u64, usize)> = running.filter_map(|run| self.locate(run)).collect();
        self.warnings.remove(&changed);
        for (number, at) in changed {
            if let Some(job) = self.jobs.get_mut(&number)
                && let Some(present) = job.elements.get_mut(at).and_then(|it| it.present.as_mut())
            {
                present.limit_ms = limit_ms;
                self.warnings.add(&job.spec, (number, at), present);
            }
        }
    }
}
