//! Reads a pod's ephemeral containers, which `kubectl debug` adds.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

#[derive(Clone, Debug)]
pub(super) struct Ephemeral {
    pub(super) container: Container,
    /// The container whose PID namespace it joins; empty for its own.
    pub(super) beside: String,
}

pub(super) fn guests(spec: &PodSpec) -> impl Iterator<Item = Ephemeral> {
    let all = spec.ephemeral_containers.iter().flatten();
    all.map(|guest| Ephemeral {
        container: as_container(guest),
        beside: guest.target_container_name.clone().unwrap_or_default(),
    })
}

/// It has the fields of a container, under the same names, and one more.
fn as_container(guest: &EphemeralContainer) -> Container {
    let fields = serde_json::to_value(guest).unwrap_or_default();
    serde_json::from_value(fields).unwrap_or_default()
}
