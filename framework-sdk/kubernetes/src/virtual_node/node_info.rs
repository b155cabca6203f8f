//! Collects the node properties that pod translation needs: addresses, capacity and DNS settings.

use std::net::IpAddr;

use super::node_object::NodeDefaults;
use crate::capacity::NodeCapacity;
use crate::config::Config;
use crate::pod::NodeInfo;

/// Resolves `host:port`.
pub(crate) async fn addresses(address: &str) -> Vec<IpAddr> {
    let found = tokio::net::lookup_host(address).await;
    let mut found: Vec<IpAddr> = found
        .into_iter()
        .flatten()
        .map(|address| address.ip())
        .collect();
    found.dedup();
    found
}

pub(crate) fn node_info(
    (name, node_capacity): (&str, &NodeCapacity),
    addresses: &[IpAddr],
    defaults: &NodeDefaults,
    config: &Config,
) -> NodeInfo {
    let total = &node_capacity.agent.total;
    NodeInfo {
        name: name.to_owned(),
        addresses: addresses.iter().map(ToString::to_string).collect(),
        cpu_milli: total.cpu.0,
        memory_bytes: total.memory.0,
        disk_bytes: total.disk.0,
        cluster_dns: defaults.dns.clone(),
        cluster_domain: config.cluster_domain.clone(),
    }
}
