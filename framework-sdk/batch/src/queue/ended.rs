//! The ended jobs by age, and which of them the history database has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use mete_jobs::dependency::{Condition, Dependency};
use mete_sdk::model::{Span, Timestamp};

use crate::history::archived::{Batch, DetailsRow, JobRow};
use crate::job::Job;
use crate::job::details::PageId;
use crate::job::table::JobTable;

/// How long an ended job stays in the store.
const KEEP_ENDED: Span = Span::days(7);

pub(super) const BATCH_JOBS: usize = 2_000;
pub(super) const BATCH_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Unsent,
    /// In a batch, and unchanged since.
    Sent,
    /// Committed by the batch with this number.
    Archived(u64),
}

#[derive(Debug, Default)]
pub(crate) struct EndedJobs {
    /// Without one, every job counts as archived.
    has_database: bool,
    /// The jobs that requests in progress depend on, as they name them.
    pinned: Vec<Weak<[String]>>,
    jobs: BTreeMap<u64, (Timestamp, Progress)>,
    by_age: BTreeSet<(Timestamp, u64)>,
    unarchived: BTreeSet<(Timestamp, u64)>,
    /// Details that have left the memory of their job. They stay in the store until archived.
    evicted: BTreeMap<(u64, PageId), DetailsRow>,
    evicted_bytes: usize,
    max_evicted_bytes: usize,
    /// The number of committed batches.
    batches: u64,
    /// The last batch that had a job which is gone now.
    last_removed_batch: u64,
    /// The latest end of a job that has left the store.
    removed_until: Timestamp,
    /// Since when this process has run without a step of its clock. Only that time ages history.
    steady_since: Timestamp,
}

impl EndedJobs {
    /// Records that a job has ended, has changed since, or runs again. Its age counts from `since`.
    pub(super) fn update(&mut self, job: &Job, since: Option<Timestamp>) {
        self.remove(job.number);
        let Some(since) = since else {
            return;
        };
        self.by_age.insert((since, job.number));
        let progress = if self.has_database && !job.is_recalled {
            self.unarchived.insert((since, job.number));
            Progress::Unsent
        } else {
            Progress::Archived(0)
        };
        self.jobs.insert(job.number, (since, progress));
    }

    pub(super) fn remove(&mut self, number: u64) {
        if let Some((since, _)) = self.jobs.remove(&number) {
            self.by_age.remove(&(since, number));
            self.unarchived.remove(&(since, number));
        }
    }

    /// Notes that an archived job is about to leave the store.
    pub(super) fn note_removal(&mut self, job: &Job) {
        if let Some((_, Progress::Archived(batch))) = self.jobs.get(&job.number) {
            self.last_removed_batch = self.last_removed_batch.max(*batch);
        }
        self.removed_until = self.removed_until.max(job.ended.unwrap_or_default());
    }

    pub(super) fn len(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn unarchived(&self) -> usize {
        self.unarchived.len()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.unarchived.is_empty() || !self.evicted.is_empty()
    }

    /// The oldest job after this one.
    pub(super) fn next(&self, after: Option<(Timestamp, u64)>) -> Option<(Timestamp, u64)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.by_age.range((from, Bound::Unbounded)).next().copied()
    }

    /// Whether the database has all of a job.
    pub(super) fn is_archived(&self, number: u64) -> bool {
        let page = self.evicted.range((number, PageId::FIRST)..).next();
        matches!(self.jobs.get(&number), Some((_, Progress::Archived(_))))
            && page.is_none_or(|((job, _), _)| *job != number)
    }

    /// Takes over an evicted page, unless a long outage has left too many. Returns whether it did.
    pub(super) fn keep_page(&mut self, job: &Job, page: PageId, positions: &[u32]) -> bool {
        if !self.has_database || self.evicted_bytes > self.max_evicted_bytes {
            return false;
        }
        let Some(row) = DetailsRow::of(job, positions) else {
            return false;
        };
        self.evicted_bytes += row.record.len();
        self.evicted.insert((job.number, page), row);
        true
    }

    /// The next rows to write, in the order of the jobs' ends. The database relies on that order
    /// to know until when it is complete.
    pub(super) fn batch(&mut self, jobs: &JobTable, unstored: &BTreeSet<u64>) -> Batch {
        let mut batch = Batch {
            removed_until: self.removed_until,
            ..Batch::default()
        };
        let mut bytes = 0;
        for (page, row) in self.evicted.iter().take(BATCH_JOBS) {
            if bytes < BATCH_BYTES / 2 {
                bytes += row.record.len();
                batch.details.push((page.1, row.clone()));
            }
        }
        for (_, number) in self
            .unarchived
            .iter()
            .filter(|it| !unstored.contains(&it.1))
        {
            if bytes >= BATCH_BYTES || batch.jobs.len() >= BATCH_JOBS {
                batch.has_more = true;
                break;
            }
            if let (Some(job), Some(entry)) = (jobs.get(number), self.jobs.get_mut(number)) {
                let row = JobRow::of(job);
                bytes += row.record.len() + job.answered;
                batch.jobs.push(row);
                entry.1 = Progress::Sent;
            }
        }
        batch.has_more |= batch.details.len() < self.evicted.len();
        batch
    }

    pub(super) fn committed(&mut self, batch: &Batch) {
        self.batches += 1;
        for row in &batch.jobs {
            if let Some((since, progress @ Progress::Sent)) = self.jobs.get_mut(&row.number) {
                *progress = Progress::Archived(self.batches);
                self.unarchived.remove(&(*since, row.number));
            }
        }
        for (page, row) in &batch.details {
            self.evicted.remove(&(row.number, *page));
            self.evicted_bytes -= row.record.len();
        }
    }

    /// Has all jobs archived again.
    pub(super) fn reset(&mut self, jobs: &JobTable) {
        for (since, number) in self.by_age.clone() {
            if let Some(job) = jobs.get(&number) {
                self.update(job, Some(since));
            }
        }
    }

    pub(super) fn set_history(&mut self, has_database: bool, removed_until: Timestamp) {
        (self.has_database, self.removed_until) = (has_database, removed_until);
    }

    /// The latest end of a job that has left the store.
    pub(crate) fn removed_until(&self) -> Timestamp {
        self.removed_until
    }

    /// A mark to take before reading the database.
    pub(crate) fn history_mark(&self) -> u64 {
        self.batches
    }

    /// Whether a read that began at `mark` may have missed a job that the queue lacks now.
    pub(crate) fn has_moved_since(&self, mark: u64) -> bool {
        self.last_removed_batch > mark
    }

    /// Returns the jobs that a dependency names. They are not removed until the result is dropped.
    pub(crate) fn pin_parents(&mut self, dependency: &str) -> Arc<[String]> {
        let dependency: Dependency = dependency.parse().unwrap_or_default();
        let mut names = Vec::new();
        for condition in dependency.conditions {
            if let Condition::Job { job, .. } = condition {
                names.push(job);
            }
        }
        let names = Arc::from(names);
        self.pinned.retain(|it| it.strong_count() > 0);
        self.pinned.push(Arc::downgrade(&names));
        names
    }

    /// The numbers of the jobs that [`Self::pin_parents`] holds.
    pub(super) fn pinned(&self, jobs: &JobTable) -> BTreeSet<u64> {
        let mut pinned = BTreeSet::new();
        for names in self.pinned.iter().filter_map(Weak::upgrade) {
            let named = names.iter().filter_map(|it| jobs.find(it).ok());
            pinned.extend(named.map(|it| it.number));
        }
        pinned
    }

    /// Makes no job count as older than this: the process has started, or its clock was stepped.
    pub(super) fn age_from(&mut self, now: Timestamp) {
        self.steady_since = now;
    }

    /// Whether a job that ended at `since` has been in the store for long enough.
    pub(super) fn has_expired(&self, since: Timestamp, now: Timestamp) -> bool {
        now.since(self.steady_since.max(since)) > KEEP_ENDED
    }

    /// Sets how much evicted details may take while they wait for the database.
    pub(super) fn limit_evicted(&mut self, bytes: u64) {
        self.max_evicted_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }
}
