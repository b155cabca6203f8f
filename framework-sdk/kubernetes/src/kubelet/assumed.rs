//! Evaluates placement rules as if some pending pods were bound already.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::placement::{Cluster, Rules};
use crate::pod::fields::{is_finished, namespace_and_name};
use crate::pod::host_ports;
use crate::shared::Shared;

pub(super) fn bound_to(pod: &Pod, node: &str) -> Arc<Pod> {
    let mut bound = pod.clone();
    bound.spec.get_or_insert_default().node_name = Some(node.to_owned());
    Arc::new(bound)
}

/// Calls `read` with the cluster as it would be with these further pods.
pub(super) fn with_cluster<T>(
    shared: &Shared,
    assumed: &[Arc<Pod>],
    read: impl FnOnce(&Cluster<'_>) -> T,
) -> T {
    let pods: Vec<_> = shared
        .pods
        .lock()
        .pods()
        .values()
        .chain(assumed)
        .filter(|it| !is_finished(it))
        .cloned()
        .collect();
    with_pods(shared, &pods, read)
}

/// Calls `read` with the cluster as it would be with only these pods.
pub(super) fn with_pods<T>(
    shared: &Shared,
    pods: &[Arc<Pod>],
    read: impl FnOnce(&Cluster<'_>) -> T,
) -> T {
    let watched = shared.watched.get().map(|it| (it.nodes(), it.namespaces()));
    let (nodes, namespaces) = watched.unwrap_or_default();
    read(&Cluster::new(&nodes, pods, namespaces, u32::MAX).of_kubelets())
}

/// A pending pod's rules, without extended resources.
pub(super) fn rules_of(shared: &Shared, pod: &Pod) -> Rules {
    let namespace = namespace_and_name(pod).0;
    let labels = shared.watched.get().and_then(|it| it.labels_of(namespace));
    (shared.requests).with_terms(|terms| Rules::of(pod, BTreeMap::new(), terms, labels))
}

pub(super) fn depends_on_other_pods(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| {
        spec.affinity
            .iter()
            .any(|it| it.pod_affinity.is_some() || it.pod_anti_affinity.is_some())
            || spec.topology_spread_constraints.is_some()
            || !host_ports(spec).is_empty()
    })
}
