//! Extended resources that somebody has written into the status of a node: no agent has them, the
//! scheduler counts them, and they are no part of a grant.
//!
//! A device whose plugin is away looks the same from a pod. Only the Node tells them apart, by who
//! has written the field.

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt as _};
use mete_sdk::model::DeviceWant;

use crate::demand;
use crate::dra::own_shape;
use crate::nodes::MANAGER;
use crate::pod::class_of;
use crate::shared::{Shared, locked};

/// Says whether this is known to be one.
pub(crate) fn is_one(shared: &Shared, want: &DeviceWant) -> bool {
    let is_noted = locked(&shared.advertised).contains(&want.class);
    is_noted && !shared.places().has_class(&want.class)
}

/// Asks the node about what a pod wants and no agent has. Without an answer it stays a device, and
/// the pod waits.
pub(crate) async fn learn(shared: &Shared, pod: &Pod, node: &str) {
    let mut wants = own_shape(shared, pod).unwrap_or_default().devices;
    wants.retain(|want| !shared.places().has_class(&want.class));
    if wants.is_empty() {
        return;
    }
    let nodes: Api<Node> = Api::all(shared.client.clone());
    if let Ok(node) = nodes.get(node).await {
        note(shared, &node);
    }
}

/// Notes the ones that a node of ours has.
pub(crate) fn note(shared: &Shared, node: &Node) {
    let others = node.managed_fields().iter();
    let others = others.filter(|it| it.manager.as_deref() != Some(MANAGER));
    let written = others.filter_map(|it| it.fields_v1.as_ref()?.0.pointer("/f:status/f:capacity"));
    let fields = written
        .filter_map(|it| it.as_object())
        .flat_map(|it| it.keys());
    for class in fields.filter_map(|field| class_of(field.strip_prefix("f:")?).ok()) {
        let is_new = locked(&shared.advertised).insert(class);
        if is_new {
            demand::invalidate(shared);
        }
    }
}
