//! Redelivers status updates whose handler failed, with backoff and in order per run, without
//! blocking other runs.

use std::collections::BTreeMap;

use mete_common::Backoff;
use mete_model::RunId;
use tokio::time::Instant;

use crate::core::backoff;
use crate::task::TaskUpdate;

#[derive(Debug)]
struct HeldRun {
    updates: Vec<TaskUpdate>,
    backoff: Backoff,
    due: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Held {
    runs: BTreeMap<RunId, HeldRun>,
}

impl Held {
    /// Holds back updates of runs that have a failed update. Returns the others.
    pub(super) fn pass(&mut self, updates: Vec<TaskUpdate>) -> Vec<TaskUpdate> {
        if self.runs.is_empty() {
            return updates;
        }
        let mut ready = Vec::with_capacity(updates.len());
        for update in updates {
            match self.runs.get_mut(&update.run()) {
                Some(held) => held.updates.push(update),
                None => ready.push(update),
            }
        }
        ready
    }

    /// Holds statuses that failed, in order.
    pub(super) fn hold(&mut self, updates: Vec<TaskUpdate>) {
        let now = Instant::now();
        for update in updates {
            let held = self.runs.entry(update.run()).or_insert_with(|| HeldRun {
                updates: Vec::new(),
                backoff: backoff(),
                due: None,
            });
            if held.due.is_none() {
                held.due = Some(now + held.backoff.next_delay());
            }
            held.updates.push(update);
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.runs.values().filter_map(|held| held.due).min()
    }

    /// Takes the updates that are due. Their runs stay held, so later updates wait behind them.
    pub(super) fn due(&mut self) -> Vec<TaskUpdate> {
        let now = Instant::now();
        let mut updates = Vec::new();
        for held in self.runs.values_mut() {
            if held.due.is_some_and(|due| due <= now) {
                held.due = None;
                updates.append(&mut held.updates);
            }
        }
        updates
    }

    /// Ends a redelivery: releases the runs that succeeded and backs off the others.
    pub(super) fn finish_retry(&mut self, runs: &[RunId], failed: Vec<TaskUpdate>) {
        self.hold(failed);
        for run in runs {
            if self
                .runs
                .get(run)
                .is_some_and(|held| held.updates.is_empty())
            {
                self.runs.remove(run);
            }
        }
    }
}
