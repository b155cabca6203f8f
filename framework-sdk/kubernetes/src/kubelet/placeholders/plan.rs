//! Decides which placeholders one node gets, and how large they are.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use mete_proto::admin::v1::Node as Agent;

use super::object::{STOP_TIME, Tier, holds_node, is_frozen};
use super::size::{Peak, Size};
use crate::pod::fields::{is_finished, uid_of};
use crate::pod::requests_of;

/// `kubectl drain` cordons before it evicts, but the watch of Nodes can lag behind that of pods.
const CORDON_LAG: Duration = Duration::from_secs(3);

/// The pause after a kubelet or the API server has rejected a placeholder.
const BACKOFF: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) enum Step {
    Create(Tier),
    /// Freezes it, and says whether its node has tasks.
    Mark(Arc<Pod>, bool),
    Resize(Arc<Pod>, Size),
    Delete(Arc<Pod>),
}

/// What is known of a node in one pass.
pub(super) struct Observed<'a> {
    pub(super) pods: &'a [Arc<Pod>],
    /// `None` if the node is to have no placeholders.
    pub(super) agent: Option<&'a Agent>,
    pub(super) is_cordoned: bool,
    /// What all other pods leave of the node's allocatable.
    pub(super) room: Size,
    /// The requests of the pods that have preempted here and wait for their bind.
    pub(super) nominated: Size,
    /// The UIDs of the placeholders that a restarted kubelet has rejected.
    pub(super) dead: &'a HashSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// What schedulers count before the steps.
    pub(super) shown: Size,
    /// The time that the tasks get, if the node is being drained.
    pub(super) drain_grace: Option<Duration>,
}

/// What a node's passes remember.
#[derive(Debug, Default)]
pub(super) struct Planner {
    peaks: [Peak; 2],
    /// By UID, since when a placeholder has been terminating.
    terminating: HashMap<String, Instant>,
    rejected: Option<Instant>,
    /// When an eviction was seen that has not started a drain yet.
    evicted: Option<Instant>,
}

pub(super) fn desired(pod: &Pod) -> Size {
    pod.spec
        .as_ref()
        .map(requests_of)
        .unwrap_or_default()
        .into()
}

/// Whether a placeholder must be replaced: its kubelet has rejected it, or counts it because an earlier
/// release made it.
fn is_outdated(pod: &Pod, node: &Observed<'_>) -> bool {
    node.dead.contains(uid_of(pod)) || !is_frozen(pod) && desired(pod) != Size::default()
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the owned placeholder has been evicted or deleted with a grace period, and not preempted.
fn is_evicted(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    Tier::of(pod) == Some(Tier::Owned)
        && pod.metadata.deletion_grace_period_seconds > Some(0)
        && !conditions.any(|it| it.reason.as_deref() == Some("PreemptionByScheduler"))
}

impl Planner {
    pub(super) fn note_rejection(&mut self, now: Instant) {
        self.rejected = Some(now);
    }

    pub(super) fn note_eviction(&mut self, now: Instant) {
        self.evicted.get_or_insert(now);
    }

    /// Whether the node is to be drained although its evicted placeholder may be gone.
    fn owes_drain(&mut self, node: &Observed<'_>, now: Instant) -> bool {
        let is_due = self.evicted.is_some_and(|at| now >= at + CORDON_LAG);
        let is_draining = node.agent.is_some_and(|it| it.drain_deadline_ms.is_some());
        self.evicted
            .take_if(|_| is_draining || is_due && !node.is_cordoned);
        is_due && self.evicted.is_some()
    }

    pub(super) fn plan(&mut self, node: &Observed<'_>, now: Instant) -> Plan {
        let terminating = node.pods.iter().filter(|it| is_terminating(it));
        let since = |uid: &str| (uid.to_owned(), *self.terminating.get(uid).unwrap_or(&now));
        self.terminating = terminating.map(|pod| since(uid_of(pod))).collect();
        let live = node.pods.iter().filter(|it| !is_finished(it));
        let sum = |sum: Size, pod: &Arc<Pod>| sum.with(desired(pod), u64::saturating_add);
        let mut plan = Plan {
            shown: live.clone().fold(Size::default(), sum),
            drain_grace: self.owes_drain(node, now).then_some(Duration::MAX),
            ..Plan::default()
        };
        let mut room = live.filter(|it| !is_frozen(it)).fold(node.room, sum);
        let wanted = Tier::ALL.map(|tier| self.wanted(tier, node, now));
        // It follows the recent maximum, like the sizes.
        let is_busy = has_tasks(node) || wanted.iter().any(|it| !it.fits(Size::MIN));
        for (tier, wanted) in Tier::ALL.into_iter().zip(wanted) {
            let (mut kept, mut retiring) = (None, Vec::new());
            for pod in node.pods.iter().filter(|it| Tier::of(it) == Some(tier)) {
                if kept.is_none() && self.keeps(pod, node, now) {
                    kept = Some(pod);
                } else if self.needs_successor(pod, node, now) {
                    retiring.push(pod);
                } else {
                    plan.steps.push(Step::Delete(Arc::clone(pod)));
                }
            }
            let own = kept.iter().chain(&retiring).map(|it| desired(it));
            let current = own.fold(Size::default(), |all, it| all.with(it, u64::max));
            // It leaves room for nominated pods, but does not shrink for them.
            let unclaimed = room.with(node.nominated, u64::saturating_sub);
            let limit = unclaimed.with(current, u64::max).with(room, u64::min);
            let wanted = Some(wanted.with(limit, u64::min)).filter(|it| Size::MIN.fits(*it));
            room = room.with(wanted.unwrap_or_default(), u64::saturating_sub);
            if let Some(pod) = kept.filter(|it| is_terminating(it)) {
                let seconds = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
                let grace = Duration::from_secs(seconds.unsigned_abs());
                plan.drain_grace = Some(grace.saturating_sub(STOP_TIME));
                continue;
            }
            // The old ones go last, so that no scheduler sees the room free in between.
            if wanted.is_none_or(|size| kept.is_some_and(|it| size.fits(desired(it)))) {
                plan.steps
                    .extend(retiring.into_iter().cloned().map(Step::Delete));
            }
            let may_create = !self.is_backing_off(now) && (!node.is_cordoned || has_tasks(node));
            plan.steps.extend(match (kept, wanted) {
                (Some(pod), None) => Some(Step::Delete(Arc::clone(pod))),
                (Some(pod), Some(size)) => adjust(pod, size, is_busy && tier == Tier::Owned),
                (None, Some(_)) if may_create => Some(Step::Create(tier)),
                (None, _) => None,
            });
        }
        plan
    }

    /// Whether an existing placeholder can stay.
    fn keeps(&mut self, pod: &Pod, node: &Observed<'_>, now: Instant) -> bool {
        let waited = self.terminating.get(uid_of(pod)).map(|since| now - *since);
        let Some(agent) = node.agent else {
            return false;
        };
        if is_evicted(pod) {
            let is_drained = agent.drain_deadline_ms.is_some() && task_count(agent) == 0;
            return !is_drained && (node.is_cordoned || waited < Some(CORDON_LAG));
        }
        if is_finished(pod) && !is_terminating(pod) {
            self.note_rejection(now);
        }
        !is_finished(pod) && !is_terminating(pod) && !is_outdated(pod, node)
    }

    fn is_backing_off(&self, now: Instant) -> bool {
        self.rejected.is_some_and(|at| now < at + BACKOFF)
    }

    /// Whether a placeholder must keep pending pods off its tasks until another one does.
    fn needs_successor(&self, pod: &Pod, node: &Observed<'_>, now: Instant) -> bool {
        let is_replaced = match is_terminating(pod) {
            true => is_evicted(pod) && !self.is_backing_off(now),
            false => is_outdated(pod, node),
        };
        is_replaced && !is_finished(pod) && has_tasks(node)
    }

    /// The owned placeholder also exists without tasks, so that no drain can miss it.
    fn wanted(&mut self, tier: Tier, node: &Observed<'_>, now: Instant) -> Size {
        let Some(usage) = node.agent.and_then(|it| it.task_usage.as_ref()) else {
            return Size::default();
        };
        let [owned, borrowed] = &mut self.peaks;
        let peak = match tier {
            Tier::Owned => owned.add(usage.owned.as_ref().into(), now),
            Tier::Borrowed => borrowed.add(usage.borrowed.as_ref().into(), now),
        };
        match tier == Tier::Owned || peak != Size::default() {
            true => peak.with(Size::MIN, u64::max),
            false => peak,
        }
    }
}

fn task_count(agent: &Agent) -> u32 {
    agent.task_usage.as_ref().map_or(0, |it| it.tasks)
}

fn has_tasks(node: &Observed<'_>) -> bool {
    node.agent.is_some_and(|it| task_count(it) > 0)
}

/// The next step for a placeholder that stays. It is admitted empty, and frozen before it grows.
fn adjust(pod: &Arc<Pod>, size: Size, holds: bool) -> Option<Step> {
    let is_admitted = pod.status.iter().any(|it| it.start_time.is_some());
    if !is_admitted {
        None
    } else if !is_frozen(pod) || holds_node(pod) != holds {
        Some(Step::Mark(Arc::clone(pod), holds))
    } else {
        (size != desired(pod)).then(|| Step::Resize(Arc::clone(pod), size))
    }
}

#[cfg(test)]
mod tests;
