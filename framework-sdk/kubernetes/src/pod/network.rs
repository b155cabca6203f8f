//! Translates a pod's network settings: hostname, `/etc/hosts`, DNS and host ports.

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use mete_sdk::model::container::{HostPort, Resolver};
use mete_sdk::model::task::DnsPolicy;

use super::NodeInfo;

const MAX_HOSTNAME_LEN: usize = 63;
/// The kubelet's header, which some programs look for.
const MANAGED: &str = "# Kubernetes-managed hosts file.";
/// The kubelet's standard entries.
const STANDARD_HOSTS: [(&str, &str); 6] = [
    ("127.0.0.1", "localhost"),
    ("::1", "localhost ip6-localhost ip6-loopback"),
    ("fe00::0", "ip6-localnet"),
    ("fe00::0", "ip6-mcastprefix"),
    ("fe00::1", "ip6-allnodes"),
    ("fe00::2", "ip6-allrouters"),
];

/// A pod's host names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hostname {
    /// The hostname that the kernel reports.
    pub(super) short: String,
    /// The FQDN, if the pod has a subdomain.
    full: Option<String>,
}

fn domain(node: &NodeInfo) -> &str {
    match node.cluster_domain.as_str() {
        "" => "cluster.local",
        domain => domain,
    }
}

pub(super) fn hostname(pod: &Pod, spec: &PodSpec, node: &NodeInfo) -> Hostname {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let given = spec.hostname.as_deref().filter(|name| !name.is_empty());
    let short = given.unwrap_or(name);
    let short = short.get(..MAX_HOSTNAME_LEN).unwrap_or(short);
    let short = short.trim_end_matches(['-', '.']).to_owned();
    if let Some(name) = &spec.hostname_override {
        return Hostname {
            short: name.clone(),
            full: None,
        };
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
    let subdomain = spec.subdomain.as_ref().filter(|name| !name.is_empty());
    let domain = domain(node);
    let full = subdomain.map(|name| format!("{short}.{name}.{namespace}.svc.{domain}"));
    let short = match &full {
        Some(full) if spec.set_hostname_as_fqdn == Some(true) => full.clone(),
        Some(_) | None => short,
    };
    Hostname { short, full }
}

/// The pod's `/etc/hosts`. On the host network, it has only the host aliases.
pub(super) fn hosts(spec: &PodSpec, name: &Hostname) -> String {
    let mut lines = Vec::new();
    if spec.host_network != Some(true) {
        lines.push(MANAGED.to_owned());
        lines.extend(STANDARD_HOSTS.map(|(address, names)| format!("{address}\t{names}")));
        let names = name.full.iter().filter(|full| **full != name.short);
        let names: Vec<&str> = names.map(String::as_str).chain([&*name.short]).collect();
        lines.push(format!("{{address}}\t{}", names.join("\t")));
    }
    let aliases = spec.host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        lines.push("\n# Entries added by HostAliases.".to_owned());
    }
    for alias in aliases {
        let names = alias.hostnames.clone().unwrap_or_default();
        lines.push(format!("{}\t{}", alias.ip, names.join("\t")));
    }
    match lines.is_empty() {
        true => String::new(),
        false => lines.join("\n") + "\n",
    }
}

/// The pod's port mappings. A pod on the host's network needs none.
pub(super) fn ports(spec: &PodSpec) -> Vec<HostPort> {
    if spec.host_network == Some(true) {
        return Vec::new();
    }
    host_ports(spec)
}

/// Whether two host ports conflict.
pub(crate) fn collide(one: &HostPort, other: &HostPort) -> bool {
    let is_any = |it: &HostPort| matches!(it.host_address.as_str(), "" | "0.0.0.0");
    (one.host_port, &one.protocol) == (other.host_port, &other.protocol)
        && (is_any(one) || is_any(other) || one.host_address == other.host_address)
}

/// The host ports that a pod occupies, in either network mode.
pub(crate) fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let init_containers = spec.init_containers.iter().flatten();
    let all = init_containers
        .filter(|it| super::resources::is_sidecar(it))
        .chain(&spec.containers);
    let all = all.flat_map(|it| &it.ports).flatten();
    let mappings = all.filter_map(|port| {
        Some(HostPort {
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_owned(),
            port: port.container_port.try_into().ok()?,
            host_port: port.host_port.filter(|it| *it > 0)?.try_into().ok()?,
            host_address: port.host_ip.clone().unwrap_or_default(),
        })
    });
    mappings.collect()
}

/// Which DNS settings the pod's `dnsConfig` adds to, if any.
pub(super) fn dns_policy(spec: &PodSpec, node: &NodeInfo) -> Option<DnsPolicy> {
    let is_cluster = match spec.dns_policy.as_deref().unwrap_or("ClusterFirst") {
        "None" => return None,
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" => spec.host_network != Some(true),
        _ => false,
    };
    Some(if is_cluster && !node.cluster_dns.is_empty() {
        DnsPolicy::Cluster
    } else {
        DnsPolicy::Node
    })
}

/// The pod's own DNS config, which the agent merges with the node's.
pub(super) fn resolver(pod: &Pod, spec: &PodSpec, node: &NodeInfo) -> Option<Resolver> {
    let policy = dns_policy(spec, node);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
    let mut resolver = if policy == Some(DnsPolicy::Cluster) {
        let domain = domain(node);
        let own = [
            format!("{namespace}.svc.{domain}"),
            format!("svc.{domain}"),
            domain.to_owned(),
        ];
        Resolver {
            servers: node.cluster_dns.clone(),
            searches: own.into(),
            options: vec!["ndots:5".to_owned()],
        }
    } else if policy.is_some() && spec.dns_config.is_none() {
        return None;
    } else {
        Resolver::default()
    };
    if let Some(more) = &spec.dns_config {
        let add = |list: &mut Vec<String>, more: &Option<Vec<String>>| {
            for one in more.iter().flatten() {
                if !list.contains(one) {
                    list.push(one.clone());
                }
            }
        };
        add(&mut resolver.servers, &more.nameservers);
        add(&mut resolver.searches, &more.searches);
        for option in more.options.iter().flatten() {
            let name = option.name.clone().unwrap_or_default();
            // The pod's options override the defaults.
            let has_name = |old: &String| old.split(':').next() == Some(&*name);
            resolver.options.retain(|old| !has_name(old));
            resolver.options.push(match &option.value {
                Some(value) => format!("{name}:{value}"),
                None => name,
            });
        }
    }
    Some(resolver)
}
