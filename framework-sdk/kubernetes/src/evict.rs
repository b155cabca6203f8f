//! Answers a preemption notice by evicting its pods through the Eviction API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, EvictParams, PostParams};
use mete_sdk::{Cause, Reclaim, RunId, TicketId};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::config::Mode;
use crate::pod::fields::{name_of, namespace_and_name};
use crate::shared::Shared;
use crate::util::{delete_params, ignore_stale};
use crate::workload::Preemption;

/// Retry interval while a disruption budget blocks an eviction.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a kubelet needs after a pod's grace period to report the pod's end.
const KUBELET_DELAY: Duration = Duration::from_secs(4);

/// The evictions in progress.
#[derive(Debug, Default)]
pub(crate) struct Evictions(BTreeMap<(TicketId, RunId), JoinHandle<()>>);

/// A sidecar's process outlives its session, and would not learn that a ticket was cancelled.
impl Drop for Evictions {
    fn drop(&mut self) {
        self.0.values().for_each(JoinHandle::abort);
    }
}

impl Evictions {
    /// Evicts the pods that a notice names, as disruption budgets permit, and spares those that its
    /// ticket no longer names. The masters stop whatever remains at the deadline.
    pub(crate) fn apply(&mut self, shared: &Arc<Shared>, notice: Reclaim) {
        self.0.retain(|(ticket, _), task| {
            if *ticket == notice.ticket {
                task.abort();
            }
            !task.is_finished()
        });
        // A drain also names released runs, whose pods may run on another node by now.
        let is_current = |run: &RunId| {
            !shared.runs.is_released(run)
                && shared
                    .newest_run(run.task.as_str())
                    .is_none_or(|it| it.attempt <= run.attempt)
        };
        let runs = Vec::from_iter(notice.runs.into_iter().filter(is_current));
        let pods = runs
            .iter()
            .filter_map(|run| shared.pods.get(run.task.as_str()));
        let mut preemptions =
            Preemption::of(shared, pods.filter(|_| shared.config.mode == Mode::Kubelet));
        for run in runs {
            let (shared, uid) = (Arc::clone(shared), run.task.to_string());
            let preemption = preemptions.remove(&uid);
            // The Eviction API writes its own message, so an event names the ticket and the rule.
            if let Some(pod) = shared.pods.get(&uid) {
                let text = format!("preempted by {}", notice.because);
                shared.publish_event(&pod, ("Preempted", &text), false);
                if notice.cause != Cause::Drain {
                    shared.reclaimed.note_victim(&pod);
                }
            }
            let task = mete_client::spawn(async move {
                // A late eviction would delete the pod whose status records the preemption.
                let _elapsed = timeout_at(
                    notice.deadline,
                    keep_evicting(&shared, &uid, preemption, notice.deadline),
                )
                .await;
            });
            self.0.insert((notice.ticket, run), task);
        }
    }
}

async fn keep_evicting(
    shared: &Arc<Shared>,
    uid: &str,
    preemption: Option<Arc<Preemption>>,
    deadline: Instant,
) {
    let deadline = shared.policy.shortens_grace_period().then_some(deadline);
    loop {
        // The pod may not be in the cache yet.
        if let Some(pod) = shared.pods.get(uid)
            && (!shared.policy.is_evictable(&pod)
                || preempt(shared, &pod, preemption.clone(), deadline).await)
        {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Evicts a pod at no cost to its workload. Returns `false` if that must be retried.
async fn preempt(
    shared: &Arc<Shared>,
    pod: &Arc<Pod>,
    preemption: Option<Arc<Preemption>>,
    deadline: Option<Instant>,
) -> bool {
    let Some(preemption) = preemption.filter(|it| it.affects(pod)) else {
        return evict(shared, pod, deadline, false).await;
    };
    if !evict(shared, pod, deadline, true).await {
        return false;
    }
    // From here on the pod must go, even if the ticket changes or a budget has just run out.
    let (shared, pod) = (Arc::clone(shared), Arc::clone(pod));
    let steps = mete_client::spawn(async move {
        preemption.before(&shared, &pod).await;
        let (namespace, name) = namespace_and_name(&pod);
        let options = delete_within(&pod, seconds_left(deadline));
        let is_deleted = evict(&shared, &pod, deadline, false).await
            || ignore_stale(shared.pods_in(namespace).delete(name, &options).await).is_ok();
        preemption.after(&shared, &pod).await;
        is_deleted
    });
    steps.await.unwrap_or(false)
}

/// The longest grace period with which a pod is gone by the deadline.
fn seconds_left(deadline: Option<Instant>) -> Option<u32> {
    let left = deadline?.saturating_duration_since(Instant::now() + KUBELET_DELAY);
    u32::try_from(left.as_secs()).ok()
}

/// Options that delete exactly this pod, and shorten its grace period if that is longer.
pub(crate) fn delete_within(pod: &Pod, max_seconds: Option<u32>) -> DeleteParams {
    let own = pod
        .spec
        .as_ref()
        .and_then(|it| it.termination_grace_period_seconds);
    let own = pod.metadata.deletion_grace_period_seconds.or(own);
    // Zero would remove the object while its containers still run.
    let max = max_seconds.map(|max| max.max(1));
    DeleteParams {
        grace_period_seconds: max.filter(|max| own.is_none_or(|own| own > i64::from(*max))),
        ..delete_params(pod.metadata.uid.clone())
    }
}

/// Evicts a pod so that it is gone by the deadline. Returns `false` if that must be retried.
async fn evict(shared: &Shared, pod: &Pod, deadline: Option<Instant>, dry_run: bool) -> bool {
    let (namespace, name) = namespace_and_name(pod);
    let pods = shared.pods_in(namespace);
    let params = EvictParams {
        delete_options: Some(DeleteParams {
            dry_run,
            ..delete_within(pod, seconds_left(deadline))
        }),
        post_options: PostParams {
            dry_run,
            ..PostParams::default()
        },
    };
    match pods.evict(name, &params).await {
        Ok(_) => true,
        Err(kube::Error::Api(response)) if matches!(response.code, 404 | 409) => true,
        Err(kube::Error::Api(response)) if response.code == 429 => false,
        Err(error) => {
            tracing::warn!(%error, pod = name_of(pod), "cannot evict a pod; retrying");
            false
        }
    }
}
