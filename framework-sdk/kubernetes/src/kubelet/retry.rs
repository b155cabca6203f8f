//! Makes the scheduler retry refused pods once they would pass the filter.
//!
//! The scheduler retries a pod that an extender refused when a node, a bound pod or the pod itself
//! changes, and otherwise after five minutes. It sees neither tasks nor quota, and an earmark lasts
//! 30 seconds, so the framework changes an annotation of the pod.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::KubeletBackend;
use super::filter::{are_unreachable, check};
use super::needs::Needs;
use super::pending::reached_extender;
use crate::patch::patch_pod;
use crate::pod::fields::{name_of, uid_of};
use crate::shared::Shared;

/// Pod annotation: when the framework last asked for a retry.
const RETRY: &str = "mete/retry";

const MAX_CONCURRENT: usize = 16;

/// How long a new process keeps claims whose pods the scheduler has not filtered again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the scheduler to retry a pod. Returns whether the request was written.
pub(crate) async fn request_retry(shared: &Shared, pod: &Pod) -> bool {
    let annotations = json!({ RETRY: Timestamp::now().to_string() });
    let written = patch_pod(shared, pod, annotations, json!({})).await;
    written
        .inspect_err(|why| {
            tracing::warn!(
                why,
                pod = name_of(pod),
                "cannot ask the scheduler to retry a pod"
            )
        })
        .is_ok()
}

/// Asks for a retry of one pod of each claim that fits now. Its bind makes the scheduler retry the
/// others. A pod that does not fit is retried too if it still blames an outage that has ended.
pub(super) fn retry_fitting(backend: &Arc<KubeletBackend>) {
    let shared = &backend.shared;
    let pending = &backend.pending;
    for (wait, pods) in pending.refused() {
        let mut pods = pods.iter().filter_map(|(_, uid)| shared.pods.get(uid));
        let Some((candidates, pod)) = pods.find_map(|pod| Some((pending.candidates(&pod)?, pod)))
        else {
            continue;
        };
        let names: Vec<&str> = candidates.iter().map(String::as_str).collect();
        let is_due = |needs| {
            let refused = check(backend, uid_of(&pod), &needs, &names);
            refused.len() < names.len() || wait.was_unreachable && !are_unreachable(&refused)
        };
        if !Needs::of(shared, &pod).is_ok_and(is_due) {
            continue;
        }
        pending.set_refused(uid_of(&pod), None);
        let backend = Arc::clone(backend);
        mete_client::spawn(async move {
            if !request_retry(&backend.shared, &pod).await {
                tokio::time::sleep(RETRY_INTERVAL).await;
                backend.pending.set_refused(uid_of(&pod), Some(wait));
            }
        });
    }
}

/// Learns the candidate nodes of the pods that an earlier process refused.
pub(super) async fn recover(backend: &KubeletBackend) {
    let shared = &backend.shared;
    shared.until_ready().await;
    let is_unknown = |pod: &Pod| {
        shared.is_ours(pod)
            && reached_extender(pod) == Some(true)
            && backend.pending.candidates(pod).is_none()
    };
    let mut uids: Vec<String> = shared.pods.lock().pods().keys().cloned().collect();
    let unknown = |uid: &String| shared.pods.get(uid).filter(|pod| is_unknown(pod));
    let retry = |uid| async move {
        while let Some(pod) = unknown(uid)
            && !request_retry(shared, &pod).await
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let started_at = Instant::now();
    let all = stream::iter(&uids).for_each_concurrent(MAX_CONCURRENT, retry);
    let _scheduler_retries_the_rest = tokio::time::timeout(RECOVERY_TIMEOUT, all).await;
    loop {
        uids.retain(|uid| unknown(uid).is_some());
        if uids.is_empty() || started_at.elapsed() > RECOVERY_TIMEOUT {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    backend.has_recovered.store(true, Ordering::Release);
    shared.requests.notify();
}
