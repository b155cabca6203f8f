//! Task states as they were reported to frameworks.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{RunId, TaskPhase};

/// The last phase reported for every run of every framework.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tasks {
    /// The phases, by framework id and run.
    pub by_run: BTreeMap<(String, RunId), TaskPhase>,
    /// The runs that were ever named in a preemption notice.
    pub asked: BTreeSet<(String, RunId)>,
}

impl Tasks {
    /// The number of runs in this phase.
    #[must_use]
    pub fn in_phase(&self, phase: TaskPhase) -> usize {
        self.by_run.values().filter(|is| **is == phase).count()
    }

    /// The number of runs ever granted.
    #[must_use]
    pub fn launched(&self) -> usize {
        self.by_run.len()
    }

    /// The number of preempted runs, whether killed by their framework or evicted.
    #[must_use]
    pub fn given_up(&self) -> usize {
        let killed = |run: &&(String, RunId)| self.by_run.get(*run) == Some(&TaskPhase::Killed);
        self.asked.iter().filter(killed).count()
    }

    /// The number of runs that finished successfully.
    #[must_use]
    pub fn finished(&self) -> usize {
        self.in_phase(TaskPhase::Finished)
    }

    /// The number of running runs.
    #[must_use]
    pub fn running(&self) -> usize {
        self.in_phase(TaskPhase::Running)
    }

    /// The number of runs that have not ended.
    #[must_use]
    pub fn live(&self) -> usize {
        self.by_run
            .values()
            .filter(|phase| !phase.is_terminal())
            .count()
    }
}
