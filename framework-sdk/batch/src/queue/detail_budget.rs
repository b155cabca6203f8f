//! Enforces the per-job and global limits on the details of ended elements.

use std::collections::BTreeSet;

use super::ended::EndedJobs;
use crate::job::Job;
use crate::job::details::{self, Details, Dropped, Kind};
use crate::job::table::JobTable;
use crate::records::dirty::DirtyRecords;

#[derive(Debug, Default)]
pub(super) struct DetailBudget {
    /// Jobs that have details.
    jobs: BTreeSet<u64>,
    /// The total cost of all details.
    bytes: usize,
}

impl DetailBudget {
    pub(super) fn add_job(&mut self, job: &Job) {
        self.bytes = self.bytes.saturating_add(job.details.bytes());
        if !job.details.is_empty() {
            self.jobs.insert(job.number);
        }
    }

    pub(super) fn remove_job(&mut self, job: &Job) {
        self.bytes = self.bytes.saturating_sub(job.details.bytes());
        self.jobs.remove(&job.number);
    }

    /// Keeps the details of an ended element, and evicts pages that exceed a limit.
    pub(super) fn keep(
        &mut self,
        jobs: &mut JobTable,
        (dirty, ended): (&mut DirtyRecords, &mut EndedJobs),
        (number, at): (u64, usize),
    ) {
        let Some(job) = jobs.get_mut(&number) else {
            return;
        };
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        let Some(current) = &mut element.current else {
            return;
        };
        details::cut(&mut current.message);
        let (kind, cost) = (Kind::of(element.state), details::cost(current));
        let position = u32::try_from(at).unwrap_or(u32::MAX);
        let page = job.details.push(kind, position, cost);
        dirty.mark_page(number, page);
        self.bytes = self.bytes.saturating_add(cost);
        self.jobs.insert(number);
        self.evict(jobs, (dirty, ended), number, |details| details.trim(kind));
        while self.bytes > details::MAX_BYTES {
            // Evict from the oldest job first.
            let Some(oldest) = self.jobs.first().copied() else {
                return;
            };
            self.evict(jobs, (dirty, ended), oldest, Details::drop_oldest);
        }
    }

    /// Evicts the page that `which` selects, if any.
    fn evict(
        &mut self,
        jobs: &mut JobTable,
        (dirty, ended): (&mut DirtyRecords, &mut EndedJobs),
        number: u64,
        which: impl FnOnce(&mut Details) -> Option<Dropped>,
    ) {
        let Some(job) = jobs.get_mut(&number) else {
            self.jobs.remove(&number);
            return;
        };
        let before = job.details.bytes();
        if let Some(dropped) = which(&mut job.details) {
            if !ended.keep_page(job, dropped.page, &dropped.positions) {
                dirty.delete_page(number, dropped.page);
            }
            for position in dropped.positions {
                let at = usize::try_from(position).unwrap_or(usize::MAX);
                if let Some(element) = job.elements.get_mut(at) {
                    element.current = None;
                }
            }
            let freed = before.saturating_sub(job.details.bytes());
            self.bytes = self.bytes.saturating_sub(freed);
        }
        if job.details.is_empty() {
            self.jobs.remove(&number);
        }
    }
}
