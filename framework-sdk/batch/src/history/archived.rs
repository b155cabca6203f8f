//! Encodes jobs as rows of the history database, and decodes them.

use std::collections::BTreeSet;

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use prost::Message as _;

use crate::job::Job;
use crate::job::details::{Details, Kind, PageId};
use crate::records;

/// The rows of one transaction.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub jobs: Vec<JobRow>,
    /// Copies of jobs that have not ended.
    pub unfinished: Vec<JobRow>,
    /// In a process's first batch, the numbers of all jobs in the queue, and the time.
    pub queued: Option<(BTreeSet<u64>, Timestamp)>,
    pub details: Vec<(PageId, DetailsRow)>,
    /// The latest end of a job that has left the store.
    pub removed_until: Timestamp,
    /// Further rows did not fit.
    pub has_more: bool,
}

/// A row of the table `jobs`.
#[derive(Debug)]
pub(crate) struct JobRow {
    pub number: u64,
    pub name: String,
    pub full_name: String,
    pub summary: wire::JobRow,
    /// An `ArchivedJob`.
    pub record: Vec<u8>,
    /// Where the store has the answers of its tasks.
    pub answer_keys: Vec<Vec<u8>>,
    /// Those records, for the table `answers`, once they are read.
    pub answers: Vec<Vec<u8>>,
}

/// A row of the table `element_details`. No attempt ends twice, so the first one identifies it.
#[derive(Clone, Debug)]
pub(crate) struct DetailsRow {
    pub number: u64,
    pub position: u32,
    pub attempt: u32,
    /// An `EndedRecord`.
    pub record: Vec<u8>,
}

impl JobRow {
    pub(crate) fn of(job: &Job) -> Self {
        let mut record = records::record(job);
        (
            record.key,
            record.shared,
            record.unset_variables,
            record.warned,
        ) = Default::default();
        // They are large, and may hold secrets.
        if let Some(spec) = &mut record.spec {
            (spec.environment, spec.script) = Default::default();
            for container in spec.containers.iter_mut().flat_map(|it| &mut it.containers) {
                container.environment.clear();
            }
        }
        let pieces = 0..records::pieces(job.elements.touched().len());
        let pages = job.details.ids().filter_map(|it| job.details.positions(it));
        let archived = wire::ArchivedJob {
            job: Some(record),
            pieces: pieces.map(|it| records::piece_record(job, it)).collect(),
            details: pages.map(|it| records::ended_record(job, it)).collect(),
        };
        Self {
            number: job.number,
            name: job.spec.name.clone(),
            full_name: job.full_name().to_owned(),
            summary: job.row(),
            record: archived.encode_to_vec(),
            answer_keys: records::task_records::answers_from(job, 0, u32::MAX),
            answers: Vec::new(),
        }
    }
}

impl DetailsRow {
    /// `None` if none of the elements has details.
    pub(crate) fn of(job: &Job, positions: &[u32]) -> Option<Self> {
        let record = records::ended_record(job, positions);
        let first = record.elements.first()?;
        Some(Self {
            number: job.number,
            position: first.position,
            attempt: first.attempt,
            record: record.encode_to_vec(),
        })
    }
}

/// Decodes a job. Its details are returned apart, for [`add_details`].
pub(crate) fn read(bytes: &[u8]) -> Result<(Box<Job>, Vec<wire::EndedRecord>), String> {
    let archived = wire::ArchivedJob::decode(bytes).map_err(|error| error.to_string())?;
    let mut job = records::read_job(archived.job.unwrap_or_default())?;
    for (at, piece) in archived.pieces.iter().enumerate() {
        records::read_piece(&mut job, at, &piece.elements)?;
    }
    job.recount();
    job.is_recalled = true;

    Ok((job, archived.details))
}

/// Fills in missing element details from `records`, and rebuilds the job's pages.
pub(crate) fn add_details(job: &mut Job, records: &[wire::EndedRecord]) {
    for record in records.iter().rev() {
        for kind in [Kind::Other, Kind::Failed] {
            records::restore(job, PageId { kind, number: 0 }, record);
        }
    }
    *job.details = Details::default();
    for (at, element) in (0..).zip(job.elements.touched()) {
        if element.current.is_some() {
            job.details.push(Kind::of(element.state), at, 0);
        }
    }
}
