//! The virtual nodes that belong to this framework, and what is known about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use mete_sdk::model::ClassPath;
use tokio::sync::Notify;

use crate::pod::NodeFacts;
use crate::util::locked;

#[derive(Debug, Default)]
pub(crate) struct OwnNodes {
    /// Includes the nodes whose agents are absent.
    names: Mutex<BTreeSet<String>>,
    facts: Mutex<BTreeMap<String, NodeFacts>>,
    /// Extended resources that others have advertised on them.
    advertised: Mutex<BTreeSet<ClassPath>>,
    changed: Notify,
}

impl OwnNodes {
    pub(crate) fn contains(&self, node: &str) -> bool {
        locked(&self.names).contains(node)
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        locked(&self.names).clone()
    }

    pub(crate) fn insert(&self, node: &str) {
        locked(&self.names).insert(node.to_owned());
    }

    pub(crate) fn remove(&self, node: &str) {
        locked(&self.names).remove(node);
    }

    pub(crate) fn facts(&self, node: &str) -> Option<NodeFacts> {
        locked(&self.facts).get(node).cloned()
    }

    pub(crate) fn set_facts(&self, facts: NodeFacts) {
        locked(&self.facts).insert(facts.name.clone(), facts);
    }

    /// Records an advertised resource, and returns whether it is new.
    pub(crate) fn advertise(&self, class: ClassPath) -> bool {
        locked(&self.advertised).insert(class)
    }

    pub(super) fn advertises(&self, class: &ClassPath) -> bool {
        locked(&self.advertised).contains(class)
    }

    /// Wakes the node controller.
    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
