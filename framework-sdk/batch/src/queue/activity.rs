//! Counts what the queue has done since it was loaded, for `sdiag`.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_proto::batch::v1::QueueActivity;
use mete_sdk::model::Timestamp;

use crate::job::Job;
use crate::job::element::State;

#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// All but the counts of ended elements.
    counts: QueueActivity,
}

/// A session's elements are its executors, which are not work of their own.
fn is_counted(job: &Job) -> bool {
    job.spec.session.is_none()
}

impl Activity {
    pub(crate) fn begin(&mut self, now: Timestamp) {
        self.counts.since_ms = now.0;
    }

    pub(super) fn count_submission(&mut self, job: &Job) {
        if is_counted(job) {
            self.counts.submitted += job.elements.len() as u64;
        }
    }

    pub(super) fn count_start(&mut self, job: &Job) {
        self.counts.started += u64::from(is_counted(job));
    }

    /// Records how long it took to answer a batch of offers.
    pub(crate) fn count_cycle(&mut self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let counts = &mut self.counts;
        counts.cycles += 1;
        counts.last_cycle_us = took;
        counts.max_cycle_us = counts.max_cycle_us.max(took);
        counts.total_cycle_us = counts.total_cycle_us.saturating_add(took);
    }

    pub(super) fn report(&self, ended: &BTreeMap<(String, State), u64>) -> QueueActivity {
        let mut report = self.counts;
        for ((_, state), count) in ended {
            // As in Slurm, a job has failed only if the cluster failed it, whatever its exit code.
            if *state == State::NodeFail {
                report.failed += count;
            } else if *state == State::Cancelled {
                report.cancelled += count;
            } else {
                report.completed += count;
            }
        }
        report
    }
}
