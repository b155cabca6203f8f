//! Answers a preemption notice by evicting its pods through the Eviction API.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::EvictParams;
use mete_sdk::Reclaim;

use crate::pod::fields::{name_of, namespace_and_name};
use crate::shared::Shared;
use crate::util::delete_params;

/// Retry interval while a disruption budget blocks an eviction.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Evicts the pods that a notice names, as disruption budgets permit. The broker kills whatever
/// remains at the deadline.
pub(crate) fn evict_for(shared: &Arc<Shared>, notice: Reclaim) {
    // One task per pod, cancelled at the deadline: a late eviction would delete the pod whose
    // status records the preemption.
    for run in notice.runs {
        let shared = Arc::clone(shared);
        // The Eviction API writes its own message, so an event names the ticket and the rule.
        if let Some(pod) = shared.pods.get(run.task.as_str()) {
            let text = format!("preempted by {}", notice.because);
            shared.publish_event(&pod, ("Preempted", &text), false);
        }
        tokio::spawn(tokio::time::timeout_at(notice.deadline, async move {
            loop {
                // The watch may not know it yet.
                if let Some(pod) = shared.pods.get(run.task.as_str())
                    && evict(&shared, &pod).await
                {
                    return;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }));
    }
}

/// Returns `false` if the eviction must be retried.
async fn evict(shared: &Shared, pod: &Pod) -> bool {
    let (namespace, name) = namespace_and_name(pod);
    let pods = shared.pods_in(namespace);
    let params = EvictParams {
        delete_options: Some(delete_params(pod.metadata.uid.clone())),
        ..EvictParams::default()
    };
    match pods.evict(name, &params).await {
        Ok(_) => true,
        Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409) => true,
        Err(kube::Error::Api(answer)) if answer.code == 429 => false,
        Err(error) => {
            tracing::warn!(%error, pod = name_of(pod), "cannot evict a pod; retrying");
            false
        }
    }
}
