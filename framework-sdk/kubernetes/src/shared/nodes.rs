//! The nodes that this framework places pods on.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct OwnNodes {
    /// Includes the virtual nodes whose agents are absent.
    names: Mutex<BTreeSet<String>>,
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

    /// Wakes the node controller.
    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
