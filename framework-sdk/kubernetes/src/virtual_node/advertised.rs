//! Tracks extended resources that others have advertised in a Node's status. No agent has them, so
//! only the scheduler counts them and they are not part of a grant.
//!
//! To a pod they look like a device whose plugin is down. The Node's managed fields tell the two
//! apart.

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt as _};

use super::VirtualBackend;
use crate::dra::own_shape;
use crate::pod::class_of;
use crate::util::MANAGER;

/// Reads the Node if the pod requests a resource that no agent has. If that fails, the resource
/// still counts as a device and the pod waits.
pub(super) async fn discover(backend: &VirtualBackend, pod: &Pod, node: &str) {
    let shared = &backend.shared;
    let mut wants = own_shape(shared, pod).unwrap_or_default().devices;
    wants.retain(|want| !shared.capacity.lock().provides(&want.class));
    if wants.is_empty() {
        return;
    }
    let nodes: Api<Node> = Api::all(shared.client.clone());
    if let Ok(node) = nodes.get(node).await {
        record(backend, &node);
    }
}

/// Records the advertised resources of one of our nodes.
pub(super) fn record(backend: &VirtualBackend, node: &Node) {
    let others = node.managed_fields().iter();
    let others = others.filter(|it| it.manager.as_deref() != Some(MANAGER));
    let capacities =
        others.filter_map(|it| it.fields_v1.as_ref()?.0.pointer("/f:status/f:capacity"));
    let fields = capacities
        .filter_map(|it| it.as_object())
        .flat_map(|it| it.keys());
    for class in fields.filter_map(|field| class_of(field.strip_prefix("f:")?).ok()) {
        if backend.policy.advertise(class) {
            backend.shared.requests.invalidate();
        }
    }
}
