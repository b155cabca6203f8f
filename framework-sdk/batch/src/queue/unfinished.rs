//! Decides when the history database gets a new copy of a job that has not ended.
//!
//! The copies outlive the masters' store. After a restore they hold the results since the backup, and
//! they let a job that was lost with the store reach the history.

use std::collections::{BTreeMap, BTreeSet};

use mete_sdk::model::{Span, Timestamp};

use super::ended::{BATCH_BYTES, BATCH_JOBS};
use crate::history::archived::{Batch, JobRow};
use crate::job::table::JobTable;

/// The pause before a job's next copy grows with its size, which limits each job to this rate.
const BYTES_PER_MS: usize = 128;

/// How many inherited jobs join each batch.
const INHERITED_JOBS: usize = BATCH_JOBS / 4;

#[derive(Debug, Default)]
pub(super) struct UnfinishedCopies {
    pub(super) is_enabled: bool,
    /// The jobs that have changed since their last copy.
    stale: BTreeSet<u64>,
    /// The jobs of an earlier process, which may have died before it copied their last change.
    /// Nearly all copies are current, so they are rewritten slowly, newest first.
    inherited: BTreeSet<u64>,
    /// When those with a large copy may get the next.
    paused_until: BTreeMap<u64, Timestamp>,
    /// Those in the last batch, until it is committed.
    sent: Vec<u64>,
    /// Whether the copies of jobs that this queue lacks have been moved to the history.
    is_reconciled: bool,
}

impl UnfinishedCopies {
    pub(super) fn mark(&mut self, number: u64) {
        self.stale.extend(self.is_enabled.then_some(number));
    }

    /// Treats all jobs that are marked so far as inherited.
    pub(super) fn inherit(&mut self) {
        self.inherited.append(&mut self.stale);
    }

    pub(super) fn has_work(&self) -> bool {
        !self.stale.is_empty() || !self.inherited.is_empty()
    }

    /// Adds the copies that are due. An `unstored` job may still be withdrawn.
    pub(super) fn fill(
        &mut self,
        batch: &mut Batch,
        (jobs, unstored): (&JobTable, &BTreeSet<u64>),
        now: Timestamp,
    ) {
        self.stale.extend(self.sent.drain(..));
        let room = INHERITED_JOBS.saturating_sub(self.stale.len()).max(1);
        let inherited = std::iter::from_fn(|| self.inherited.pop_last());
        self.stale.extend(inherited.take(room));
        self.stale
            .retain(|it| jobs.get(it).is_some_and(|it| !it.is_over()));
        self.paused_until.retain(|_, until| *until > now);
        batch.queued =
            (!self.is_reconciled).then(|| (jobs.values().map(|it| it.number).collect(), now));
        let mut bytes = 0;
        for job in self.stale.iter().filter_map(|it| jobs.get(it)) {
            if bytes >= BATCH_BYTES || self.sent.len() >= BATCH_JOBS {
                batch.has_more = true;
                break;
            }
            if !unstored.contains(&job.number) && !self.paused_until.contains_key(&job.number) {
                let row = JobRow::of(job);
                bytes += row.record.len();
                let pause = Span((row.record.len() / BYTES_PER_MS) as u64);
                self.paused_until.insert(job.number, now.after(pause));
                self.sent.push(job.number);
                batch.unfinished.push(row);
            }
        }
        for number in &self.sent {
            self.stale.remove(number);
        }
    }

    pub(super) fn committed(&mut self) {
        self.sent.clear();
        self.is_reconciled = true;
    }
}
