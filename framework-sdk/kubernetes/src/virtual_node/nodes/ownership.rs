//! Creates and deletes virtual Nodes, and leaves those of kubelets alone.

use k8s_openapi::api::core::v1::Node;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};

use crate::capacity::NodeCapacity;
use crate::pod::fields::{node_of, uid_of};
use crate::shared::Shared;
use crate::util::{AGENT, MANAGER, delete_params, ignore_stale};
use crate::virtual_node::VirtualBackend;
use crate::virtual_node::node_object::new_node;

/// Part of a virtual Node's `kubeletVersion`.
pub(super) const VERSION_MARK: &str = "+mete.";

/// A kubelet that registers under a virtual Node's name keeps the labels and writes its version.
pub(super) fn is_virtual(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|it| it.node_info.as_ref());
    let version = info.map_or("", |it| &it.kubelet_version);
    node.labels().contains_key(AGENT) && (version.is_empty() || version.contains(VERSION_MARK))
}

pub(super) async fn create(
    shared: &Shared,
    name: &str,
    node_capacity: &NodeCapacity,
) -> Result<Node, String> {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    let node =
        serde_json::from_value(new_node(name, node_capacity)).map_err(|error| error.to_string())?;
    let params = PostParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PostParams::default()
    };
    let created = match nodes.create(&params, &node).await {
        Err(kube::Error::Api(response)) if response.code == 409 => nodes.get(name).await,
        created => created,
    };
    let created = created.map_err(|error| error.to_string())?;
    if !is_virtual(&created) {
        return Err("a Node with this name exists and does not belong to mete".to_owned());
    }
    // Not earlier: the pod controller would fail a kubelet's pods, which have no runs.
    shared.nodes.insert(name);
    for pod in shared
        .pods
        .lock()
        .pods()
        .values()
        .filter(|pod| node_of(pod) == Some(name))
    {
        shared.queue.add(uid_of(pod).to_owned());
    }
    Ok(created)
}

/// Stops maintaining a Node, its Lease and its pods.
pub(super) fn disown(backend: &VirtualBackend, name: &str) {
    backend.leases.remove(name);
    backend.shared.nodes.remove(name);
}

/// Deletes a Node if it is still virtual.
pub(super) async fn delete(backend: &VirtualBackend, name: &str) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(backend.shared.client.clone());
    if let Some(node) = nodes.get_opt(name).await?.filter(is_virtual) {
        ignore_stale(nodes.delete(name, &delete_params(node.uid())).await)?;
    }
    disown(backend, name);
    Ok(())
}
