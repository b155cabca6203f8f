//! Remembers the scheduler's latest filter call for each pending pod, and its outcome.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodCondition};
use mete_sdk::Code;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::needs::Needs;
use crate::error::Refusal;
use crate::pod::fields::uid_of;

/// How long a hold or a quota refusal counts if nothing ends it.
const MAX_AGE: Duration = Duration::from_secs(30);

pub(crate) type NodeNames = Arc<BTreeSet<String>>;

/// A pod that passed the filter and has no grant yet. It counts on all nodes that the scheduler may
/// have chosen, because the scheduler filters the next pod without waiting for the bind.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) uid: String,
    pub(super) needs: Arc<Needs>,
    pub(super) nodes: NodeNames,
    pub(super) since: Instant,
}

/// Groups refused pods. Each pass retries at most one pod of a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Wait {
    pub(super) claim: String,
    /// The filter could not check the fit: the masters or all candidate agents were unreachable.
    pub(super) was_unreachable: bool,
}

#[derive(Debug)]
struct FilterCall {
    candidates: NodeNames,
    at: Instant,
    /// Set if no node passed and the scheduler has not been asked to retry.
    refused: Option<Wait>,
}

/// All maps are by pod UID.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    calls: Mutex<HashMap<String, FilterCall>>,
    /// The candidates of the last call, which equal pods share.
    last: Mutex<NodeNames>,
    holds: Mutex<HashMap<String, Hold>>,
    over_quota: Mutex<HashMap<String, (Refusal, Instant)>>,
}

impl Pending {
    /// Starts a new scheduling attempt with the nodes that passed the scheduler's own filters.
    pub(super) fn record(&self, pod: &Pod, names: &[&str]) {
        self.release(uid_of(pod));
        let (mut calls, mut last) = (self.calls.lock(), self.last.lock());
        // The scheduler tries a nominated node alone before all others.
        if nominated_node(pod).is_some_and(|node| names == [node])
            && calls.contains_key(uid_of(pod))
        {
            return;
        }
        if last.len() != names.len() || !names.iter().all(|name| last.contains(*name)) {
            *last = Arc::new(names.iter().map(|name| (*name).to_owned()).collect());
        }
        let call = FilterCall {
            candidates: Arc::clone(&last),
            at: Instant::now(),
            refused: None,
        };
        calls.insert(uid_of(pod).to_owned(), call);
    }

    /// The nodes where the scheduler would put a pod if there were room.
    pub(crate) fn candidates(&self, pod: &Pod) -> Option<NodeNames> {
        let calls = self.calls.lock();
        let call = calls
            .get(uid_of(pod))
            .filter(|_| reached_extender(pod) != Some(false))?;
        Some(Arc::clone(&call.candidates))
    }

    /// Records the node that the scheduler has chosen, and ends the pod's hold on all of them.
    pub(super) fn narrow(&self, uid: &str, node: &str) {
        self.release(uid);
        if let Some(call) = self.calls.lock().get_mut(uid) {
            call.candidates = Arc::new([node.to_owned()].into());
        }
    }

    /// The pod among these that was filtered last.
    pub(super) fn latest<'a>(&self, uids: &[&'a str]) -> Option<&'a str> {
        uids.iter().copied().max_by_key(|uid| self.latest_call(uid))
    }

    /// The nodes of a pod's latest filter call.
    pub(super) fn latest_nodes(&self, uid: &str) -> Vec<String> {
        let calls = self.calls.lock();
        calls
            .get(uid)
            .iter()
            .flat_map(|it| it.candidates.iter().cloned())
            .collect()
    }

    pub(super) fn latest_call(&self, uid: &str) -> Option<Instant> {
        self.calls.lock().get(uid).map(|it| it.at)
    }

    /// Marks a pod as waiting for a retry, or with `None` as retried.
    pub(super) fn set_refused(&self, uid: &str, wait: Option<Wait>) {
        if let Some(call) = self.calls.lock().get_mut(uid) {
            call.refused = wait;
        }
    }

    /// The pods that wait for a retry, grouped and in the order of their last attempts.
    pub(super) fn refused(&self) -> BTreeMap<Wait, BTreeSet<(Instant, String)>> {
        let mut groups: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (uid, call) in self.calls.lock().iter() {
            if let Some(wait) = &call.refused {
                groups
                    .entry(wait.clone())
                    .or_default()
                    .insert((call.at, uid.clone()));
            }
        }
        groups
    }

    pub(super) fn hold(&self, uid: &str, needs: Needs, nodes: &[&str]) {
        let hold = Hold {
            uid: uid.to_owned(),
            needs: Arc::new(needs),
            nodes: Arc::new(nodes.iter().map(|name| (*name).to_owned()).collect()),
            since: Instant::now(),
        };
        self.holds.lock().insert(uid.to_owned(), hold);
    }

    pub(crate) fn release(&self, uid: &str) {
        self.holds.lock().remove(uid);
    }

    pub(super) fn holds(&self) -> Vec<Hold> {
        let mut holds = self.holds.lock();
        holds.retain(|_, hold| hold.since.elapsed() < MAX_AGE);
        holds.values().cloned().collect()
    }

    /// The node that the scheduler has chosen for a pod with a hold, if that is known.
    pub(super) fn chosen_node(&self, pod: &Pod) -> Option<String> {
        let holds = self.holds.lock();
        let nodes = &holds.get(uid_of(pod))?.nodes;
        let only = nodes.first().filter(|_| nodes.len() == 1);
        only.or_else(|| nodes.get(nominated_node(pod)?)).cloned()
    }

    pub(super) fn set_over_quota(&self, uid: &str, why: Refusal) {
        self.over_quota
            .lock()
            .insert(uid.to_owned(), (why, Instant::now()));
    }

    /// Why the masters recently refused a pod although there was room.
    pub(super) fn over_quota(&self, uid: &str) -> Option<Refusal> {
        let refused = self.over_quota.lock().get(uid).cloned();
        Some(refused.filter(|(_, at)| at.elapsed() < MAX_AGE)?.0)
    }

    pub(super) fn forget(&self, uid: &str) {
        self.release(uid);
        self.calls.lock().remove(uid);
        self.over_quota.lock().remove(uid);
    }
}

fn nominated_node(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.nominated_node_name.as_deref()
}

fn refusal(pod: &Pod) -> Option<&PodCondition> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    conditions
        .find(|it| it.type_ == "PodScheduled" && it.reason.as_deref() == Some("Unschedulable"))
}

pub(super) fn is_unschedulable(pod: &Pod) -> bool {
    refusal(pod).is_some()
}

/// For an unschedulable pod, whether the scheduler's last attempt got as far as the extender. If its
/// own filters leave no node, it makes no call, and its message has none of mete's reason codes.
pub(super) fn reached_extender(pod: &Pod) -> Option<bool> {
    let mut codes = refusal(pod)?
        .message
        .as_ref()?
        .split(' ')
        .filter_map(|it| it.strip_suffix(':'));
    Some(codes.any(|word| word.parse::<Code>().is_ok_and(|code| code.as_str() == word)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn candidates_expire_without_filter_calls() {
        let pod = |message: &str| -> Pod {
            let condition = json!({ "type": "PodScheduled", "status": "False",
                "reason": "Unschedulable", "message": format!("0/1 nodes are available: 1 {message}.") });
            let pod =
                json!({ "metadata": { "uid": "a" }, "status": { "conditions": [condition] } });
            serde_json::from_value(pod).expect("a pod")
        };
        let (pending, short) = (Pending::default(), pod("CPU_SHORT: Insufficient cpu"));
        assert_eq!(pending.candidates(&short), None);
        pending.record(&short, &["n1"]);
        assert!(
            pending
                .candidates(&short)
                .is_some_and(|it| it.contains("n1"))
        );
        assert_eq!(
            pending.candidates(&pod("node(s) exceed max volume count")),
            None
        );
    }
}
