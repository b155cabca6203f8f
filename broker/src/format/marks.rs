//! The stored form of the ownership of runs.

use mete_model::quota::Ownership;
use mete_proto::convert::{At, Faults, read_ownership, write_ownership};
use mete_proto::internal::v1 as stored;
use mete_proto::types::v1 as wire;
use mete_state::command::Mark;

use super::command::{put_run_ref, read_run_ref};
use super::read::{each, required};

pub(super) fn put_marks(marks: &[Mark]) -> stored::StoredMarkRuns {
    let marks = marks.iter().map(|(run, ownership)| stored::StoredMark {
        run: Some(put_run_ref(run)),
        ownership: ownership.as_ref().map(write_ownership),
    });
    stored::StoredMarkRuns {
        marks: marks.collect(),
    }
}

pub(super) fn read_marks(all: stored::StoredMarkRuns, faults: &mut Faults) -> Option<Vec<Mark>> {
    each(all.marks, At::root("marks"), faults, |mark, at, faults| {
        let run = required(mark.run, at.field("run"), faults)?;
        let run = read_run_ref(run, at.field("run"), faults)?;
        Some((run, read_mark(mark.ownership, at, faults)?))
    })
}

/// The outer `None` reports a fault.
pub(super) fn read_mark(
    mark: Option<wire::Ownership>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<Ownership>> {
    match mark {
        Some(it) => read_ownership(&it, at.field("ownership"), faults).map(Some),
        None => Some(None),
    }
}
