//! The pod controller: keeps one run in the ledger for each live pod on a paired node.
//!
//! The ledger follows the pods, with one exception: a pod is deleted when the masters stop its run.
//! The controller sets no finalizer and writes no status that the kubelet owns, so no pod depends on
//! it. A terminating pod keeps its run until its containers have ended.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use mete_sdk::{Code, TaskPhase, TaskUpdate};
use parking_lot::Mutex;
use serde_json::json;

use super::KubeletBackend;
use super::adopt::adopt;
use super::placeholders::Tier;
use super::pods::static_uid;
use super::resize::ResizeFollower;
use super::volumes::reserve_for_volumes;
use crate::bind::{annotate_grant, release};
use crate::capacity::node_of_run;
use crate::evict::delete_within;
use crate::orphans::{self, is_reservation};
use crate::patch::patch_status;
use crate::pod::fields::{is_finished, namespace_and_name, node_of, uid_of};
use crate::shared::Shared;
use crate::util::{format_time, ignore_stale};
use crate::workload;

/// An agent can see a pod end this long before the API server does.
const STATUS_LAG: Duration = Duration::from_secs(2);

/// A stopped pod's grace in seconds, so that it ends within ten like any preempted task.
const STOP_GRACE: u32 = 8;

struct Controller {
    backend: Arc<KubeletBackend>,
    resizes: ResizeFollower,
    /// The pods whose agent could not set their cores or devices aside, by UID.
    unprepared: Mutex<HashSet<String>>,
}

pub(super) async fn run(backend: &Arc<KubeletBackend>) {
    let shared = &backend.shared;
    let controller = Arc::new(Controller {
        backend: Arc::clone(backend),
        resizes: ResizeFollower::default(),
        unprepared: Mutex::default(),
    });
    let queue = shared.queue.run(shared.until_ready(), |uid| {
        let controller = Arc::clone(&controller);
        async move { Box::pin(controller.reconcile(&uid)).await }
    });
    let orphans = orphans::run(shared, |uid| {
        let pod = shared.pods.get(uid);
        backend.gangs.is_starting(uid) || pod.is_some_and(|it| backend.volumes.contains(&it))
    });
    tokio::join!(queue, orphans);
}

impl Controller {
    async fn reconcile(&self, uid: &str) -> Result<(), String> {
        let shared = &self.backend.shared;
        let update = shared.runs.reported(uid);
        if is_reservation(uid) {
            update.inspect(|update| shared.runs.acknowledge(update));
            return Ok(());
        }
        let Some(pod) = shared.pods.get(uid) else {
            if orphans::without_pod(shared, uid).await? {
                shared.runs.forget(uid);
                self.backend.pending.forget(uid);
                self.resizes.forget(uid);
                self.unprepared.lock().remove(uid);
            }
            return Ok(());
        };
        if Tier::of(&pod).is_some() {
            // The ledger has the tasks that it stands for.
            return Ok(());
        }
        let Some(node) = node_of(&pod) else {
            if let Some(update) = &update {
                orphans::unbound(shared, &pod, update).await?;
            }
            if shared.is_ours(&pod) {
                // The scheduler makes no filter call if its own filters leave no node.
                workload::annotate(shared, &pod)
                    .await
                    .map_err(|why| why.message)?;
            }
            reserve_for_volumes(&self.backend, &pod).await;
            return Ok(());
        };
        match update {
            Some(end) if end.is_terminal() && !is_finished(&pod) => {
                return self.handle_run_end(&pod, &end).await;
            }
            Some(update) => shared.runs.acknowledge(&update),
            None => {}
        }
        self.sync(&pod, node).await
    }

    /// Handles the end of a run whose pod seems to be alive.
    async fn handle_run_end(&self, pod: &Pod, end: &TaskUpdate) -> Result<(), String> {
        let (shared, uid) = (&self.backend.shared, uid_of(pod));
        if matches!(
            end.reason,
            Some(Code::Evicted | Code::KilledByOperator | Code::GangBelowMinimum)
        ) {
            stop(shared, pod).await?;
        } else if matches!(end.phase, TaskPhase::Failed | TaskPhase::Refused) && end.exit.is_none()
        {
            self.unprepared.lock().insert(uid.to_owned());
            shared.publish_event(pod, ("GrantFailed", &end.message), true);
        }
        let wait = match end.phase == TaskPhase::Lost {
            true => Duration::ZERO,
            false => STATUS_LAG.saturating_sub(shared.runs.reported_for(uid)),
        };
        if wait.is_zero() {
            shared.runs.acknowledge(end);
        }
        shared.queue.add_after(uid, wait);
        Ok(())
    }

    /// Makes the ledger match a bound pod.
    async fn sync(&self, pod: &Pod, node: &str) -> Result<(), String> {
        let (shared, uid) = (&self.backend.shared, uid_of(pod));
        let (mut run, live) = shared.runs.run_of(uid).map_err(|error| error.to_string())?;
        if let Some(info) = &live {
            if shared.runs.is_released(&run) {
                // It is about to end.
            } else if is_finished(pod) {
                release(shared, &run, "its pod has finished").await;
            } else if node_of_run(info).as_deref() != Some(node) {
                release(shared, &run, "its pod was bound to another node").await;
            } else if info.phase == TaskPhase::Finishing {
                return stop(shared, pod).await;
            } else {
                if shared.grants.in_flight(&run).is_some() {
                    // The masters may still refuse it.
                    shared.queue.add_after(uid, STATUS_LAG);
                }
                self.resizes.follow(shared, pod, info).await;
                return annotate_grant(
                    shared,
                    pod,
                    shared.session.run(&run).as_ref().unwrap_or(info),
                )
                .await;
            }
            run.attempt = run.attempt.saturating_add(1);
        }
        let is_terminating = pod.metadata.deletion_timestamp.is_some() && run.attempt > 1;
        if is_finished(pod) || is_terminating {
            return Ok(());
        }
        if shared.is_ending(uid) {
            shared.queue.add_after(uid, STATUS_LAG / 4);
            return Ok(());
        }
        let with_exclusive = !self.unprepared.lock().contains(uid);
        adopt(&self.backend, pod, (&run, node), with_exclusive)
            .await
            .map_err(|why| why.message)
    }
}

/// Deletes a pod whose run the masters have stopped.
async fn stop(shared: &Shared, pod: &Pod) -> Result<(), String> {
    // Only its kubelet can stop a static pod.
    if static_uid(pod).is_some() {
        return Ok(());
    }
    if shared.reclaimed.is_victim(pod) {
        workload::spare_retry(shared, pod).await;
    }
    let message = "mete stopped the pod's task; mete why pod has the cause";
    disrupt(shared, pod, "TerminationByMete", message, Some(STOP_GRACE)).await
}

/// Marks a pod as disrupted and deletes it, whatever its disruption budget.
pub(crate) async fn disrupt(
    shared: &Shared,
    pod: &Pod,
    reason: &str,
    message: &str,
    max_grace_seconds: Option<u32>,
) -> Result<(), String> {
    let params = delete_within(pod, max_grace_seconds);
    if pod.metadata.deletion_timestamp.is_none() {
        let conditions = pod.status.as_ref().and_then(|it| it.conditions.as_deref());
        if !conditions
            .unwrap_or_default()
            .iter()
            .any(|it| it.type_ == "DisruptionTarget" && it.status == "True")
        {
            let condition = json!({ "type": "DisruptionTarget", "status": "True", "reason": reason,
                "message": message, "lastTransitionTime": format_time(Timestamp::now()) });
            patch_status(shared, pod, json!({ "conditions": [condition] })).await?;
        }
    } else if params.grace_period_seconds.is_none() {
        return Ok(());
    }
    let (namespace, name) = namespace_and_name(pod);
    let deleted = shared.pods_in(namespace).delete(name, &params).await;
    ignore_stale(deleted).map_err(|error| error.to_string())
}
