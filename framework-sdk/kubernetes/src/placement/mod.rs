//! Computes the nodes where the default kube-scheduler would put a pod if there were room.
//!
//! The extender cannot learn this from the scheduler, which omits nodes that it considers full. So
//! this module repeats the scheduler's filters, except those for resources that preemption can
//! free. The result only steers preemption and offers; the scheduler still places every pod.

mod cluster;
mod constraint;
mod node_filter;
mod pod_filter;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, NodeStatus};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher;
use kube::{Client, ResourceExt as _};

pub(crate) use self::cluster::{Cluster, Pace};
pub(crate) use self::constraint::constraints;
pub(crate) use self::node_filter::node_accepts;
pub(crate) use self::pod_filter::anti_affinity_terms;
pub(crate) use self::rules::Rules;
use crate::reflect::follow;
use crate::util::{AGENT, PREFIX};

type Labels = BTreeMap<String, String>;

/// All nodes of the cluster, kubelets' included, and all namespaces.
#[derive(Debug)]
pub(crate) struct Watched {
    nodes: Store<Node>,
    namespaces: Store<Namespace>,
}

impl Watched {
    /// Waits for the first list of nodes. Namespaces matter to few pods and are not waited for.
    pub(crate) async fn until_listed(&self) {
        let _writer_outlives_this = self.nodes.wait_until_ready().await;
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.state()
    }

    pub(crate) fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectRef::new(name))
    }

    /// The labels of each namespace.
    pub(crate) fn namespaces(&self) -> BTreeMap<String, Labels> {
        let all = self.namespaces.state().into_iter();
        all.map(|it| (it.name_any(), it.labels().clone())).collect()
    }

    pub(crate) fn uid_of(&self, namespace: &str) -> Option<String> {
        self.namespaces.get(&ObjectRef::new(namespace))?.uid()
    }

    pub(crate) fn labels_of(&self, namespace: &str) -> Option<Labels> {
        let found = self.namespaces.get(&ObjectRef::new(namespace))?;
        Some(found.labels().clone())
    }
}

/// Returns the stores and the future that fills them. `own_node` sees each of our nodes with its
/// managed fields; the other two are called after a change.
pub(crate) fn watch(
    client: &Client,
    own_node: impl Fn(&Node) + Send,
    nodes_changed: impl Fn(),
    namespaces_changed: impl Fn(),
) -> (Watched, impl Future<Output = ()>) {
    let trim = move |node: &mut Node| {
        if node.labels().contains_key(AGENT) {
            own_node(node);
        }
        node.annotations_mut()
            .retain(|key, _| key.starts_with(PREFIX));
        node.status = node.status.take().map(|status| NodeStatus {
            allocatable: status.allocatable,
            capacity: status.capacity,
            conditions: status.conditions,
            node_info: status.node_info,
            ..NodeStatus::default()
        });
    };
    let all = watcher::Config::default;
    let (nodes, node_watch) = follow(client, all(), trim, move |_| nodes_changed());
    let (namespaces, namespace_watch) =
        follow(client, all(), |_| (), move |_| namespaces_changed());
    let work = async {
        tokio::join!(node_watch, namespace_watch);
    };
    (Watched { nodes, namespaces }, work)
}
