//! Elements on unreachable nodes: marks them for users, gives them up when the event loop says so,
//! and takes the results that arrive after that.
//!
//! The policy for lost nodes uses the broker's lease. A run stops itself when its node has had no
//! contact for the timeout, and the broker declares it replaceable only after that, so two attempts
//! never overlap.

use std::borrow::Cow;

use mete_common::shell::quote;
use mete_sdk::model::{Span, StatusSource, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use super::Queue;
use crate::allocation::split_run;
use crate::job::Job;
use crate::job::element::State;
use crate::job::retry::{End, Next};
use crate::refused::Refused;
use crate::sessions::framework_status;

/// What happens to jobs on a node that stays unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LostNodes {
    /// How long to wait for the node. Without it, a job on one node waits until that returns or is removed.
    pub timeout: Option<Span>,
    /// After the timeout, fail its jobs instead of requeueing them.
    pub fail: bool,
}

impl LostNodes {
    /// The reason for an attempt that the broker has declared replaceable.
    fn reason(self) -> Code {
        self.timeout
            .map_or(Code::Replaced, |_| Code::NodeUnreachable)
    }

    /// Whether an attempt that ended for this reason must not be repeated.
    pub(super) fn forbids_requeue(self, reason: Option<Code>) -> bool {
        self.fail && matches!(reason, Some(Code::NodeUnreachable | Code::OutOfContact))
    }

    /// Applies the policy to the normal retry decision.
    pub(super) fn judge(self, end: End, usual: Next) -> Next {
        if self.forbids_requeue(end.reason) && matches!(usual, Next::Again { .. }) {
            return Next::Final(State::NodeFail);
        }
        usual
    }
}

impl Queue {
    /// Records whether the node of a live run is unreachable. The mark is not stored.
    pub(crate) fn set_unreachable(&mut self, run: &RunId, is_unreachable: bool) {
        if let Some(work) = self.sessions.work_of(&self.jobs, run) {
            self.set_unreachable(&work, is_unreachable);
        }
        let (first, rank) = split_run(run);
        let element = self.jobs.locate(&first);
        let element = element.and_then(|(job, at)| self.jobs.get_mut(&job)?.elements.get_mut(at));
        let Some(element) = element.filter(|it| {
            matches!(it.state, State::Running | State::Cancelling) && it.attempt() == run.attempt
        }) else {
            return;
        };
        let current = element.current.get_or_insert_default();
        let has_changed = if is_unreachable {
            current.unreachable_ranks.insert(rank)
        } else {
            current.unreachable_ranks.remove(&rank)
        };
        if !has_changed {
            return;
        }
        (current.reason, current.message) = match current.unreachable_node() {
            Some(node) => {
                let message = format!("node {node} is unreachable; outcome unknown");
                (Code::NodeUnreachable.to_string(), message)
            }
            None => Default::default(),
        };
        self.outbox.bump_revision();
    }

    /// Whether a run is part of a gang, or of an allocation of several nodes.
    pub(crate) fn has_peers(&self, run: &RunId) -> bool {
        let (first, rank) = split_run(run);
        let has_peers = || {
            let (number, at) = self.jobs.locate(&first)?;
            let job = self.jobs.get(&number)?;
            let current = job.elements.get(at)?.current.as_deref();
            Some(job.spec.gang || current.is_some_and(|it| it.nodes.len() > 1))
        };
        rank > 0 || has_peers() == Some(true)
    }

    /// Treats runs on an unreachable node as lost. They are killed when the node returns.
    pub(crate) fn mark_lost(&mut self, runs: &[RunId], last_contact: Timestamp, now: Timestamp) {
        for run in runs {
            let text = "its node was unreachable for too long".to_owned();
            let reason = Some(self.lost_nodes.reason());
            let mut lost = framework_status(run, TaskPhase::Lost, reason, text, last_contact);
            lost.source = StatusSource::Master;
            lost.at = self.jobs.local_time(&lost, now);
            self.update(&lost, now);
            self.outbox.kill([run.clone()]);
        }
    }

    /// Makes an attempt that was given up current again, if `update` shows that it had ended by
    /// itself and no other attempt has begun. The end of a run with peers says little, since they
    /// were killed under it.
    pub(super) fn reopen_for_late_result(&mut self, update: &TaskUpdate, now: Timestamp) {
        let has_exited = matches!(update.phase, TaskPhase::Finished | TaskPhase::Failed);
        if !has_exited || update.exit.is_none() || self.lost_nodes.timeout.is_none() {
            return;
        }
        let run = update.run();
        let Some((number, at)) = self.jobs.locate(&run).filter(|_| !self.has_peers(&run)) else {
            return;
        };
        let is_open = |job: &&mut Job| job.spec.session.is_none() && !job.is_recalled;
        let Some(job) = self.jobs.get_mut(&number).filter(is_open) else {
            return;
        };
        let Some(element) = job
            .elements
            .get_mut(at)
            .filter(|it| it.was_given_up(run.attempt))
        else {
            return;
        };
        element.attempts = element.attempts.saturating_sub(1);
        if element.state == State::Pending {
            element.requeues = element.requeues.saturating_sub(1);
            let attempt = (job.indices.get(at).copied().unwrap_or(0), run.attempt);
            job.attempts
                .past
                .retain(|it| (it.index, it.attempt) != attempt);
        }
        self.dirty.mark_job(number);
        self.wait_again(number, at, now);
    }
}

/// A run that stopped itself for lack of contact counts as lost with its node, not as cancelled.
pub(super) fn as_node_loss(update: &TaskUpdate) -> Cow<'_, TaskUpdate> {
    let mut update = Cow::Borrowed(update);
    if update.reason == Some(Code::OutOfContact) {
        update.to_mut().phase = TaskPhase::Lost;
    }
    update
}

/// An unreachable node on which one of these elements runs.
pub(super) fn node_among<'a>(job: &'a Job, positions: &[usize]) -> Option<&'a str> {
    let current = positions
        .iter()
        .find_map(|at| job.elements.get(*at)?.unreachable());
    current?.unreachable_node()
}

/// Refuses to requeue an attempt that cannot be stopped.
pub(super) fn check_reachable(job: &Job, positions: &[usize]) -> Result<(), Refused> {
    let Some(node) = node_among(job, positions) else {
        return Ok(());
    };
    let detail = format!(
        "nothing was requeued: node {node} is unreachable and the job may still run there; if \
         the machine is down for good, run `mete node rm {}`",
        quote(&node)
    );
    Err(Refused::new(Code::NodeUnreachable, detail))
}
