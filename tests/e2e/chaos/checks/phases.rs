//! Checks that a task's phase only advances, that a terminal phase is final, and that a forgotten
//! task does not reappear.

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::types::v1::TaskPhase;

/// What was told of all tasks so far.
#[derive(Debug, Default)]
pub(crate) struct Phases {
    known: BTreeMap<String, TaskPhase>,
    forgotten: BTreeSet<String>,
    /// The newest revision that was told.
    pub(crate) revision: u64,
    /// How many changes were told.
    pub(crate) changes: u64,
}

/// A phase that nothing follows.
pub(crate) fn is_end(phase: TaskPhase) -> bool {
    phase >= TaskPhase::Finished
}

impl Phases {
    /// A message at this revision.
    pub(crate) fn told(&mut self, revision: u64) -> Result<(), String> {
        let last = self.revision;
        if revision < last {
            return Err(format!("told of revision {revision} after {last}"));
        }
        self.revision = revision;
        Ok(())
    }

    /// A task was told to be in this phase.
    pub(crate) fn put(&mut self, run: &str, phase: TaskPhase) -> Result<(), String> {
        self.changes += 1;
        if self.forgotten.contains(run) {
            return Err(format!("{run} is {phase:?} again after it was forgotten"));
        }
        let Some(before) = self.known.insert(run.to_owned(), phase) else {
            return Ok(());
        };
        let is_forward = if is_end(before) {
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

    /// A task was told to be forgotten.
    pub(crate) fn removed(&mut self, run: &str) -> Result<(), String> {
        self.forgotten.insert(run.to_owned());
        match self.known.remove(run) {
            Some(phase) if !is_end(phase) => Err(format!("{run} was forgotten while {phase:?}")),
            Some(_) | None => Ok(()),
        }
    }
}

#[test]
fn a_task_that_goes_forward_or_skips_is_right() {
    let mut phases = Phases::default();
    let forward = [TaskPhase::Staging, TaskPhase::Running, TaskPhase::Running];
    for phase in forward
        .into_iter()
        .chain([TaskPhase::Killed, TaskPhase::Killed])
    {
        assert_eq!(phases.put("a", phase), Ok(()));
    }
    assert_eq!(phases.removed("a"), Ok(()));
    assert_eq!(phases.told(7), Ok(()));
    assert_eq!(phases.told(7), Ok(()));
}

#[test]
fn a_task_that_goes_back_changes_its_end_or_returns_is_seen() {
    let wrong = [
        (TaskPhase::Running, TaskPhase::Starting),
        (TaskPhase::Finished, TaskPhase::Running),
        (TaskPhase::Finished, TaskPhase::Failed),
        (TaskPhase::Lost, TaskPhase::Finished),
    ];
    for (before, after) in wrong {
        let mut phases = Phases::default();
        assert_eq!(phases.put("a", before), Ok(()));
        assert!(phases.put("a", after).is_err(), "{before:?} to {after:?}");
    }
    let mut phases = Phases::default();
    assert_eq!(phases.put("a", TaskPhase::Running), Ok(()));
    assert!(phases.removed("a").is_err(), "forgotten while it ran");
    assert!(phases.put("a", TaskPhase::Running).is_err(), "it returned");
    assert_eq!(phases.told(9), Ok(()));
    assert!(phases.told(8).is_err(), "an older revision");
}
