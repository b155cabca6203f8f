//! Holds the gang controller's verdict on each pending member, and applies it in filter and bind.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Code;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::Refusal;
use crate::kubelet::filter::Refusals;
use crate::pod::fields::{node_of, uid_of};
use crate::pod_group::Group;

/// Minimum time between two retries of a member whose verdict has not changed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Below the scheduler's timeout for a bind, which it then repeats.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The gang has its minimum, so the pod is scheduled like any other.
    Alone,
    Wait(Refusal),
    /// Only this node passes, and the bind waits for the other members.
    Assemble(String),
    /// All members are ready to be bound.
    Bind(String),
}

#[derive(Debug)]
struct Member {
    verdict: Verdict,
    /// The scheduler has not acted on the verdict.
    needs_retry: bool,
    retried: Option<Instant>,
    is_at_barrier: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// By pod UID.
    members: Mutex<HashMap<String, Member>>,
    published: Notify,
    /// The missing members of each gang that waits for room.
    pub(in crate::kubelet) waiting: Mutex<Vec<Arc<[super::Member]>>>,
    /// Wakes the controller.
    pub(super) changed: Notify,
}

fn undecided(group: &Group) -> Refusal {
    group.refusal(Code::GangBelowMinimum, "has not been placed yet")
}

impl Gate {
    /// Wakes the controller after new offers.
    pub(crate) fn offered(&self) {
        if !self.members.lock().is_empty() {
            self.changed.notify_one();
        }
    }

    /// Whether a pod is scheduled with its gang, and so has no claim of its own.
    pub(crate) fn holds(&self, pod: &Pod) -> bool {
        node_of(pod).is_none()
            && Group::of(pod).is_some()
            && self
                .members
                .lock()
                .get(uid_of(pod))
                .is_none_or(|it| it.verdict != Verdict::Alone)
    }

    /// Answers a filter call; `None` for a pod that is scheduled alone.
    pub(crate) fn filter<'a>(&self, pod: &Pod, names: &[&'a str]) -> Option<Refusals<'a>> {
        let group = Group::of(pod)?;
        self.changed.notify_one();
        let mut members = self.members.lock();
        let verdict = members.get_mut(uid_of(pod)).map(|member| {
            (member.needs_retry, member.is_at_barrier) = (false, false);
            &member.verdict
        });
        let (passes, why) = match verdict {
            Some(Verdict::Alone) => return None,
            None => (None, undecided(&group)),
            Some(Verdict::Wait(why)) => (None, why.clone()),
            Some(Verdict::Assemble(node) | Verdict::Bind(node)) => (
                Some(node.as_str()),
                group.refusal(Code::Constrained, format!("has this pod's place on {node}")),
            ),
        };
        let others = names.iter().filter(|name| passes != Some(**name));
        Some(others.map(|name| (*name, why.clone())).collect())
    }

    /// Waits until the pod's whole gang can be bound. The caller must not hold the pod's lock,
    /// which other members may share.
    pub(crate) async fn barrier(&self, pod: &Pod, node: &str) -> Result<(), Refusal> {
        let Some(group) = Group::of(pod).filter(|_| node_of(pod).is_none()) else {
            return Ok(());
        };
        let deadline = tokio::time::Instant::now() + BARRIER_TIMEOUT;
        loop {
            let published = self.published.notified();
            {
                let mut members = self.members.lock();
                let member = members
                    .get_mut(uid_of(pod))
                    .ok_or_else(|| undecided(&group))?;
                match &member.verdict {
                    Verdict::Alone => return Ok(()),
                    Verdict::Bind(own) if own == node => return Ok(()),
                    Verdict::Assemble(own) if own == node => {}
                    Verdict::Assemble(_) | Verdict::Bind(_) => return Err(undecided(&group)),
                    Verdict::Wait(why) => return Err(why.clone()),
                }
                member.is_at_barrier = tokio::time::Instant::now() < deadline;
                if !member.is_at_barrier {
                    return Err(group.refusal(
                        Code::GangBelowMinimum,
                        "waits until all its pods can be bound",
                    ));
                }
            }
            self.changed.notify_one();
            let _checked_above = tokio::time::timeout_at(deadline, published).await;
        }
    }

    /// Whether a pod is part of an attempt, which releases its grant if it fails.
    pub(crate) fn is_starting(&self, uid: &str) -> bool {
        self.members
            .lock()
            .get(uid)
            .is_some_and(|it| matches!(it.verdict, Verdict::Assemble(_) | Verdict::Bind(_)))
    }

    pub(super) fn is_at_barrier(&self, uid: &str) -> bool {
        self.members
            .lock()
            .get(uid)
            .is_some_and(|it| it.is_at_barrier)
    }

    /// Replaces all verdicts. Returns the UIDs of the pods that the scheduler should retry.
    pub(super) fn publish(&self, verdicts: Vec<(String, Verdict)>) -> Vec<String> {
        let mut members = self.members.lock();
        let (mut before, mut retry) = (std::mem::take(&mut *members), Vec::new());
        for (uid, verdict) in verdicts {
            let mut member = match before.remove(&uid) {
                Some(same) if same.verdict == verdict => same,
                old => Member {
                    needs_retry: !matches!(verdict, Verdict::Bind(_)),
                    retried: old
                        .filter(|_| matches!(verdict, Verdict::Wait(_)))
                        .and_then(|it| it.retried),
                    is_at_barrier: false,
                    verdict,
                },
            };
            let is_awaited =
                matches!(member.verdict, Verdict::Assemble(_)) && !member.is_at_barrier;
            if (member.needs_retry || is_awaited)
                && member
                    .retried
                    .is_none_or(|at| at.elapsed() > RETRY_INTERVAL)
            {
                (member.needs_retry, member.retried) = (false, Some(Instant::now()));
                retry.push(uid.clone());
            }
            members.insert(uid, member);
        }
        self.published.notify_waiters();
        retry
    }

    pub(super) fn retry_failed(&self, uid: &str) {
        if let Some(member) = self.members.lock().get_mut(uid) {
            member.needs_retry = true;
        }
    }
}
