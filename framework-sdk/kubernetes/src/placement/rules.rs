//! Extracts from a pod everything that decides which nodes it may run on.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, TopologySpreadConstraint};
use kube::ResourceExt as _;
use kube::core::SelectorExt as _;
use mete_sdk::model::container::HostPort;
use mete_sdk::model::text::is_word;
use serde::Serialize;

use super::Labels;
use super::node_filter::NodeRules;
use super::pod_filter::{Matcher, affinity_of, anti_affinity_of, selector};
use crate::pod::fields::{namespace_and_name, node_of};
use crate::pod::host_ports;
use crate::util::PREFIX;

/// Two pods with equal rules are eligible for the same nodes. The pod's own labels are reduced to
/// what they match, so that the pods of a StatefulSet or an indexed Job stay equal.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Rules {
    /// The pod is already bound, so no other rule applies.
    pub(super) bound_to: Option<String>,
    pub(super) namespace: String,
    pub(super) node: NodeRules,
    pub(super) ports: Vec<HostPort>,
    /// Requests for extended resources that only the scheduler counts.
    pub(super) extended: BTreeMap<String, u64>,
    pub(super) affinity: Vec<PodAffinityTerm>,
    /// The pod matches all its affinity terms, so it may be the first of its group.
    pub(super) attracts_itself: bool,
    pub(super) anti_affinity: Vec<PodAffinityTerm>,
    /// The anti-affinity terms, its own or other pods', that match the pod.
    pub(super) repelled_by: Vec<PodAffinityTerm>,
    /// The hard spread constraints, each with whether it counts the pod itself.
    pub(super) spread: Vec<(TopologySpreadConstraint, bool)>,
}

impl Rules {
    /// Whether another pod could keep this one off a node.
    pub(crate) fn may_conflict(&self) -> bool {
        !(self.ports.is_empty() && self.anti_affinity.is_empty() && self.repelled_by.is_empty())
    }

    /// `terms` are the anti-affinity terms of all pods.
    pub(crate) fn of(
        pod: &Pod,
        extended: BTreeMap<String, u64>,
        terms: &[PodAffinityTerm],
        namespace_labels: Option<Labels>,
    ) -> Self {
        let (None, Some(spec)) = (node_of(pod), &pod.spec) else {
            return Self {
                bound_to: node_of(pod).map(str::to_owned),
                ..Self::default()
            };
        };
        let is_match =
            |term: &PodAffinityTerm| Matcher::new(term).matches(pod, namespace_labels.as_ref());
        let spread = spec.topology_spread_constraints.iter().flatten();
        let spread = spread.filter(|it| it.when_unsatisfiable == "DoNotSchedule");
        let affinity = affinity_of(pod);
        Self {
            bound_to: None,
            namespace: namespace_and_name(pod).0.to_owned(),
            node: NodeRules::of(spec),
            ports: host_ports(spec),
            extended,
            attracts_itself: !affinity.is_empty() && affinity.iter().all(is_match),
            affinity,
            anti_affinity: anti_affinity_of(pod),
            repelled_by: terms.iter().filter(|it| is_match(it)).cloned().collect(),
            spread: spread.map(|it| resolve(it, pod.labels())).collect(),
        }
    }

    /// The topology keys in whose domains two pods with these rules exclude each other.
    pub(super) fn exclusive_keys(&self) -> impl Iterator<Item = &str> {
        let own = self.anti_affinity.iter();
        let mutual = own.filter(|term| self.repelled_by.contains(term));
        mutual.map(|term| term.topology_key.as_str())
    }

    /// Whether placing one such pod can make nodes other than its own ineligible for the next, or
    /// uses up something that the broker does not count.
    pub(crate) fn may_be_serial(&self) -> bool {
        self.attracts_itself || self.is_always_serial()
    }

    pub(super) fn is_always_serial(&self) -> bool {
        !self.extended.is_empty()
            || self.spread.iter().any(|(_, counts_itself)| *counts_itself)
            || self
                .exclusive_keys()
                .any(|it| it != "kubernetes.io/hostname")
    }

    /// The taints of agents that the claim has to tolerate to reach all eligible nodes.
    pub(crate) fn tolerated_agent_taints(&self) -> BTreeSet<&str> {
        let keys = self.node.tolerations.iter().map(|it| it.key.as_deref());
        let taints = keys.filter_map(|key| match key {
            None | Some("") => Some("*"),
            Some(key) => key.strip_prefix(PREFIX).filter(|it| is_word(it, 63)),
        });
        taints.chain(self.bound_to.as_ref().map(|_| "*")).collect()
    }
}

/// Merges `matchLabelKeys` into the selector, and returns whether it matches the pod itself.
fn resolve(spread: &TopologySpreadConstraint, labels: &Labels) -> (TopologySpreadConstraint, bool) {
    let mut spread = spread.clone();
    let keys = spread.match_label_keys.take().into_iter().flatten();
    let own = keys.filter_map(|key| Some((key.clone(), labels.get(&key)?.clone())));
    if let Some(selector) = &mut spread.label_selector {
        selector.match_labels.get_or_insert_default().extend(own);
    }
    let is_own = selector(spread.label_selector.as_ref()).is_some_and(|it| it.matches(labels));
    (spread, is_own)
}
