//! An informer-style cache of all pods, fed by a watch, with the set of pods that changed.
//!
//! A relist replaces the cache only once it is complete, so a pod is never missing by mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::runtime::watcher::Event;

/// Pods by their UID.
type Pods = BTreeMap<String, Arc<Pod>>;

#[derive(Debug, Default)]
pub(crate) struct PodCache {
    pods: Pods,
    /// A list that is still coming in.
    coming: Option<Pods>,
    /// At least one list was complete.
    complete: bool,
    /// Pods that changed since they were last taken.
    changed: BTreeSet<String>,
}

impl PodCache {
    /// Applies a watch event.
    pub(crate) fn apply(&mut self, event: Event<Pod>) {
        match event {
            Event::Init => self.coming = Some(Pods::new()),
            Event::InitApply(pod) => {
                if let Some((uid, pod)) = entry(pod) {
                    self.coming.get_or_insert_default().insert(uid, pod);
                }
            }
            Event::InitDone => {
                let pods = self.coming.take().unwrap_or_default();
                self.changed.extend(pods.keys().cloned());
                self.changed.extend(self.pods.keys().cloned());
                self.pods = pods;
                self.complete = true;
            }
            Event::Apply(pod) => {
                if let Some((uid, pod)) = entry(pod) {
                    self.changed.insert(uid.clone());
                    self.put(uid, pod);
                }
            }
            Event::Delete(pod) => {
                if let Some(uid) = pod.metadata.uid {
                    self.pods.remove(&uid);
                    self.changed.insert(uid);
                }
            }
        }
    }

    /// Stores a pod from a direct read or write, which may be ahead of the watch.
    pub(crate) fn note(&mut self, pod: &Pod) {
        if let Some((uid, pod)) = entry(pod.clone()) {
            self.put(uid, pod);
        }
    }

    /// Stores a pod unless the cached version is newer.
    fn put(&mut self, uid: String, pod: Arc<Pod>) {
        let version =
            |pod: &Pod| -> Option<u64> { pod.metadata.resource_version.as_deref()?.parse().ok() };
        let known = self.pods.get(&uid).and_then(|known| version(known));
        if version(&pod).is_none_or(|new| known.is_none_or(|known| known <= new)) {
            self.pods.insert(uid, pod);
        }
    }

    pub(crate) fn pods(&self) -> &Pods {
        &self.pods
    }

    /// Says whether a pod that is not here is gone.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    /// UIDs of pods that came, changed or went since the last time.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Queues a pod for another reconcile.
    pub(crate) fn again(&mut self, uid: String) {
        self.changed.insert(uid);
    }
}

fn entry(mut pod: Pod) -> Option<(String, Arc<Pod>)> {
    // Managed fields are most of the object and unused here.
    pod.metadata.managed_fields = None;
    Some((pod.metadata.uid.clone()?, Arc::new(pod)))
}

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
        && !is_over(pod)
}

/// The node that a pod is bound to.
pub(crate) fn node_of(pod: &Pod) -> Option<&str> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    spec.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether a pod's phase is terminal.
pub(crate) fn is_over(pod: &Pod) -> bool {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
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
    let meta = &pod.metadata;
    let part = |text: &Option<String>| text.clone().unwrap_or_default();
    format!("{}/{}", part(&meta.namespace), part(&meta.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str) -> Pod {
        let mut pod = Pod::default();
        pod.metadata.uid = Some(uid.to_owned());
        pod
    }

    #[test]
    fn a_list_that_is_not_complete_loses_nobody() {
        let mut book = PodCache::default();
        book.apply(Event::Init);
        book.apply(Event::InitApply(pod("a")));
        assert!(!book.is_complete() && book.pods().is_empty());
        book.apply(Event::InitDone);
        assert!(book.is_complete() && book.pods().contains_key("a"));
        book.apply(Event::Init);
        book.apply(Event::InitApply(pod("b")));
        assert!(book.pods().contains_key("a"), "the list is not over");
        book.apply(Event::InitDone);
        assert_eq!(book.pods().keys().collect::<Vec<_>>(), ["b"]);
        assert_eq!(book.take_changed().len(), 2, "one came, one went");
        assert!(book.take_changed().is_empty());
    }
}
