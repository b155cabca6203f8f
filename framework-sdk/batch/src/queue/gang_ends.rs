//! Applies the end of a gang member to the others: they restart, are cancelled or continue.
//!
//! MPI ranks notice a lost peer and fail long before the broker notices, so the gang first looks
//! failed. The failure is undone if one of the members being killed turns out to be lost.

use mete_sdk::model::Timestamp;
use mete_sdk::{Code, TaskPhase, TaskUpdate};

use super::gang::running;
use super::{Queue, end_rules};
use crate::job::Job;
use crate::job::element::State;
use crate::job::retry::{End, MAX_REQUEUES, Next};

/// Members reach the time limit moments apart, so those killed after the first time out too.
pub(super) fn share_timeout(job: &Job, usual: Next) -> Next {
    let is_killed = job.spec.gang && usual == Next::Final(State::Cancelled);
    if is_killed && job.elements.iter().any(|it| it.state == State::Timeout) {
        Next::Final(State::Timeout)
    } else {
        usual
    }
}

impl Queue {
    /// Applies the end of one member to the rest of its gang.
    pub(super) fn follow_gang(&mut self, number: u64, next: Next, now: Timestamp) {
        if !self.jobs.get(&number).is_some_and(|job| job.spec.gang) {
            return;
        }
        let launches = |job: &Job| job.spec.launcher;
        let restarts = match next {
            // The launcher has finished, so the placeholders are cancelled.
            Next::Final(State::Completed) if self.jobs.get(&number).is_some_and(launches) => false,
            Next::Final(State::Completed) => return self.end_unneeded(number, now),
            Next::Final(_) => false,
            Next::Again { .. } => true,
        };
        if restarts && self.gangs.survives(&self.jobs, number, now) {
            return;
        }
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        let states: Vec<State> = job.elements.iter().map(|it| it.state).collect();
        for (at, state) in states.into_iter().enumerate() {
            if state == State::Running {
                if let Some(job) = self.jobs.get_mut(&number) {
                    if !restarts {
                        job.set(at, State::Cancelling);
                    }
                    self.outbox.kill(job.run(at));
                }
                self.changed(number, at);
            } else if state == State::Completed && restarts {
                self.wait_again(number, at, now);
            } else if state == State::Pending && !restarts {
                self.end(number, at, State::Cancelled, now);
            }
        }
    }

    /// Cancels the pending members of an elastic gang once its last running member has completed.
    fn end_unneeded(&mut self, number: u64, now: Timestamp) {
        let job = self.jobs.get(&number);
        let Some(job) = job.filter(|job| job.is_elastic() && running(job) == 0) else {
            return;
        };
        for at in job.positions(State::Pending) {
            self.end(number, at, State::Cancelled, now);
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
                self.started.insert(job.number);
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
        let failed = job.positions(State::Failed);
        failed.iter().for_each(|at| job.set(*at, State::Cancelled));
        for at in failed {
            self.changed(number, at);
            // Details are stored in separate lists for failures and other ends.
            self.details.keep(
                &mut self.jobs,
                (&mut self.dirty, &mut self.ended_jobs),
                (number, at),
            );
        }
    }
}
