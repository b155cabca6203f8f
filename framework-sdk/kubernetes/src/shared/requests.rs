//! Caches what each pending pod asks for, so that a pass over all pods recomputes only the changed
//! ones.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use mete_sdk::Claim;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::placement::{Rules, anti_affinity_terms};

/// What a pod asks for. Pods with the same `id` share a claim.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) id: String,
    /// Without its nodes.
    pub(crate) claim: Claim,
    pub(crate) rules: Rules,
}

#[derive(Debug, Default)]
struct Cache {
    /// By UID, with the pod as it was when its request was computed.
    requests: HashMap<String, (Arc<Pod>, Option<Arc<Request>>)>,
    /// The distinct anti-affinity terms of all pods, which the requests depend on.
    terms: Vec<PodAffinityTerm>,
}

#[derive(Debug, Default)]
pub(crate) struct Requests {
    cache: Mutex<Cache>,
    changed: Notify,
}

impl Requests {
    /// Groups the UIDs of the `waiting` ones among `pods` by claim. `compute` gets a pod and the
    /// anti-affinity terms of all pods.
    pub(crate) fn group<'a>(
        &self,
        pods: &[Arc<Pod>],
        waiting: Vec<(&'a str, &Arc<Pod>)>,
        compute: impl Fn(&Pod, &[PodAffinityTerm]) -> Option<Request>,
        is_cacheable: impl Fn(&Pod) -> bool,
    ) -> BTreeMap<String, (Arc<Request>, Vec<&'a str>)> {
        let terms = (!waiting.is_empty()).then(|| anti_affinity_terms(pods));
        let mut cache = self.cache.lock();
        let mut before = std::mem::take(&mut cache.requests);
        if let Some(terms) = terms.filter(|terms| *terms != cache.terms) {
            cache.terms = terms;
            before.clear();
        }
        let mut groups = BTreeMap::new();
        for (uid, pod) in waiting {
            let cached = before.remove(uid).filter(|(old, _)| Arc::ptr_eq(old, pod));
            let should_cache = cached.is_some() || is_cacheable(pod);
            let request = match cached {
                Some((_, request)) => request,
                None => compute(pod, &cache.terms).map(Arc::new),
            };
            if let Some(request) = &request {
                let group = groups.entry(request.id.clone());
                let (_, uids) = group.or_insert_with(|| (Arc::clone(request), Vec::new()));
                uids.push(uid);
            }
            if should_cache {
                let entry = (Arc::clone(pod), request);
                cache.requests.insert(uid.to_owned(), entry);
            }
        }
        groups
    }

    /// Calls `read` with the anti-affinity terms of the last pass.
    pub(crate) fn with_terms<T>(&self, read: impl FnOnce(&[PodAffinityTerm]) -> T) -> T {
        read(&self.cache.lock().terms)
    }

    /// Forces every pod's request to be recomputed.
    pub(crate) fn invalidate(&self) {
        self.cache.lock().requests.clear();
        self.notify();
    }

    /// Wakes the loop that declares the claims.
    pub(crate) fn notify(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
