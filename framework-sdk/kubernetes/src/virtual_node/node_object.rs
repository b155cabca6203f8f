//! Builds the Node object of an agent: labels, annotations, taints and status.
//!
//! The framework writes these with server-side apply under its own field manager, so labels,
//! taints, conditions and resources from others are kept.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Taint;
use mete_sdk::model::container::RUNTIME;
use mete_sdk::model::device::WHOLE;
use mete_sdk::{Resources, model::Bytes};
use serde_json::{Map, Value, json};

use crate::capacity::NodeCapacity;
use crate::pod::resource_of;
use crate::util::{AGENT, PREFIX};

/// Prefix of the agent labels that are taints.
const TAINT: &str = "taint/";

/// What all nodes of one framework have in common.
#[derive(Clone, Debug)]
pub(crate) struct NodeDefaults {
    /// The cluster's DNS servers. If empty, pods use the node's.
    pub(crate) dns: Vec<String>,
    /// Maximum number of pods per node.
    pub(crate) max_pods: u32,
    /// What `kubectl get nodes` shows: a version that the API server's checks permit.
    pub(crate) version: String,
}

/// The object for the create call.
pub(crate) fn new_node(name: &str, node_capacity: &NodeCapacity) -> Value {
    let mut node = metadata_patch(name, node_capacity);
    let provider = format!("mete://{}", node_capacity.agent.agent);
    node["spec"] = json!({ "taints": taints(node_capacity), "providerID": provider });
    node
}

/// The agent's taints.
pub(crate) fn taints(node_capacity: &NodeCapacity) -> Vec<Taint> {
    let taints = node_capacity
        .agent
        .labels
        .iter()
        .filter_map(|(label, value)| {
            let key = format!("{PREFIX}{}", label.strip_prefix(TAINT)?);
            is_label(&key, value).then(|| Taint {
                key,
                value: Some(value.clone()).filter(|it| !it.is_empty()),
                effect: "NoSchedule".to_owned(),
                ..Taint::default()
            })
        });
    taints.collect()
}

/// Labels and annotations.
pub(crate) fn metadata_patch(name: &str, node_capacity: &NodeCapacity) -> Value {
    let agent = &node_capacity.agent;
    let arch = match agent
        .labels
        .get("arch")
        .map_or(std::env::consts::ARCH, String::as_str)
    {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let mut labels: BTreeMap<String, String> = BTreeMap::new();
    for (label, value) in &agent.labels {
        let key = format!("{PREFIX}{label}");
        if !label.starts_with(TAINT) && is_label(&key, value) {
            labels.insert(key, value.clone());
        }
    }
    for (agent_label, standard) in [
        ("zone", "topology.kubernetes.io/zone"),
        ("region", "topology.kubernetes.io/region"),
    ] {
        if let Some(value) = agent.labels.get(agent_label)
            && is_label(standard, value)
        {
            labels.insert(standard.to_owned(), value.clone());
        }
    }
    labels.extend([
        (AGENT.to_owned(), agent.agent.to_string()),
        ("kubernetes.io/hostname".to_owned(), name.to_owned()),
        ("kubernetes.io/os".to_owned(), "linux".to_owned()),
        ("kubernetes.io/arch".to_owned(), arch.to_owned()),
        ("node-role.kubernetes.io/mete".to_owned(), String::new()),
    ]);
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": name, "labels": labels, "annotations": annotations(node_capacity) },
    })
}

fn annotations(node_capacity: &NodeCapacity) -> BTreeMap<String, String> {
    let mut all = BTreeMap::from([
        (
            format!("{PREFIX}topology-epoch"),
            node_capacity.agent.topology_epoch.to_string(),
        ),
        // Makes a new offer change the Node, so that the scheduler retries pending pods.
        (
            format!("{PREFIX}offered"),
            node_capacity.offered.to_string(),
        ),
    ]);
    let mut free: BTreeMap<u32, u32> = BTreeMap::new();
    let cores = node_capacity
        .agent
        .topology
        .iter()
        .flat_map(|all| &all.cores);
    for core in cores {
        let threads = core
            .threads
            .intersection(&node_capacity.available.cores)
            .len();
        *free.entry(core.node.unwrap_or(0)).or_default() += threads;
    }
    if !free.is_empty() {
        let each = free.iter().map(|(node, cpus)| format!("{node}:{cpus}"));
        let each: Vec<String> = each.collect();
        all.insert(format!("{PREFIX}free-cpus-by-numa-node"), each.join(","));
    }
    all
}

/// A node's `capacity` and `allocatable`. Allocatable is what is free for this framework plus
/// `held`, which it has been granted there.
pub(crate) fn amounts(
    node_capacity: &NodeCapacity,
    held: &Resources,
    defaults: &NodeDefaults,
) -> Value {
    let mut allocatable = node_capacity.available.clone();
    allocatable.add(held);
    json!({
        "capacity": list(&node_capacity.agent.total, defaults),
        "allocatable": list(&allocatable, defaults),
    })
}

fn list(resources: &Resources, defaults: &NodeDefaults) -> Map<String, Value> {
    let mut list = Map::new();
    let mut put = |name: String, amount: String| list.insert(name, amount.into());
    put("cpu".to_owned(), format!("{}m", resources.cpu.0));
    put("memory".to_owned(), resources.memory.0.to_string());
    put("ephemeral-storage".to_owned(), resources.disk.0.to_string());
    put("pods".to_owned(), defaults.max_pods.to_string());
    let mut pages: BTreeMap<u64, u64> = BTreeMap::new();
    for (of, amount) in resources.local.iter() {
        if let Some(size) = of.page {
            *pages.entry(size.0).or_default() += amount.saturating_mul(size.0);
        }
    }
    for (size, bytes) in pages {
        put(
            format!("hugepages-{}", Bytes(size).short()),
            bytes.to_string(),
        );
    }
    for (class, milli) in resources.device_milli_by_class() {
        put(resource_of(class), (milli / u64::from(WHOLE)).to_string());
    }
    list
}

/// The status without the resource amounts and the conditions.
pub(crate) fn status(
    (name, node_capacity): (&str, &NodeCapacity),
    kubelet_address: Option<SocketAddr>,
    defaults: &NodeDefaults,
) -> Value {
    let runtime = node_capacity
        .agent
        .labels
        .get(RUNTIME)
        .map_or("", String::as_str);
    let id = node_capacity.agent.agent.to_string();
    let mut status = json!({
        "nodeInfo": {
            "machineID": id, "systemUUID": id, "bootID": "", "kernelVersion": "", "osImage": "mete",
            "containerRuntimeVersion": format!("{runtime}://"), "kubeletVersion": defaults.version,
            "kubeProxyVersion": "", "operatingSystem": "linux",
            "architecture": metadata_patch(name, node_capacity)["metadata"]["labels"]["kubernetes.io/arch"],
        },
    });
    let mut addresses = vec![json!({ "type": "Hostname", "address": name })];
    if let Some(address) = kubelet_address {
        addresses.push(json!({ "type": "InternalIP", "address": address.ip().to_string() }));
        status["daemonEndpoints"] = json!({ "kubeletEndpoint": { "Port": address.port() } });
    }
    status["addresses"] = addresses.into();
    status
}

/// Whether this is a valid Kubernetes label.
fn is_label(key: &str, value: &str) -> bool {
    let is_word = |text: &str| {
        let all = |ch: char| ch.is_ascii_alphanumeric() || "-_.".contains(ch);
        let ends = |ch: char| ch.is_ascii_alphanumeric();
        text.len() <= 63 && text.chars().all(all) && text.starts_with(ends) && text.ends_with(ends)
    };
    let name = key.split_once('/').map_or(key, |(_, name)| name);
    is_word(name) && (value.is_empty() || is_word(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_labels() {
        assert!(is_label("mete/zone", "a"));
        assert!(is_label("mete/gpu", ""));
        for (key, value) in [
            ("mete/a/b", "x"),
            ("mete/", "x"),
            ("mete/a", "two words"),
            ("mete/a", "-"),
        ] {
            assert!(!is_label(key, value), "{key}={value}");
        }
    }

    #[test]
    fn page_sizes_use_kubernetes_notation() {
        assert_eq!(
            [2 << 20, 1 << 30, 64 << 10].map(|size| Bytes(size).short()),
            ["2Mi", "1Gi", "64Ki"]
        );
    }
}
