//! The queue's effects that the event loop has not collected yet: kills and changes of demand.

use std::collections::BTreeSet;

use mete_sdk::RunId;

use crate::job::Job;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    kills: Vec<RunId>,
    /// Jobs whose demand may differ from what the broker has.
    demand: BTreeSet<u64>,
    /// Jobs whose claim or task spec has changed.
    changed_specs: BTreeSet<String>,
    /// Increases with each change that watchers can see.
    revision: u64,
}

impl Outbox {
    pub(crate) fn kill(&mut self, runs: impl IntoIterator<Item = RunId>) {
        self.kills.extend(runs);
    }

    /// Marks a job's demand for recomputation.
    pub(crate) fn touch(&mut self, number: u64) {
        self.demand.insert(number);
    }

    /// Has a job's claim sent again even if its count is the same.
    pub(crate) fn spec_changed(&mut self, job: &Job) {
        self.changed_specs.insert(job.name.clone());
        self.touch(job.number);
    }

    pub(crate) fn bump_revision(&mut self) {
        self.revision = self.revision.saturating_add(1);
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn take_kills(&mut self) -> Vec<RunId> {
        std::mem::take(&mut self.kills)
    }

    pub(crate) fn touched(&self) -> impl Iterator<Item = u64> {
        self.demand.iter().copied()
    }

    pub(crate) fn take_demand(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.demand)
    }

    pub(crate) fn take_changed_specs(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed_specs)
    }
}
