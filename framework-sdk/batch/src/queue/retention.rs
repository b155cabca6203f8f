//! Hands ended jobs to the history database, removes them from the store once it has them, and takes
//! back those that a new job depends on.

use std::collections::BTreeSet;

use mete_sdk::Code;
use mete_sdk::model::Timestamp;

use super::Queue;
use crate::history::archived::Batch;
use crate::job::Job;
use crate::job::details::Details;
use crate::job::element::State;

/// Bounds the time for which one call locks the queue.
const MAX_REMOVALS: usize = 4_000;

impl Queue {
    /// Whether there is something to archive, or the store holds too much.
    pub(crate) fn has_history_work(&self) -> bool {
        self.ended_jobs.has_work() || self.copies.has_work() || self.has_excess()
    }

    fn has_excess(&self) -> bool {
        self.ended_jobs.len() > self.capacity.limits.recent_jobs
            || (self.ended_jobs.len() > 0 && self.capacity.is_crowded(self.payloads.bytes()))
    }

    /// The next rows for the database. An `unstored` job may still be withdrawn.
    pub(crate) fn history_batch(&mut self, unstored: &BTreeSet<u64>) -> Batch {
        let mut batch = self.ended_jobs.batch(&self.jobs, unstored);
        // The others come again in the next batch.
        let is_whole = |number: &u64| {
            self.jobs
                .get(number)
                .is_some_and(|it| self.has_all_answers(it))
        };
        batch.jobs.retain(|row| is_whole(&row.number));
        self.copies
            .fill(&mut batch, (&self.jobs, unstored), self.now);
        batch
    }

    /// Must be called before any job is added. `removed_until` is as an earlier process stored it.
    pub(crate) fn set_history(&mut self, has_database: bool, removed_until: Timestamp) {
        self.ended_jobs.set_history(has_database, removed_until);
        self.copies.is_enabled = has_database;
    }

    /// Cancels all jobs, because the framework has been removed and its tasks are killed.
    pub(crate) fn cancel_all(&mut self, now: Timestamp) {
        let numbers: Vec<u64> = self
            .jobs()
            .filter(|it| !it.is_over())
            .map(|it| it.number)
            .collect();
        for number in numbers {
            if let Some(job) = self.jobs.get_mut(&number) {
                job.write_off(
                    State::Cancelled,
                    (Code::TornDown, "the batch framework was removed"),
                    now,
                );
            }
            self.track(number);
        }
    }

    /// Records that the database has committed a batch.
    pub(crate) fn archived(&mut self, batch: &Batch) {
        self.ended_jobs.committed(batch);
        self.copies.committed();
        for (page, row) in &batch.details {
            self.dirty.delete_page(row.number, *page);
        }
    }

    /// Has all ended jobs archived again, because the database has lost writes.
    pub(crate) fn archive_again(&mut self) {
        self.ended_jobs.reset(&self.jobs);
        self.jobs
            .values()
            .for_each(|it| self.copies.mark(it.number));
    }

    /// Removes the archived jobs that are too old or too many. Returns whether more may be due.
    pub(crate) fn prune(&mut self, now: Timestamp) -> bool {
        let is_due = |queue: &Self, since: Timestamp| {
            queue.has_excess() || queue.ended_jobs.has_expired(since, now)
        };
        self.forget_while(MAX_REMOVALS, is_due) == MAX_REMOVALS
    }

    /// Removes the oldest quarter of the archived jobs, to make space in a full store.
    pub(crate) fn forget_oldest(&mut self) {
        self.forget_while(self.ended_jobs.len().div_ceil(4), |_, _| true);
    }

    fn forget_while(&mut self, max: usize, is_due: impl Fn(&Self, Timestamp) -> bool) -> usize {
        let pinned = self.ended_jobs.pinned(&self.jobs);
        let (mut last, mut count) = (None, 0);
        while count < max
            && let Some((since, number)) = self.ended_jobs.next(last)
            && is_due(self, since)
        {
            last = Some((since, number));
            if self.ended_jobs.is_archived(number)
                && !self.conditions.is_awaited(number)
                && !pinned.contains(&number)
                && let Some(job) = self.jobs.get(&number)
            {
                self.ended_jobs.note_removal(job);
                self.dirty.delete_job(job);
                self.remove(number);
                count += 1;
            }
        }
        count
    }

    /// Takes back a job from the database. It counts as recent.
    pub(crate) fn recall_job(&mut self, mut job: Box<Job>, now: Timestamp) {
        let number = job.number;
        if self.jobs.get(&number).is_some() {
            return;
        }
        self.dirty.add_ended_job(&job);
        let touched = job.elements.touched().len();
        *job.details = Details::default();
        self.insert(job);
        // Its details are stored again, or a restart would lose them.
        for at in 0..touched {
            self.details.keep(
                &mut self.jobs,
                (&mut self.dirty, &mut self.ended_jobs),
                (number, at),
            );
        }
        if let Some(job) = self.jobs.get(&number) {
            self.ended_jobs.update(job, Some(now));
        }
    }
}
