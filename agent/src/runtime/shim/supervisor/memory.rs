//! Samples the memory of a run and its steps, and ends a run that cannot go on for lack of it.

use std::time::Instant;

use super::{Stage, Supervisor};
use crate::cgroup::{OomClues, OutOfMemory};

impl Supervisor {
    /// Takes the samples that are due.
    pub(super) fn sample_memory(&mut self, now: Instant) {
        if self.stage != Stage::Running {
            return;
        }
        if let Some(steps) = &mut self.steps {
            steps.sample_memory(now);
        }
        if self.processes.memory.due > now {
            return;
        }
        if self.processes.sample_memory() {
            if let Some(steps) = &mut self.steps {
                steps.is_run_over_limit = true;
            }
            self.force_at = Some(now);
        }
        self.end_if_displaced();
        if self.time_limit_at.is_some() {
            self.publish_deadline();
        }
    }

    /// When the next sample is due.
    pub(super) fn next_sample(&self) -> Option<Instant> {
        let steps = self.steps.iter().flat_map(|it| it.next_sample());
        let next = steps.fold(self.processes.memory.due, Instant::min);
        (self.stage == Stage::Running).then_some(next)
    }

    /// Kills what is left of a run that kept to its limit and lost a process for another's use. It
    /// will count as lost whatever it does from here on.
    pub(super) fn end_if_displaced(&mut self) {
        if self.processes.memory.limit.is_none() || self.ending.stop_asked {
            return;
        }
        let has_steps = self.steps.is_some();
        let mut stats = self.processes.stats(has_steps, OomClues::default());
        if let Some(steps) = &self.steps {
            steps.complete(&mut stats);
        }
        if stats.out_of_memory() == Some(OutOfMemory::Node) {
            self.force_at = Some(Instant::now());
        }
    }
}
