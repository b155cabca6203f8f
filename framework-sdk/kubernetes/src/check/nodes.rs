//! Compares each Node with the agent that is paired with it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use mete_proto::admin::v1::Node as Agent;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::kubelet::{NODE_LABEL, NRI_LABEL};
use mete_sdk::model::{Bytes, MilliCpu};

use super::{Finding, fail, ok, warn};
use crate::error::{Error, api_error};
use crate::pod::{milli, whole};

const PAIR: &str = "start an agent on that machine; if one runs, see mete agent check there";

pub(super) async fn check(client: &Client, rows: Vec<Row>) -> Result<Vec<Finding>, Error> {
    let mut paired = BTreeMap::<String, Vec<Agent>>::new();
    let mut reserved = BTreeSet::new();
    for row in rows {
        if let Row::Task(mut task) = row {
            reserved.extend(
                task.labels
                    .remove(NODE_LABEL)
                    .filter(|_| task.ended_ms == 0),
            );
        } else if let Row::Node(agent) = row
            && agent.state != "gone"
            && let Some(node) = agent.labels.get(NODE_LABEL)
        {
            paired.entry(node.clone()).or_default().push(agent);
        }
    }
    let nodes = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(api_error)?;
    let mut findings = Vec::new();
    if !nodes.iter().any(|it| paired.contains_key(&it.name_any())) {
        findings.push(fail(
            "nodes",
            "no Node is paired with an agent",
            "start an agent beside each kubelet",
        ));
    }
    for node in &nodes {
        let agents = paired.remove(&node.name_any()).unwrap_or_default();
        findings.extend(compare(node, &agents, reserved.contains(&node.name_any())));
    }
    for (node, agents) in paired {
        let (what, detail) = (
            format!("agent {}", agents[0].name),
            format!("this cluster has no Node {node}"),
        );
        findings.push(warn(
            &what,
            detail,
            "set kubelet.node_name in its agent.toml",
        ));
    }
    Ok(findings)
}

/// With `is_reserved`, the framework holds what the agent has beyond the allocatable amounts.
fn compare(node: &Node, agents: &[Agent], is_reserved: bool) -> Vec<Finding> {
    let what = &format!("node {}", node.name_any());
    let agent = match agents {
        [] => {
            return vec![warn(
                what,
                "no agent is paired, so mete places only pods here that can run nowhere else, outside quota",
                PAIR,
            )];
        }
        [agent] => agent,
        [one, other, ..] => {
            let detail = format!(
                "agents {} and {} are both paired with it",
                one.name, other.name
            );
            return vec![fail(
                what,
                detail,
                "remove one with mete node rm, or correct its kubelet.node_name",
            )];
        }
    };
    let (name, mut findings) = (&agent.name, Vec::new());
    let state = if agent.connected == Some(false) {
        "disconnected"
    } else {
        &agent.state
    };
    if state != "ready" {
        findings.push(warn(
            what,
            format!("agent {name} is {state}"),
            format!("mete node show {name}"),
        ));
    }
    if !agent.labels.contains_key(NRI_LABEL) {
        findings.push(warn(
            what,
            "no NRI, so no pod gets exclusive cores here",
            "enable NRI in the container runtime",
        ));
    }
    let allocatable = |resource: &str| node.status.as_ref()?.allocatable.as_ref()?.get(resource);
    let cpu = allocatable("cpu").and_then(milli).unwrap_or(0);
    let memory = allocatable("memory").and_then(whole).unwrap_or(0);
    let total = agent.total.clone().unwrap_or_default();
    let detail = format!(
        "agent {name} has {} CPUs and {}; allocatable are {} and {}",
        MilliCpu(total.cpu_milli),
        Bytes(total.memory_bytes),
        MilliCpu(cpu),
        Bytes(memory)
    );
    if !is_reserved && (total.cpu_milli > cpu || total.memory_bytes > memory) {
        let fix = "the difference is not reserved: read the framework's log, or raise the agent's \
                   node.reserved_cpus and node.reserved_memory";
        findings.push(warn(what, detail, fix));
    } else if findings.is_empty() {
        findings.push(ok(what, detail));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Verdict;

    #[test]
    fn reports_pairing_nri_and_capacity() {
        let node =
            r#"{"metadata": {}, "status": {"allocatable": {"cpu": "1900m", "memory": "1Gi"}}}"#;
        let node = serde_json::from_str(node).expect("a Node");
        let agent = |label: &str, cpu| {
            let labels = [(label.to_owned(), String::new())].into();
            let mut agent = Agent {
                state: "ready".to_owned(),
                labels,
                ..Agent::default()
            };
            agent.total.get_or_insert_default().cpu_milli = cpu;
            agent
        };
        let verdict = |agents: &[Agent]| compare(&node, agents, false).remove(0).verdict;
        let advises = |agents: &[Agent], text| matches!(verdict(agents), Verdict::Warn(it) if it.contains(text));
        assert_eq!(verdict(&[agent(NRI_LABEL, 1900)]), Verdict::Ok);
        assert!(advises(&[], "start an agent"));
        assert!(advises(&[agent("rack", 1000)], "NRI"));
        assert!(advises(&[agent(NRI_LABEL, 2000)], "reserved_cpus"));
        assert!(matches!(
            verdict(&[Agent::default(), Agent::default()]),
            Verdict::Fail(_)
        ));
    }
}
