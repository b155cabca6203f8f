//! An informer-style cache of all pods, fed by a watch, with the set of pods that changed.
//!
//! A relist replaces the cache only once it is complete, so a pod is never missing by mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher::Event;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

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
    fn apply(&mut self, event: Event<Pod>) {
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

    /// Whether a pod that is not here is gone.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    /// UIDs of pods that came, changed or went since the last time.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }
}

fn entry(mut pod: Pod) -> Option<(String, Arc<Pod>)> {
    // Managed fields are most of the object and unused here.
    pod.metadata.managed_fields = None;
    Some((pod.metadata.uid.clone()?, Arc::new(pod)))
}

/// The cache behind a lock, with the signal that wakes the work queue.
#[derive(Debug, Default)]
pub(crate) struct PodStore {
    cache: Mutex<PodCache>,
    /// Pods that wait for a delayed requeue.
    delayed: Mutex<BTreeSet<String>>,
    changed: Notify,
}

impl PodStore {
    pub(crate) fn lock(&self) -> MutexGuard<'_, PodCache> {
        self.cache.lock()
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.lock().pods.get(uid).cloned()
    }

    pub(crate) fn apply(&self, event: Event<Pod>) {
        self.lock().apply(event);
        self.changed.notify_one();
    }

    /// Queues a pod for another reconcile.
    pub(crate) fn requeue(&self, uid: String) {
        self.lock().changed.insert(uid);
        self.changed.notify_one();
    }

    /// Queues a pod after a delay, unless such a delay is already running for it.
    pub(crate) fn requeue_in(self: &Arc<Self>, uid: &str, delay: Duration) {
        if !self.delayed.lock().insert(uid.to_owned()) {
            return;
        }
        let (pods, uid) = (Arc::clone(self), uid.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            pods.delayed.lock().remove(&uid);
            pods.requeue(uid);
        });
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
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
