//! Reads a pod's identity, node and lifecycle state from its object.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

/// Pod annotation: the attempt of its current run.
pub(crate) const ATTEMPT: &str = "mete/attempt";

/// Pod annotation: the UID of the pod that [`ATTEMPT`] was written for.
pub(crate) const OWNER: &str = "mete/uid";

/// The condition for a pending restart; its message is the attempt that ended. Unlike an
/// annotation, a pod's owner cannot write it.
pub(crate) const REBOOTED: &str = "mete/Rebooted";

/// Whether a pod is ready to be scheduled: unbound, ungated, not deleted and not finished.
pub(crate) fn is_waiting(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let is_gated = spec
        .scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty());
    node_of(pod).is_none()
        && pod.metadata.deletion_timestamp.is_none()
        && !is_gated
        && !is_finished(pod)
}

/// The node that a pod is bound to.
pub(crate) fn node_of(pod: &Pod) -> Option<&str> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    spec.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether a pod's phase is terminal.
pub(crate) fn is_finished(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// A pod's init containers, then its main containers.
pub(crate) fn all_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init = spec.init_containers.iter().flatten();
    init.chain(&spec.containers)
}

/// A pod's UID, which is also the name of its task.
pub(crate) fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Namespace and name.
pub(crate) fn namespace_and_name(pod: &Pod) -> (&str, &str) {
    (
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.name.as_deref().unwrap_or_default(),
    )
}

/// `namespace/name`.
pub(crate) fn name_of(pod: &Pod) -> String {
    let (namespace, name) = namespace_and_name(pod);
    format!("{namespace}/{name}")
}

/// Whether the pod was created with another pod's annotations, as from `kubectl get -o yaml`.
pub(crate) fn is_copy(pod: &Pod) -> bool {
    let annotation = |key: &str| pod.metadata.annotations.as_ref()?.get(key);
    // Earlier releases wrote no owner. A Binding adds a condition, and a new pod has none.
    let is_new = pod
        .status
        .iter()
        .flat_map(|it| &it.conditions)
        .all(Vec::is_empty);
    annotation(ATTEMPT).is_some() && annotation(OWNER).map_or(is_new, |owner| owner != uid_of(pod))
}

/// Whether the pod's object shows that it has had a run.
pub(crate) fn has_run(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    let status = pod.status.as_ref();
    (annotations.is_some_and(|annotations| annotations.contains_key(ATTEMPT)) && !is_copy(pod))
        || status.is_some_and(|status| status.start_time.is_some())
}

/// The attempt that a reboot ended, if the pod waits for a restart.
pub(crate) fn ended_attempt(pod: &Pod) -> Option<u32> {
    let mut all = pod.status.as_ref()?.conditions.iter().flatten();
    all.find(|it| it.type_ == REBOOTED)?
        .message
        .as_ref()?
        .parse()
        .ok()
}

/// The names that tie a pod to persistent volumes.
pub(crate) fn volume_claims(pod: &Pod) -> impl Iterator<Item = &str> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    volumes.filter_map(|volume| {
        let named = volume
            .persistent_volume_claim
            .as_ref()
            .map(|it| it.claim_name.as_str());
        named.or(volume.ephemeral.as_ref().map(|_| uid_of(pod)))
    })
}

/// The names of a pod's persistent volume claims, including those of ephemeral volumes.
pub(crate) fn volume_claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    volumes.filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref();
        let generated = || format!("{}-{}", namespace_and_name(pod).1, volume.name);
        let named = named.map(|it| it.claim_name.clone());
        named.or_else(|| volume.ephemeral.is_some().then(generated))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(value: serde_json::Value) -> Pod {
        serde_json::from_value(value).expect("a pod")
    }

    #[test]
    fn detects_an_earlier_run() {
        let spec = json!({ "containers": [] });
        let new = json!({ "metadata": { "name": "a" }, "spec": spec });
        assert!(!has_run(&pod(new)));
        let mut bound = json!({ "metadata": { "uid": "a", "annotations": { ATTEMPT: "1" } } });
        assert!(!has_run(&pod(bound.clone())));
        bound["status"] = json!({ "conditions": [{ "type": "PodScheduled", "status": "True" }] });
        assert!(has_run(&pod(bound.clone())));
        for owner in ["a", "b"] {
            bound["metadata"]["annotations"][OWNER] = owner.into();
            assert_eq!(has_run(&pod(bound.clone())), owner == "a");
        }
        let started = json!({ "startTime": "2026-01-01T00:00:00Z" });
        assert!(has_run(&pod(
            json!({ "metadata": {}, "spec": spec, "status": started })
        )));
    }
}
