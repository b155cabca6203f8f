//! Reads the required pod affinity terms of pods, and matches pods against them.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};

use super::Labels;
use crate::pod::fields::namespace_and_name;

/// `None` matches nothing.
pub(super) fn selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    Selector::try_from(selector?.clone()).ok()
}

/// A term with its selectors parsed.
pub(super) struct Matcher<'a> {
    pods: Option<Selector>,
    namespaces: &'a [String],
    namespace_selector: Option<Selector>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(term: &'a PodAffinityTerm) -> Self {
        Self {
            pods: selector(term.label_selector.as_ref()),
            namespaces: term.namespaces.as_deref().unwrap_or_default(),
            namespace_selector: selector(term.namespace_selector.as_ref()),
        }
    }

    pub(super) fn matches(&self, pod: &Pod, namespace_labels: Option<&Labels>) -> bool {
        let selects = |selector: &Option<Selector>, labels: &Labels| {
            selector.as_ref().is_some_and(|it| it.matches(labels))
        };
        let is_in_scope = self
            .namespaces
            .iter()
            .any(|it| it == namespace_and_name(pod).0)
            || selects(
                &self.namespace_selector,
                namespace_labels.unwrap_or(&Labels::new()),
            );
        is_in_scope && selects(&self.pods, pod.labels())
    }
}

pub(super) fn affinity_of(pod: &Pod) -> Vec<PodAffinityTerm> {
    let affinity = pod.spec.iter().flat_map(|spec| &spec.affinity);
    let terms = affinity.flat_map(|it| &it.pod_affinity);
    let terms = terms.flat_map(|it| &it.required_during_scheduling_ignored_during_execution);
    terms.flatten().map(|term| scoped(term, pod)).collect()
}

pub(super) fn anti_affinity_of(pod: &Pod) -> Vec<PodAffinityTerm> {
    let affinity = pod.spec.iter().flat_map(|spec| &spec.affinity);
    let terms = affinity.flat_map(|it| &it.pod_anti_affinity);
    let terms = terms.flat_map(|it| &it.required_during_scheduling_ignored_during_execution);
    terms.flatten().map(|term| scoped(term, pod)).collect()
}

/// A term that names no namespace means its pod's.
fn scoped(term: &PodAffinityTerm, pod: &Pod) -> PodAffinityTerm {
    let mut term = term.clone();
    if term.namespace_selector.is_none() && term.namespaces.as_ref().is_none_or(Vec::is_empty) {
        term.namespaces = Some(vec![namespace_and_name(pod).0.to_owned()]);
    }
    term
}

/// The distinct anti-affinity terms of these pods, in a stable order. Those of waiting pods are
/// included, so that binding one does not change the rules, and so the claim, of the others.
pub(crate) fn anti_affinity_terms(pods: &[Arc<Pod>]) -> Vec<PodAffinityTerm> {
    let all = pods.iter().flat_map(|pod| anti_affinity_of(pod));
    let keyed = all.map(|term| (serde_json::to_string(&term).unwrap_or_default(), term));
    keyed.collect::<BTreeMap<_, _>>().into_values().collect()
}
