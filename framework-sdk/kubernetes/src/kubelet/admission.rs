//! Repeats the kubelet's admission check: the requests of a node's pods against its allocatable.
//!
//! mete's scheduler does not filter by resources, and a kubelet fails a pod that does not fit. As in
//! the kubelet, a pod counts until it has finished or is gone. It also counts while it is being bound.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Node, Pod};
use mete_sdk::Code;

use super::placeholders::{Tier, is_frozen};
use crate::error::Refusal;
use crate::pod::fields::{is_finished, node_of};
use crate::pod::{Accounted, milli, whole};

/// Amounts by resource name: CPU in thousandths, all else in whole units.
pub(super) type Amounts = BTreeMap<String, u64>;

pub(super) const CPU: &str = "cpu";
pub(super) const MEMORY: &str = "memory";
pub(super) const PODS: &str = "pods";

/// A pod's requests, including one slot of the pod count. A frozen placeholder has only that.
pub(super) fn requests(pod: &Pod) -> Amounts {
    let mut requests = match Tier::of(pod) {
        Some(_) if is_frozen(pod) => Amounts::new(),
        Some(_) | None => Accounted::requests(pod),
    };
    requests.insert(PODS.to_owned(), 1);
    requests
}

/// `None` if the Node does not list the resource.
pub(super) fn allocatable(node: &Node, resource: &str) -> Option<u64> {
    let amount = node.status.as_ref()?.allocatable.as_ref()?.get(resource)?;
    if resource == CPU {
        milli(amount)
    } else {
        whole(amount)
    }
}

/// Uses the stock scheduler's wording, which people and tools search for.
pub(super) fn insufficient(resource: &str) -> Refusal {
    let code = match resource {
        PODS => return Refusal::new(Code::NoCapacity, "Too many pods"),
        CPU => Code::CpuShort,
        MEMORY => Code::MemoryShort,
        "ephemeral-storage" => Code::DiskShort,
        _ if resource.starts_with("hugepages-") => Code::PagesShort,
        _ => Code::DeviceShort,
    };
    Refusal::new(code, format!("Insufficient {resource}"))
}

#[derive(Debug)]
struct PodUsage {
    requests: Amounts,
    is_bound: bool,
    is_terminating: bool,
}

/// The sum of one resource's requests on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Requested {
    pub(super) all: u64,
    /// Without terminating pods.
    pub(super) non_terminating: u64,
}

#[derive(Debug, Default)]
struct NodeUsage {
    pods: HashMap<String, PodUsage>,
    totals: BTreeMap<String, Requested>,
}

impl NodeUsage {
    /// Sums again instead of subtracting, since requests can be large enough to saturate.
    fn sum(&mut self) {
        let mut totals: BTreeMap<&String, Requested> = BTreeMap::new();
        for pod in self.pods.values() {
            for (name, amount) in &pod.requests {
                let total = totals.entry(name).or_default();
                total.all = total.all.saturating_add(*amount);
                if !pod.is_terminating {
                    total.non_terminating = total.non_terminating.saturating_add(*amount);
                }
            }
        }
        self.totals = totals
            .into_iter()
            .map(|(name, sum)| (name.clone(), sum))
            .collect();
    }
}

/// The total pod requests on each node.
#[derive(Debug, Default)]
pub(super) struct Usage {
    nodes: HashMap<String, NodeUsage>,
    /// Each pod's node, by UID.
    node_by_pod: HashMap<String, String>,
}

impl Usage {
    /// Applies a pod's current state; `None` if it is gone.
    pub(super) fn update(&mut self, uid: &str, pod: Option<&Pod>) {
        match pod
            .filter(|pod| !is_finished(pod))
            .map(|pod| (pod, node_of(pod)))
        {
            Some((pod, Some(node))) => self.insert(uid, pod, node),
            Some((_, None)) => {}
            None => self.remove(uid),
        }
    }

    /// Counts a pod on a node, to which it need not be bound yet.
    pub(super) fn insert(&mut self, uid: &str, pod: &Pod, node: &str) {
        if self
            .node_by_pod
            .get(uid)
            .is_some_and(|current| current != node)
        {
            self.remove(uid);
        }
        let placed = PodUsage {
            requests: requests(pod),
            is_bound: node_of(pod).is_some(),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
        };
        self.node_by_pod.insert(uid.to_owned(), node.to_owned());
        let usage = self.nodes.entry(node.to_owned()).or_default();
        usage.pods.insert(uid.to_owned(), placed);
        usage.sum();
    }

    /// Stops counting a pod unless it is bound.
    pub(super) fn remove_unbound(&mut self, uid: &str) {
        let placed = self
            .node_by_pod
            .get(uid)
            .and_then(|node| self.nodes.get(node)?.pods.get(uid));
        if placed.is_some_and(|it| !it.is_bound) {
            self.remove(uid);
        }
    }

    fn remove(&mut self, uid: &str) {
        if let Some(node) = self.node_by_pod.remove(uid)
            && let Some(usage) = self.nodes.get_mut(&node)
        {
            usage.pods.remove(uid);
            usage.sum();
            if usage.pods.is_empty() {
                self.nodes.remove(&node);
            }
        }
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.node_by_pod.contains_key(uid)
    }

    pub(super) fn pods_on(&self, node: &str) -> Vec<String> {
        self.nodes
            .get(node)
            .iter()
            .flat_map(|it| it.pods.keys().cloned())
            .collect()
    }

    pub(super) fn requested(&self, node: &str, resource: &str) -> Requested {
        let total = self.nodes.get(node).and_then(|it| it.totals.get(resource));
        total.copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn counts_pod_from_bind_to_finish() {
        let pod = |metadata: Value, node: &str, phase: &str| -> Pod {
            let containers = json!([{ "name": "a", "resources": { "requests": { "cpu": "2" } } }]);
            let pod = json!({ "metadata": metadata, "status": { "phase": phase },
                "spec": { "nodeName": node, "containers": containers } });
            serde_json::from_value(pod).expect("a pod")
        };
        let cpu = |usage: &Usage| {
            let Requested {
                all,
                non_terminating,
            } = usage.requested("n", CPU);
            (all, non_terminating)
        };
        let (mut usage, pending) = (Usage::default(), pod(json!({}), "", "Pending"));
        usage.insert("a", &pending, "n");
        usage.update("a", Some(&pending));
        assert_eq!(cpu(&usage), (2000, 2000));
        usage.remove_unbound("a");
        assert_eq!(cpu(&usage), (0, 0));

        let deleted = json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" });
        usage.update("a", Some(&pod(deleted.clone(), "n", "Running")));
        usage.remove_unbound("a");
        assert_eq!(cpu(&usage), (2000, 0));
        usage.update("a", Some(&pod(deleted, "n", "Failed")));
        assert_eq!(cpu(&usage), (0, 0));
    }
}
