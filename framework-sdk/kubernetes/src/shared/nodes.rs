//! The nodes that this framework places pods on, and what is known about them.

use std::collections::{BTreeMap, BTreeSet};

use mete_sdk::model::ClassPath;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::pod::NodeInfo;

#[derive(Debug, Default)]
pub(crate) struct OwnNodes {
    /// Includes the virtual nodes whose agents are absent.
    names: Mutex<BTreeSet<String>>,
    node_info: Mutex<BTreeMap<String, NodeInfo>>,
    /// Extended resources that others have advertised on them.
    advertised: Mutex<BTreeSet<ClassPath>>,
    changed: Notify,
}

impl OwnNodes {
    pub(crate) fn contains(&self, node: &str) -> bool {
        self.names.lock().contains(node)
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.names.lock().clone()
    }

    /// Returns the previous names.
    pub(crate) fn replace(&self, names: BTreeSet<String>) -> BTreeSet<String> {
        std::mem::replace(&mut self.names.lock(), names)
    }

    pub(crate) fn insert(&self, node: &str) {
        self.names.lock().insert(node.to_owned());
    }

    pub(crate) fn remove(&self, node: &str) {
        self.names.lock().remove(node);
    }

    pub(crate) fn node_info(&self, node: &str) -> Option<NodeInfo> {
        self.node_info.lock().get(node).cloned()
    }

    pub(crate) fn set_node_info(&self, node_info: NodeInfo) {
        self.node_info
            .lock()
            .insert(node_info.name.clone(), node_info);
    }

    /// Records an advertised resource, and returns whether it is new.
    pub(crate) fn advertise(&self, class: ClassPath) -> bool {
        self.advertised.lock().insert(class)
    }

    pub(super) fn advertises(&self, class: &ClassPath) -> bool {
        self.advertised.lock().contains(class)
    }

    /// Wakes the node controller.
    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
