//! An informer-style cache of all pods, fed by a watch.
//!
//! A relist replaces the cache only once it is complete, so a pod is never missing by mistake.
//! Unlike kube's reflector store, it is keyed by UID, reports the pods that a relist dropped, and
//! accepts the results of direct reads and writes without letting an older watch event undo them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::Event;
use parking_lot::{Mutex, MutexGuard};

/// How many deleted pods are remembered.
const MAX_TOMBSTONES: usize = 1024;

/// Pods by their UID.
type Pods = BTreeMap<String, Arc<Pod>>;

#[derive(Debug, Default)]
pub(crate) struct PodCache {
    pods: Pods,
    /// The list in progress.
    relist: Option<Pods>,
    /// At least one list was complete.
    complete: bool,
    /// The UIDs of the pods that were deleted last.
    tombstones: VecDeque<String>,
}

impl PodCache {
    /// Applies a watch event, and returns the UIDs of the pods that it adds, changes or removes.
    pub(crate) fn apply(&mut self, event: Event<Pod>) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        match event {
            Event::Init => self.relist = Some(Pods::new()),
            Event::InitApply(pod) => self.relist.get_or_insert_default().extend(entry(pod)),
            Event::InitDone => {
                let old = std::mem::replace(&mut self.pods, self.relist.take().unwrap_or_default());
                changed.extend(old.into_keys().chain(self.pods.keys().cloned()));
                self.complete = true;
            }
            Event::Apply(pod) => {
                if let Some((uid, pod)) = entry(pod) {
                    changed.insert(uid.clone());
                    self.put(uid, pod);
                }
            }
            Event::Delete(pod) => {
                if let Some(uid) = pod.metadata.uid {
                    self.pods.remove(&uid);
                    self.tombstones.push_front(uid.clone());
                    self.tombstones.truncate(MAX_TOMBSTONES);
                    changed.insert(uid);
                }
            }
        }
        changed
    }

    /// Stores a pod from a direct read or write, which may be ahead of the watch.
    pub(crate) fn store(&mut self, pod: &Pod) {
        if let Some((uid, pod)) = entry(pod.clone()).filter(|(uid, _)| !self.was_deleted(uid)) {
            self.put(uid, pod);
        }
    }

    /// Whether the watch has recently reported a pod's deletion.
    pub(crate) fn was_deleted(&self, uid: &str) -> bool {
        !self.pods.contains_key(uid) && self.tombstones.iter().any(|it| it == uid)
    }

    /// Stores a pod unless the cached version is newer.
    fn put(&mut self, uid: String, pod: Arc<Pod>) {
        let version =
            |pod: &Pod| -> Option<u64> { pod.metadata.resource_version.as_deref()?.parse().ok() };
        let cached = self.pods.get(&uid).and_then(|cached| version(cached));
        if version(&pod).is_none_or(|new| cached.is_none_or(|cached| cached <= new)) {
            self.pods.insert(uid, pod);
        }
    }

    pub(crate) fn pods(&self) -> &Pods {
        &self.pods
    }

    /// Whether a list has completed, so that a pod missing from the cache does not exist.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }
}

fn entry(mut pod: Pod) -> Option<(String, Arc<Pod>)> {
    // Managed fields are most of the object and unused here.
    pod.metadata.managed_fields = None;
    Some((pod.metadata.uid.clone()?, Arc::new(pod)))
}

/// The cache behind a lock.
#[derive(Debug, Default)]
pub(crate) struct PodStore(Mutex<PodCache>);

impl PodStore {
    pub(crate) fn lock(&self) -> MutexGuard<'_, PodCache> {
        self.0.lock()
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.lock().pods.get(uid).cloned()
    }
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
    fn late_response_cannot_restore_deleted_pod() {
        let mut cache = PodCache::default();
        cache.apply(Event::Delete(pod("a")));
        cache.store(&pod("a"));
        assert!(cache.pods().is_empty());
    }

    #[test]
    fn partial_relist_drops_no_pod() {
        let mut cache = PodCache::default();
        cache.apply(Event::Init);
        cache.apply(Event::InitApply(pod("a")));
        assert!(!cache.is_complete() && cache.pods().is_empty());
        cache.apply(Event::InitDone);
        assert!(cache.is_complete() && cache.pods().contains_key("a"));
        cache.apply(Event::Init);
        cache.apply(Event::InitApply(pod("b")));
        assert!(cache.pods().contains_key("a"), "the list is not over");
        let changed = cache.apply(Event::InitDone);
        assert_eq!(cache.pods().keys().collect::<Vec<_>>(), ["b"]);
        assert_eq!(changed.len(), 2, "one came, one went");
        assert!(cache.apply(Event::Init).is_empty());
    }
}
