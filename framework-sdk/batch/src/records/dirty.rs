//! Tracks which store records are out of date, and encodes them on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use crate::job::Job;
use crate::job::details::PageId;
use crate::job::payload::{Hash, Payload};
use crate::job::table::JobTable;
use crate::records::task_records::{self, Record};
use crate::records::{self, Writes};

#[derive(Debug, Default)]
pub(crate) struct DirtyRecords {
    jobs: BTreeSet<u64>,
    /// Jobs whose input has not been handed out for storing.
    fresh: BTreeSet<u64>,
    pieces: BTreeSet<(u64, usize)>,
    pages: BTreeSet<(u64, PageId)>,
    /// Each payload that has come or gone, and whether a job has it now.
    payloads: BTreeMap<Hash, (Arc<Payload>, bool)>,
    deleted: Vec<Vec<u8>>,
}

impl DirtyRecords {
    /// Marks a new job's record and input. Elements without a record count as pending.
    pub(crate) fn add_job(&mut self, number: u64) {
        self.jobs.insert(number);
        self.fresh.insert(number);
    }

    /// Marks all records of a job that comes back, and cancels their deletion.
    pub(crate) fn add_ended_job(&mut self, job: &Job) {
        let pieces = records::pieces(job.elements.len());
        let keys = records::keys(job.number, pieces);
        self.deleted.retain(|it| !keys.contains(it));
        self.mark_elements(job);
    }

    /// Marks a job's record, and the pieces of all elements that take memory.
    pub(crate) fn mark_elements(&mut self, job: &Job) {
        let pieces = 0..records::pieces(job.elements.touched().len());
        self.jobs.insert(job.number);
        self.pieces.extend(pieces.map(|it| (job.number, it)));
    }

    pub(crate) fn mark_payload(&mut self, payload: &Arc<Payload>, is_used: bool) {
        self.payloads
            .insert(payload.hash, (Arc::clone(payload), is_used));
    }

    /// The jobs that have changed.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = u64> {
        self.jobs.iter().copied()
    }

    pub(crate) fn mark_job(&mut self, number: u64) {
        self.jobs.insert(number);
    }

    pub(crate) fn mark_element(&mut self, number: u64, at: usize) {
        self.jobs.insert(number);
        self.pieces.insert((number, records::piece_of(at)));
    }

    pub(crate) fn mark_page(&mut self, number: u64, page: PageId) {
        self.pages.insert((number, page));
    }

    pub(crate) fn delete_page(&mut self, number: u64, page: PageId) {
        self.pages.remove(&(number, page));
        self.deleted.push(records::ended_key(number, page));
    }

    /// Drops the writes of a job whose record was never stored. Its input may have been.
    pub(crate) fn withdraw_job(&mut self, job: &Job) {
        self.jobs.remove(&job.number);
        self.pieces.retain(|it| it.0 != job.number);
        self.pages.retain(|it| it.0 != job.number);
        self.deleted.extend(task_records::keys(job));
    }

    pub(crate) fn delete_job(&mut self, job: &Job) {
        let pieces = records::pieces(job.elements.len());
        self.deleted.extend(records::keys(job.number, pieces));
        self.withdraw_job(job);
        job.details
            .ids()
            .for_each(|page| self.delete_page(job.number, page));
    }

    /// Encodes the marked records. Details and `answers` come first, because an element's last
    /// status is not redelivered once the element is stored as ended.
    pub(crate) fn take(&mut self, jobs: &JobTable, answers: Vec<Record>) -> Writes {
        let mut puts = Vec::new();
        for (number, page) in take(&mut self.pages) {
            puts.extend(jobs.get(&number).and_then(|job| records::ended(job, page)));
        }
        puts.extend(answers);
        for job in take(&mut self.jobs).iter().filter_map(|it| jobs.get(it)) {
            if self.fresh.remove(&job.number) {
                puts.extend(task_records::input(job));
            }
            puts.push(records::job(job));
        }
        for (number, piece) in take(&mut self.pieces) {
            puts.extend(jobs.get(&number).map(|job| records::piece(job, piece)));
        }
        let mut deletes = take(&mut self.deleted);
        for (payload, is_used) in take(&mut self.payloads).into_values() {
            if is_used {
                puts.push((payload.key(), payload.bytes.to_vec()));
            } else {
                deletes.push(payload.key());
            }
        }
        Writes { puts, deletes }
    }
}
