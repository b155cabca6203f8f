//! Elements on unreachable nodes: marks them for users, and applies the policy for lost nodes.
//!
//! The policy uses the broker's lease. A run stops itself when its node has had no contact for the
//! timeout, and the broker declares it replaceable only after that, so two attempts never overlap.

use std::borrow::Cow;

use mete_sdk::model::Span;
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use super::{Queue, Refused};
use crate::element::State;
use crate::retry::{End, Next};

/// What happens to jobs on a node that stays unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LostNodes {
    /// How long to wait for the node; `None` waits until it returns or is removed.
    pub timeout: Option<Span>,
    /// After the timeout, fail its jobs instead of requeueing them.
    pub fail: bool,
}

impl LostNodes {
    /// The reason for an attempt that the broker has declared replaceable.
    pub(super) fn reason(self) -> Code {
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

/// A run that stopped itself for lack of contact was lost with its node; nobody cancelled it.
pub(super) fn as_node_loss(update: &TaskUpdate) -> Cow<'_, TaskUpdate> {
    let mut update = Cow::Borrowed(update);
    if update.reason == Some(Code::OutOfContact) {
        update.to_mut().phase = TaskPhase::Lost;
    }
    update
}

impl Queue {
    /// Sets the policy for lost nodes.
    pub fn set_lost_nodes(&mut self, policy: LostNodes) {
        self.lost_nodes = policy;
    }

    /// Records whether the node of a live run is unreachable. The mark is not stored.
    pub fn set_unreachable(&mut self, run: &RunId, is_unreachable: bool) {
        if let Some(work) = self.work_of(run) {
            self.set_unreachable(&work, is_unreachable);
        }
        let element = self.locate(run);
        let element = element.and_then(|(job, at)| self.jobs.get_mut(&job)?.elements.get_mut(at));
        let Some(element) = element.filter(|it| {
            matches!(it.state, State::Running | State::Cancelling)
                && it.attempt() == run.attempt
                && it.unreachable().is_some() != is_unreachable
        }) else {
            return;
        };
        let present = element.present.get_or_insert_default();
        (present.reason, present.message) = if is_unreachable {
            let message = format!("node {} is unreachable; outcome unknown", present.node);
            (Code::NodeUnreachable.to_string(), message)
        } else {
            Default::default()
        };
        self.revision = self.revision.saturating_add(1);
    }

    /// An unreachable node on which one of the selected elements runs.
    #[must_use]
    pub fn unreachable_node(&self, selector: &str) -> Option<&str> {
        let (number, positions) = self.select(selector).ok()?;
        self.unreachable_among(number, &positions)
    }

    fn unreachable_among(&self, number: u64, positions: &[usize]) -> Option<&str> {
        let elements = &self.jobs.get(&number)?.elements;
        let present = positions
            .iter()
            .find_map(|at| elements.get(*at)?.unreachable());
        present.map(|present| present.node.as_str())
    }

    /// Refuses to requeue an attempt that cannot be stopped.
    pub(super) fn check_reachable(&self, number: u64, positions: &[usize]) -> Result<(), Refused> {
        let Some(node) = self.unreachable_among(number, positions) else {
            return Ok(());
        };
        let detail = format!(
            "nothing was requeued: node {node} is unreachable and the job may still run there; if \
             the machine is down for good, run `mete node rm {node}`"
        );
        Err(Refused::new(Code::NodeUnreachable, detail))
    }
}
