//! Elements on unreachable nodes: marks them for users, and applies the policy for lost nodes.
//!
//! The policy uses the broker's lease. A run stops itself when its node has had no contact for the
//! timeout, and the broker declares it replaceable only after that, so two attempts never overlap.

use std::borrow::Cow;

use mete_common::shell::quote;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::{Span, StatusSource};
use mete_sdk::{Code, ExtendedUpdate, TaskPhase};

use crate::job::Job;
use crate::job::element::State;
use crate::job::retry::{End, Next};
use crate::refused::Refused;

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

/// An attempt whose own time limit passed on an unreachable node may have finished its work, so it
/// is not repeated. An executor is replaced, and a task that ended only with its executor runs again.
pub(super) fn judge_overdue(spec: &JobSpec, update: &ExtendedUpdate, usual: Next) -> Next {
    let is_overdue = update.phase == TaskPhase::Lost
        && update.reason == Some(Code::TimeLimit)
        && spec.session.is_none()
        && (spec.in_session.is_empty() || update.source == StatusSource::Master);
    if is_overdue && matches!(usual, Next::Again { .. }) {
        Next::Final(State::NodeFail)
    } else {
        usual
    }
}

/// A run that stopped itself for lack of contact counts as lost with its node, not as cancelled.
pub(super) fn as_node_loss(update: &ExtendedUpdate) -> Cow<'_, ExtendedUpdate> {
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
    current.map(|current| current.node.as_str())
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
