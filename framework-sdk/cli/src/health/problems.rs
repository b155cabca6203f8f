//! Finds the problems that the leader's summary lacks: disconnected frameworks, unhealthy nodes
//! and, for `--check`, daemons that this machine cannot connect to.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mete_client::admin::SERVES_LABEL;
use mete_common::shell::quote;
use mete_proto::admin::v1::{Filter, Kind, Node};
use tokio::net::TcpStream;

use super::MAX_NAMED_NODES;
use crate::command::Client;
use crate::error::Outcome;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const PARALLEL_CONNECTS: usize = 256;

/// One warning for each problem. Without `--check`, only the first few.
pub(super) async fn find(client: &Client, nodes: &[Node]) -> Outcome<Vec<String>> {
    let (mut problems, mut servers) = (Vec::new(), Vec::new());
    let (_, objects) = client
        .cluster
        .list(Kind::Framework, Filter::default())
        .await?;
    for framework in objects.into_iter().filter_map(crate::objects::framework_of) {
        let name = &framework.name;
        // The Kubernetes framework answers kube-scheduler on the loopback interface of their pod.
        let is_sidecar = framework.labels.contains_key(SERVES_LABEL)
            && framework.service_address.starts_with("127.");
        match framework.state.as_str() {
            "connected" if is_sidecar => {}
            "connected" => servers.push((format!("framework {name}"), framework.service_address)),
            "disconnected" => problems.push(format!("framework {name} is disconnected: start it, or end it and its tasks with mete framework rm {}", quote(&name))),
            _ => {}
        }
    }
    for node in nodes {
        if !node.problems.is_empty() {
            problems.push(format!(
                "node {} is unhealthy: {}",
                node.name,
                node.problems.join("; ")
            ));
        } else if node.state == "ready" && node.connected == Some(false) {
            problems.push(format!("the agent of node {} is not connected", node.name));
        } else if node.state == "ready" {
            let faults = crate::nodes::device_faults(node);
            problems.extend(faults.map(|faults| format!("node {} {faults}", node.name)));
            servers.push((format!("node {}", node.name), node.node_address.clone()));
        }
    }
    if client.globals.check {
        // A framework may publish any text as its address.
        servers.retain(|(_, address)| mete_common::values::host_port(address).is_ok());
        let failures = stream::iter(servers)
            .map(probe)
            .buffered(PARALLEL_CONNECTS)
            .filter_map(std::future::ready);
        problems.extend(failures.collect::<Vec<_>>().await);
    }
    if problems.len() > MAX_NAMED_NODES && !client.globals.check {
        problems.truncate(MAX_NAMED_NODES);
        problems.push("more nodes or frameworks have problems; --check lists all".to_owned());
    }
    Ok(problems)
}

async fn probe((name, address): (String, String)) -> Option<String> {
    let why = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await {
        Ok(connected) => connected.err()?.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Some(format!(
        "this machine cannot connect to {name} at {address}: {why}; check its listen and advertise settings"
    ))
}
