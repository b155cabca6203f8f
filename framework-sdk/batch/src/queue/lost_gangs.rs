//! Requeues a whole gang after the loss of a node.
//!
//! MPI ranks notice a lost peer and fail long before the broker notices, so the gang first looks
//! failed. The failure is undone if one of the members being killed turns out to be lost.

use mete_sdk::model::{StatusSource, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use super::{Queue, end_rules};
use crate::element::State;
use crate::retry::{End, MAX_REQUEUES};

impl Queue {
    /// Treats runs on an unreachable node as lost. They are killed when the node returns.
    pub fn mark_lost(&mut self, runs: &[RunId], now: Timestamp) {
        for run in runs {
            let lost = TaskUpdate {
                task: run.task.clone(),
                attempt: run.attempt,
                sequence: 0,
                phase: TaskPhase::Lost,
                reason: Some(self.lost_nodes.reason()),
                message: "its node was unreachable for too long".to_owned(),
                source: StatusSource::Master,
                at: now,
                exit: None,
                usage: None,
                coalesced: false,
                agent: None,
                claim: None,
            };
            self.update(&lost, now);
            self.kills.push(run.clone());
        }
    }

    /// Undoes a gang's failure if this member, which was being killed because of it, is lost.
    pub(super) fn undo_gang_failure(
        &mut self,
        (number, at): (u64, usize),
        update: &TaskUpdate,
        now: Timestamp,
    ) {
        if update.phase != TaskPhase::Lost && update.reason != Some(Code::SupervisorLost) {
            return;
        }
        let Some(job) = self.jobs.get_mut(&number).filter(|job| job.spec.gang) else {
            return;
        };
        let was_being_ended = job.elements.get(at).is_some_and(|it| {
            it.state == State::Cancelling
                && it.attempt() == update.attempt
                && it.requeues < MAX_REQUEUES
        });
        let may_repeat = job.spec.ends.as_ref().is_none_or(|ends| !ends.no_requeue)
            && !self.lost_nodes.forbids_requeue(update.reason);
        let states: Vec<State> = job.elements.iter().map(|it| it.state).collect();
        if !was_being_ended || !may_repeat || !states.contains(&State::Failed) {
            return;
        }
        let lost = End {
            phase: TaskPhase::Lost,
            reason: None,
            exit: None,
        };
        for (at, state) in states.iter().enumerate() {
            if *state == State::Cancelling {
                // Its terminal status, which is on the way, requeues it.
                job.set(at, State::Running);
            } else if let Some(element) = job.elements.get_mut(at) {
                element.requeues = element.requeues.saturating_add(1).min(element.attempts);
                end_rules::note_past(job, at, lost);
            }
        }
        for (at, state) in states.into_iter().enumerate() {
            if state.is_final() {
                self.wait_again(number, at, now);
            }
            self.changed(number, at);
        }
    }

    /// Turns a gang's failed members into cancelled ones, so that a lost node cannot undo a cancel.
    pub(super) fn cancel_failure(&mut self, number: u64) {
        let Some(job) = self.jobs.get_mut(&number).filter(|job| job.spec.gang) else {
            return;
        };
        let failed = job
            .elements
            .iter()
            .enumerate()
            .filter(|(_, it)| it.state == State::Failed);
        let failed: Vec<usize> = failed.map(|(at, _)| at).collect();
        failed.iter().for_each(|at| job.set(*at, State::Cancelled));
        for at in failed {
            self.changed(number, at);
            // Details are stored in separate lists for failures and other ends.
            self.keep_details(number, at);
        }
    }
}
