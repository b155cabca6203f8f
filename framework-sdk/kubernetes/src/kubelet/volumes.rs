//! Holds a pod's grant while the scheduler provisions its volumes. That happens between filter and
//! bind, can take minutes, and ties the pod to the node.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodCondition};
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;

use super::KubeletBackend;
use super::bind::reserve;
use super::filter::{check, granted_node};
use super::needs::Needs;
use crate::dra::has_claims;
use crate::pod::fields::{is_waiting, namespace_and_name, uid_of, volume_claim_names};

/// The scheduler's `bindTimeoutSeconds`, and time for its next attempt.
const TIMEOUT: Duration = Duration::from_secs(660);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// By UID, when a pod with volumes last passed the filter, and its condition at that time.
#[derive(Debug, Default)]
pub(super) struct VolumeWaits(Mutex<HashMap<String, (Instant, Option<PodCondition>)>>);

fn scheduled(pod: &Pod) -> Option<&PodCondition> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|it| it.type_ == "PodScheduled")
}

impl VolumeWaits {
    /// Records that a pod has passed the filter.
    pub(super) fn begin(&self, pod: &Pod) {
        if volume_claim_names(pod).next().is_some() {
            let wait = (Instant::now(), scheduled(pod).cloned());
            self.0.lock().insert(uid_of(pod).to_owned(), wait);
        }
    }

    /// Whether the scheduler still waits for the pod's volumes. It writes the condition when it gives up.
    pub(super) fn contains(&self, pod: &Pod) -> bool {
        self.0
            .lock()
            .get(uid_of(pod))
            .is_some_and(|(since, condition)| {
                since.elapsed() < TIMEOUT && condition.as_ref() == scheduled(pod)
            })
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

/// Commits the grant of a pod with volumes as soon as its node is known and has room.
pub(super) async fn reserve_for_volumes(backend: &KubeletBackend, pod: &Pod) {
    let (shared, uid) = (&backend.shared, uid_of(pod));
    if !is_waiting(pod) || !backend.volumes.contains(pod) || has_claims(shared, pod) {
        return;
    }
    shared.queue.add_after(uid, RETRY_INTERVAL);
    if granted_node(shared, uid).is_some() {
        return;
    }
    let node = match backend.pending.chosen_node(pod) {
        Some(node) => Some(node),
        None => selected_node_with_room(backend, pod).await,
    };
    let _guard = shared.grants.lock(uid).await;
    if let Some(node) = node.filter(|_| shared.pods.get(uid).is_some_and(|it| is_waiting(&it)))
        && let Err(why) = reserve(backend, pod, &node).await
    {
        tracing::debug!(%why, node, "cannot grant a pod ahead of its bind");
    }
}

/// The node that the scheduler has written into a volume claim. From here on, the pod preempts
/// only there.
async fn selected_node_with_room(backend: &KubeletBackend, pod: &Pod) -> Option<String> {
    let (shared, uid) = (&backend.shared, uid_of(pod));
    let namespace = namespace_and_name(pod).0;
    let claims = Api::<PersistentVolumeClaim>::namespaced(shared.client.clone(), namespace);
    for name in volume_claim_names(pod) {
        let claim = claims.get(&name).await.ok()?;
        let is_bound = claim
            .spec
            .as_ref()
            .is_some_and(|it| it.volume_name.is_some());
        if let Some(node) = claim.annotations().get(SELECTED_NODE).filter(|_| !is_bound) {
            backend.pending.narrow(uid, node);
            shared.requests.notify();
            let needs = Needs::of(shared, pod).ok()?;
            return check(backend, uid, &needs, &[node])
                .is_empty()
                .then(|| node.clone());
        }
    }
    None
}
