//! Reads a pod's ephemeral containers, which `kubectl debug` adds.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

#[derive(Clone, Debug)]
pub(super) struct Ephemeral {
    pub(super) container: Container,
    /// The container whose PID namespace it joins; empty for its own.
    pub(super) target: String,
}

pub(super) fn ephemeral_containers(spec: &PodSpec) -> impl Iterator<Item = Ephemeral> {
    let all = spec.ephemeral_containers.iter().flatten();
    all.map(|container| Ephemeral {
        container: as_container(container),
        target: container.target_container_name.clone().unwrap_or_default(),
    })
}

/// An ephemeral container has all fields of a container, under the same names.
fn as_container(container: &EphemeralContainer) -> Container {
    let fields = serde_json::to_value(container).unwrap_or_default();
    serde_json::from_value(fields).unwrap_or_default()
}
