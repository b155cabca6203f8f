//! Checks that a task's phase only advances, that a terminal phase is final, and that a forgotten
//! task does not reappear.

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::types::v1::TaskPhase;

/// The phases observed so far.
#[derive(Debug, Default)]
pub(crate) struct Phases {
    known: BTreeMap<String, TaskPhase>,
    forgotten: BTreeSet<String>,
    /// The newest observed revision.
    pub(crate) revision: u64,
    /// The number of observed changes.
    pub(crate) changes: u64,
}

pub(crate) fn is_terminal(phase: TaskPhase) -> bool {
    phase >= TaskPhase::Finished
}

impl Phases {
    /// Records the revision of a watch message.
    pub(crate) fn advance(&mut self, revision: u64) -> Result<(), String> {
        let last = self.revision;
        if revision < last {
            return Err(format!("told of revision {revision} after {last}"));
        }
        self.revision = revision;
        Ok(())
    }

    /// Records a task's phase.
    pub(crate) fn put(&mut self, run: &str, phase: TaskPhase) -> Result<(), String> {
        self.changes += 1;
        if self.forgotten.contains(run) {
            return Err(format!("{run} is {phase:?} again after it was forgotten"));
        }
        let Some(before) = self.known.insert(run.to_owned(), phase) else {
            return Ok(());
        };
        let is_forward = if is_terminal(before) {
            phase == before
        } else {
            phase >= before
        };
        if is_forward {
            Ok(())
        } else {
            Err(format!("{run} went from {before:?} to {phase:?}"))
        }
    }

    /// Records a task's removal.
    pub(crate) fn removed(&mut self, run: &str) -> Result<(), String> {
        self.forgotten.insert(run.to_owned());
        match self.known.remove(run) {
            Some(phase) if !is_terminal(phase) => {
                Err(format!("{run} was forgotten while {phase:?}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

#[test]
fn accepts_forward_transitions() {
    let mut phases = Phases::default();
    let forward = [TaskPhase::Staging, TaskPhase::Running, TaskPhase::Running];
    for phase in forward
        .into_iter()
        .chain([TaskPhase::Killed, TaskPhase::Killed])
    {
        assert_eq!(phases.put("a", phase), Ok(()));
    }
    assert_eq!(phases.removed("a"), Ok(()));
    assert_eq!(phases.advance(7), Ok(()));
    assert_eq!(phases.advance(7), Ok(()));
}

#[test]
fn detects_invalid_transitions() {
    let cases = [
        (TaskPhase::Running, TaskPhase::Starting),
        (TaskPhase::Finished, TaskPhase::Running),
        (TaskPhase::Finished, TaskPhase::Failed),
        (TaskPhase::Lost, TaskPhase::Finished),
    ];
    for (before, after) in cases {
        let mut phases = Phases::default();
        assert_eq!(phases.put("a", before), Ok(()));
        assert!(phases.put("a", after).is_err(), "{before:?} to {after:?}");
    }
    let mut phases = Phases::default();
    assert_eq!(phases.put("a", TaskPhase::Running), Ok(()));
    assert!(phases.removed("a").is_err(), "forgotten while it ran");
    assert!(phases.put("a", TaskPhase::Running).is_err(), "it returned");
    assert_eq!(phases.advance(9), Ok(()));
    assert!(phases.advance(8).is_err(), "an older revision");
}
