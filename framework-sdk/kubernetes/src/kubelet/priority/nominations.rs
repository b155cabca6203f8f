//! Remembers where each pending pod has preempted, and keeps that room for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::disruption::priority;
use crate::kubelet::assumed::{bound_to, rules_of, with_pods};
use crate::pod::fields::uid_of;
use crate::shared::Shared;

/// How long a nomination outlasts the victims' grace period.
const BIND_TIMEOUT: Duration = Duration::from_secs(30);

/// A pod that lost its room to another role does not preempt again for this long.
const BACKOFF: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct Nomination {
    node: String,
    since: Instant,
    duration: Duration,
}

/// By pod UID.
#[derive(Debug, Default)]
pub(crate) struct Nominations(Mutex<BTreeMap<String, Nomination>>);

impl Nominations {
    pub(in crate::kubelet) fn insert(&self, uid: &str, node: &str, grace: Duration) {
        let nomination = Nomination {
            node: node.to_owned(),
            since: Instant::now(),
            duration: grace.saturating_add(BIND_TIMEOUT),
        };
        self.0.lock().insert(uid.to_owned(), nomination);
    }

    pub(super) fn remove(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// Drops stale nominations. Returns whether there were any before.
    pub(super) fn prune(&self, pending: &[Arc<Pod>]) -> bool {
        let mut all = self.0.lock();
        let had_any = !all.is_empty();
        all.retain(|uid, it| {
            it.since.elapsed() < it.duration.saturating_add(BACKOFF)
                && pending.iter().any(|pod| uid_of(pod) == uid)
        });
        had_any
    }

    /// Whether a pod has preempted recently.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.0.lock().contains_key(uid)
    }

    /// The pods that wait for their victims, with their nodes.
    pub(in crate::kubelet) fn active(&self, shared: &Shared) -> Vec<(Arc<Pod>, String)> {
        let active: Vec<_> = self
            .0
            .lock()
            .iter()
            .filter(|(_, it)| it.since.elapsed() < it.duration)
            .map(|(uid, it)| (uid.clone(), it.node.clone()))
            .collect();
        active
            .into_iter()
            .filter_map(|(uid, node)| {
                Some((
                    shared.pods.get(&uid).filter(|pod| shared.is_ours(pod))?,
                    node,
                ))
            })
            .collect()
    }

    /// The nodes that a pod must leave to more important pods of its role, and those where it would
    /// conflict with a nominated pod of another.
    pub(crate) fn closed_to(&self, shared: &Shared, uid: &str) -> BTreeSet<String> {
        let active = self.active(shared);
        let Some(pod) = shared.pods.get(uid).filter(|_| !active.is_empty()) else {
            return BTreeSet::new();
        };
        let (own, others): (Vec<_>, Vec<_>) = (active.into_iter())
            .partition(|(other, _)| shared.role_for(&pod) == shared.role_for(other));
        let above = own
            .into_iter()
            .filter(|it| priority(&pod) < priority(&it.0));
        let mut closed: BTreeSet<String> = above.map(|(_, node)| node).collect();
        if !others.is_empty() && !self.contains(uid) {
            let assumed = Vec::from_iter(others.iter().map(|(pod, node)| bound_to(pod, node)));
            let rules = rules_of(shared, &pod);
            with_pods(shared, &assumed, |cluster| {
                closed.extend(cluster.conflicts(&rules).into_keys().map(str::to_owned));
            });
        }
        closed
    }
}
