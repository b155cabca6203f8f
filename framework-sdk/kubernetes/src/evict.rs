//! Pods that make room: others get back what pods of ours hold.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::EvictParams;
use mete_sdk::Reclaim;

use crate::book::{name_of, place_of};
use crate::lives::only;
use crate::shared::Shared;

/// Between two tries to evict what a disruption budget keeps.
const AGAIN: Duration = Duration::from_secs(1);

/// Evicts the pods that a notice names, as disruption budgets permit. What is still there at the
/// deadline, the broker ends.
pub(crate) fn make_room(shared: &Arc<Shared>, notice: Reclaim) {
    // Each by itself, and cut off at the deadline: a call that is refused may take long, and one
    // that comes late would delete the pod that tells what has happened.
    for run in notice.runs {
        let shared = Arc::clone(shared);
        // The Eviction API writes its own message, so an event names the ticket and the rule.
        if let Some(pod) = shared.pod(run.task.as_str()) {
            let text = format!("preempted by {}", notice.because);
            shared.say(&pod, ("Preempted", &text), false);
        }
        tokio::spawn(tokio::time::timeout_at(notice.deadline, async move {
            loop {
                // The watch may not know it yet.
                if let Some(pod) = shared.pod(run.task.as_str())
                    && evict(&shared, &pod).await
                {
                    return;
                }
                tokio::time::sleep(AGAIN).await;
            }
        }));
    }
}

/// `false` = it is to be tried again: its budget permits no eviction for now, or nobody has
/// answered.
async fn evict(shared: &Shared, pod: &Pod) -> bool {
    let (namespace, name) = place_of(pod);
    let pods = shared.pods_in(namespace);
    let params = EvictParams {
        delete_options: Some(only(pod.metadata.uid.clone())),
        ..EvictParams::default()
    };
    match pods.evict(name, &params).await {
        Ok(_) => true,
        Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409) => true,
        Err(kube::Error::Api(answer)) if answer.code == 429 => false,
        Err(error) => {
            tracing::warn!(%error, pod = name_of(pod), "a pod is not evicted; trying again");
            false
        }
    }
}
