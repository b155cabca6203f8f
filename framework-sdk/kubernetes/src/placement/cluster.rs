//! Applies a pod's rules to a snapshot of all nodes and the pods on them. It follows the
//! scheduler's NodePorts, InterPodAffinity and PodTopologySpread filters, and NodeResourcesFit for
//! the pod count and extended resources.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, PodAffinityTerm, TopologySpreadConstraint};
use kube::ResourceExt as _;
use kube::core::SelectorExt as _;

use super::Labels;
use super::pod_filter::{Matcher, anti_affinity_of, selector};
use super::rules::Rules;
use crate::pod::fields::{namespace_and_name, node_of, uid_of};
use crate::pod::{collide, host_ports, requests_of, whole};
use crate::util::AGENT;

/// How many pods with the same rules the eligible nodes can take together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Unlimited,
    OnePerNode,
    /// Where the next pod may go depends on where this one goes.
    OneAtATime,
}

/// Values of topology labels, each with its key.
type Domains<'a> = BTreeSet<(&'a str, &'a str)>;

struct Host<'a> {
    node: &'a Node,
    pods: Vec<&'a Pod>,
}

impl<'a> Host<'a> {
    fn domain(&self, key: &str) -> Option<(&'a str, &'a str)> {
        let (key, value) = self.node.labels().get_key_value(key)?;
        Some((key, value))
    }

    fn has_ports(&self, rules: &Rules) -> bool {
        rules.ports.is_empty() || !self.pods.iter().any(|pod| has_port_of(pod, rules))
    }

    fn has_extended(&self, rules: &Rules) -> bool {
        rules.extended.iter().all(|(name, wanted)| {
            let all = self.node.status.iter().flat_map(|it| &it.allocatable);
            let total = all.filter_map(|it| whole(it.get(name)?)).sum::<u64>();
            let specs = self.pods.iter().flat_map(|pod| &pod.spec);
            let used = specs.filter_map(|spec| requests_of(spec).remove(name));
            used.fold(*wanted, u64::saturating_add) <= total
        })
    }
}

fn has_port_of(pod: &Pod, rules: &Rules) -> bool {
    let mut taken = pod.spec.iter().flat_map(host_ports);
    taken.any(|it| rules.ports.iter().any(|own| collide(own, &it)))
}

/// The snapshot.
pub(crate) struct Cluster<'a> {
    hosts: HashMap<&'a str, Host<'a>>,
    namespaces: BTreeMap<String, Labels>,
    max_pods: usize,
    only_virtual: bool,
}

impl<'a> Cluster<'a> {
    /// `pods` are those that have not ended; `namespaces` are the labels of each.
    pub(crate) fn new(
        nodes: &'a [Arc<Node>],
        pods: &'a [Arc<Pod>],
        namespaces: BTreeMap<String, Labels>,
        max_pods: u32,
    ) -> Self {
        let hosts = nodes.iter().filter_map(|node| {
            let pods = Vec::new();
            Some((node.metadata.name.as_deref()?, Host { node, pods }))
        });
        let mut hosts: HashMap<_, _> = hosts.collect();
        for pod in pods {
            if let Some(host) = node_of(pod).and_then(|node| hosts.get_mut(node)) {
                host.pods.push(pod);
            }
        }
        Self {
            hosts,
            namespaces,
            max_pods: usize::try_from(max_pods).unwrap_or(usize::MAX),
            only_virtual: true,
        }
    }

    /// Considers all nodes, and leaves their pod count to the caller.
    pub(crate) fn of_kubelets(self) -> Self {
        Self {
            max_pods: usize::MAX,
            only_virtual: false,
            ..self
        }
    }

    /// Our nodes on which the scheduler would put a pod with these rules if there were room.
    pub(crate) fn eligible<'r>(&'r self, rules: &'r Rules) -> (BTreeSet<&'r str>, Pace) {
        if let Some(node) = &rules.bound_to {
            return ([node.as_str()].into(), Pace::Unlimited);
        }
        let mut hosts: Vec<(&&str, &Host<'_>)> = match rules.node.named_node() {
            Some(name) => self.hosts.get_key_value(name).into_iter().collect(),
            None => self.hosts.iter().collect(),
        };
        let (affinity_domains, anti_affinity_domains) = (
            self.affinity_domains(rules),
            self.anti_affinity_domains(rules),
        );
        let is_first = rules.attracts_itself && affinity_domains.is_empty();
        hosts.retain(|(_, host)| {
            let is_near = |term: &PodAffinityTerm| {
                let domain = host.domain(&term.topology_key);
                domain.is_some_and(|domain| is_first || affinity_domains.contains(&domain))
            };
            let is_repelled = |term: &PodAffinityTerm| {
                let domain = host.domain(&term.topology_key);
                domain.is_some_and(|domain| anti_affinity_domains.contains(&domain))
            };
            (!self.only_virtual || host.node.labels().contains_key(AGENT))
                && rules.node.accept(host.node)
                && host.pods.len() < self.max_pods
                && host.has_ports(rules)
                && host.has_extended(rules)
                && rules.affinity.iter().all(is_near)
                && !(rules.anti_affinity.iter().chain(&rules.repelled_by)).any(is_repelled)
        });
        for (spread, counts_itself) in &rules.spread {
            let open = self.within_skew(rules, spread, *counts_itself);
            hosts.retain(|(_, host)| {
                let domain = host.domain(&spread.topology_key);
                domain.is_some_and(|domain| open.contains(&domain))
            });
        }
        let pace = if is_first || rules.is_always_serial() {
            Pace::OneAtATime
        } else if !rules.ports.is_empty() || rules.exclusive_keys().next().is_some() {
            Pace::OnePerNode
        } else {
            Pace::Unlimited
        };
        (hosts.into_iter().map(|(name, _)| *name).collect(), pace)
    }

    /// By node, the pods that keep a pod with these rules away through a host port or anti-affinity.
    pub(crate) fn conflicts(&self, rules: &Rules) -> BTreeMap<&'a str, Vec<&'a Pod>> {
        let avoided = rules
            .anti_affinity
            .iter()
            .map(|it| (it, Some(Matcher::new(it))));
        let terms: Vec<_> = avoided
            .chain(rules.repelled_by.iter().map(|it| (it, None)))
            .collect();
        let mut by_domain: BTreeMap<_, Vec<&Pod>> = BTreeMap::new();
        for (host, (term, matcher)) in self
            .hosts
            .values()
            .flat_map(|host| terms.iter().map(move |it| (host, it)))
        {
            let pods = host.pods.iter().copied().filter(|pod| match matcher {
                Some(matcher) => self.matches(matcher, pod),
                None => anti_affinity_of(pod).contains(term),
            });
            if let Some(domain) = host.domain(&term.topology_key) {
                by_domain.entry(domain).or_default().extend(pods);
            }
        }
        let found = self.hosts.iter().filter_map(|(name, host)| {
            let domains = terms
                .iter()
                .filter_map(|(it, _)| host.domain(&it.topology_key));
            let near = domains.filter_map(|it| by_domain.get(&it)).flatten();
            let on_ports = host.pods.iter().filter(|pod| has_port_of(pod, rules));
            let pods: BTreeMap<_, _> = near
                .chain(on_ports)
                .map(|pod| (uid_of(pod), *pod))
                .collect();
            (!pods.is_empty()).then(|| (*name, pods.into_values().collect()))
        });
        found.collect()
    }

    fn matches(&self, matcher: &Matcher<'_>, pod: &Pod) -> bool {
        matcher.matches(pod, self.namespaces.get(namespace_and_name(pod).0))
    }

    /// The domains of a key that hold a pod for which `test` holds.
    fn domains_with(&self, key: &str, test: impl Fn(&Pod) -> bool) -> Domains<'a> {
        let hosts = self.hosts.values();
        let hosts = hosts.filter(|host| host.pods.iter().any(|pod| test(pod)));
        hosts.filter_map(|host| host.domain(key)).collect()
    }

    /// The domains with a pod that matches all affinity terms.
    fn affinity_domains(&self, rules: &Rules) -> Domains<'a> {
        let matchers: Vec<_> = rules.affinity.iter().map(Matcher::new).collect();
        let is_match = |pod: &Pod| matchers.iter().all(|it| self.matches(it, pod));
        let keys = rules.affinity.iter().map(|term| &term.topology_key);
        keys.flat_map(|key| self.domains_with(key, is_match))
            .collect()
    }

    /// The domains with a pod that this one avoids, or that avoids this one.
    fn anti_affinity_domains(&self, rules: &Rules) -> Domains<'a> {
        let avoided = rules.anti_affinity.iter().flat_map(|term| {
            let matcher = Matcher::new(term);
            self.domains_with(&term.topology_key, |pod| self.matches(&matcher, pod))
        });
        let avoiding = rules.repelled_by.iter().flat_map(|term| {
            self.domains_with(&term.topology_key, |it| anti_affinity_of(it).contains(term))
        });
        avoided.chain(avoiding).collect()
    }

    /// The domains that can take one more pod without passing a constraint's `maxSkew`.
    fn within_skew(
        &self,
        rules: &Rules,
        spread: &TopologySpreadConstraint,
        counts_itself: bool,
    ) -> Domains<'a> {
        // An empty selector counts no pod.
        let selector = selector(spread.label_selector.as_ref()).filter(|it| !it.selects_all());
        let is_counted = |pod: &&&Pod| {
            pod.metadata.deletion_timestamp.is_none()
                && namespace_and_name(pod).0 == rules.namespace
                && selector.as_ref().is_some_and(|it| it.matches(pod.labels()))
        };
        let ignores_affinity = spread.node_affinity_policy.as_deref() == Some("Ignore");
        let honors_taints = spread.node_taints_policy.as_deref() == Some("Honor");
        let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for host in self.hosts.values() {
            let mut keys = rules.spread.iter().map(|(it, _)| &it.topology_key);
            let takes_part = keys.all(|key| host.domain(key).is_some())
                && (ignores_affinity || rules.node.select(host.node))
                && (!honors_taints || rules.node.tolerate_all(host.node));
            if let Some(domain) = host.domain(&spread.topology_key).filter(|_| takes_part) {
                *counts.entry(domain).or_default() += host.pods.iter().filter(is_counted).count();
            }
        }
        let number = |number: i32| usize::try_from(number).unwrap_or(0);
        let has_enough = counts.len() >= number(spread.min_domains.unwrap_or(1));
        let min = counts.values().min().filter(|_| has_enough).copied();
        let max = min.unwrap_or(0) + number(spread.max_skew);
        counts.retain(|_, count| *count + usize::from(counts_itself) <= max);
        counts.into_keys().collect()
    }
}
