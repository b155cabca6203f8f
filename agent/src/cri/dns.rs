//! Chooses a sandbox's DNS settings.
//!
//! A sandbox with its own network cannot reach a resolver on the node's loopback interface, so it
//! gets that resolver's upstream servers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use mete_model::ContainerGroup;
use mete_model::container::{GroupNetwork, Resolver};
use mete_model::task::DnsPolicy;

use super::api::DnsConfig;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Where local resolvers list their upstream servers.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];

/// The cluster's own search domains: the namespace's, all Services' and the cluster's.
const CLUSTER_SEARCHES: usize = 3;
/// Kubernetes' limits for a pod.
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_LINE_LEN: usize = 2048;

/// The group's settings, completed from `file` or the node's if it names no server or has a pod's
/// `policy`. With `None`, the runtime copies the node's file.
pub(super) fn config(
    group: &ContainerGroup,
    policy: Option<DnsPolicy>,
    file: Option<&Path>,
) -> Result<Option<DnsConfig>, String> {
    let own = group.resolver.clone().unwrap_or_default();
    let node = match (file, group.network) {
        _ if !own.servers.is_empty() && policy.is_none() => DnsConfig::default(),
        (Some(file), _) => {
            parse(&mete_common::text_file::read(file, "resolv.conf").map_err(|it| it.message)?)
        }
        (None, GroupNetwork::Host) if group.resolver.is_none() => return Ok(None),
        (None, GroupNetwork::Host) => read(RESOLV_CONF),
        (None, GroupNetwork::Own) if policy == Some(DnsPolicy::Cluster) => read(RESOLV_CONF),
        (None, GroupNetwork::Own) => without_loopback(),
    };
    if let Some(policy) = policy {
        return Ok(Some(of_pod(own, node, policy)));
    }
    let or = |own: Vec<String>, node| if own.is_empty() { node } else { own };
    Ok(Some(DnsConfig {
        servers: or(own.servers, node.servers),
        searches: or(own.searches, node.searches),
        // Of two equal options, the last one counts.
        options: [node.options, own.options].concat(),
    }))
}

/// Merges a pod's settings with the node's as the kubelet does.
fn of_pod(mut own: Resolver, mut node: DnsConfig, policy: DnsPolicy) -> DnsConfig {
    let name = |option: &str| option.split(':').next().map(str::to_owned);
    let mut at = own.searches.len().min(CLUSTER_SEARCHES);
    if policy == DnsPolicy::Node {
        node.options
            .retain(|it| own.options.iter().all(|own| name(own) != name(it)));
        own.servers.splice(..0, node.servers);
        own.options.splice(..0, node.options);
        at = 0;
    }
    let searches = node
        .searches
        .iter()
        .map(|it| it.trim_end_matches('.').to_owned());
    own.searches.splice(at..at, searches);
    let unique = |all: Vec<String>, max| -> Vec<String> {
        let mut seen = BTreeSet::new();
        all.into_iter()
            .filter(|it| seen.insert(it.clone()))
            .take(max)
            .collect()
    };
    let mut searches = unique(own.searches, MAX_SEARCHES);
    while searches.join(" ").len() > MAX_SEARCH_LINE_LEN {
        searches.pop();
    }
    DnsConfig {
        servers: unique(own.servers, MAX_SERVERS),
        searches,
        options: own.options,
    }
}

fn without_loopback() -> DnsConfig {
    // An address with a zone, such as `fe80::1%eth0`, does not parse and is unreachable too.
    let is_reachable = |server: &String| {
        server
            .parse()
            .is_ok_and(|it: IpAddr| !it.is_loopback() && !it.is_unspecified())
    };
    let node = read(RESOLV_CONF);
    for mut found in std::iter::once(node.clone()).chain(UPSTREAM_FILES.into_iter().map(read)) {
        found.servers.retain(is_reachable);
        if !found.servers.is_empty() {
            if found.searches.is_empty() {
                found.searches = node.searches;
            }
            return found;
        }
    }
    tracing::warn!(
        "containers with their own network cannot reach any name server of {RESOLV_CONF}; set tasks.resolv_conf"
    );
    node
}

fn read(path: &str) -> DnsConfig {
    parse(&String::from_utf8_lossy(
        &std::fs::read(path).unwrap_or_default(),
    ))
}

fn parse(text: &str) -> DnsConfig {
    let mut config = DnsConfig::default();
    for line in text
        .lines()
        .filter_map(|line| line.split(['#', ';']).next())
    {
        let mut words = line.split_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("nameserver") => config.servers.extend(words.next()),
            Some("search" | "domain") => config.searches = words.filter(|it| it != ".").collect(),
            Some("options") => config.options.extend(words),
            _ => {}
        }
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_resolv_conf() {
        let config = parse(
            "#nameserver ::1\nnameserver\t10.0.0.1 # lab\r\ndomain a\nsearch b .\noptions ndots:2\noptions rotate",
        );
        assert_eq!(config.servers, ["10.0.0.1"]);
        assert_eq!(config.searches, ["b"]);
        assert_eq!(config.options, ["ndots:2", "rotate"]);
    }
}
