//! The pod controller: reconciles each pod with its run.
//!
//! A run's status becomes the pod's. A deleted pod's run is killed before the object is removed. A
//! pod that others bound to one of our nodes is admitted or failed, and a run without a pod is
//! killed. A pod is reconciled whenever it or its run changes, and again after an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};
use mete_sdk::{RunId, RunInfo, TaskUpdate};
use serde_json::json;

use crate::bind::{ATTEMPT, NAMESPACE, POD, commit, release, show_grant};
use crate::pod::{collide, host_ports};
use crate::pod_cache::{is_over, name_of, namespace_and_name, node_of};
use crate::resize::resize;
use crate::shared::Shared;
use crate::status_writer::{sync_status, write};
use crate::supply::{due, supply};
use crate::{reboot, work_queue};

/// Interval between scans for orphaned runs and for supplies that need a refresh.
const SCAN_INTERVAL: Duration = Duration::from_secs(15);

/// A pod that was bound by others fails after this long without room.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval while a run's end or its acknowledgement is in flight.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the controller.
pub(crate) async fn run(shared: &Arc<Shared>) {
    // Until runs, pods and nodes are all known, a pod's run or node would seem to be missing.
    shared.until_begun().await;
    tokio::join!(
        work_queue::run(shared),
        orphans(shared),
        old_supplies(shared)
    );
}

async fn orphans(shared: &Arc<Shared>) {
    let mut alone = BTreeMap::new();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        // This may wait for a master.
        end_orphans(shared, &mut alone).await;
    }
}

async fn old_supplies(shared: &Arc<Shared>) {
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let due = due(shared);
        let mut book = shared.book();
        due.into_iter().for_each(|uid| book.again(uid));
        drop(book);
        shared.pods_changed.notify_one();
    }
}

/// Reconciles one pod with its run.
///
/// # Errors
/// The caller retries with backoff.
pub(crate) async fn reconcile(shared: &Arc<Shared>, uid: &str) -> Result<(), String> {
    let Some(pod) = shared.pod(uid) else {
        return without_pod(shared, uid).await;
    };
    let update = shared.reported(uid);
    let Some(node) = shared.own_node_of(&pod) else {
        return match update {
            Some(update) => unbound(shared, &pod, &update).await,
            None => Ok(()),
        };
    };
    if let Some(update) = update
        .as_ref()
        .filter(|update| reboot::outlives(&pod, update))
    {
        reboot::mark(shared, &pod, update).await?;
        shared.told(update);
        shared.again_in(uid, Duration::ZERO);
        return Ok(());
    }
    let (run, standing) = shared.run_of(uid).map_err(|error| error.to_string())?;
    let is_last = |ended: &u32| standing.is_none() && run.attempt <= ended.saturating_add(1);
    if let Some(ended) = reboot::ended_attempt(&pod).filter(is_last)
        && is_to_admit(shared, &pod)
    {
        return readmit(shared, &pod, node, &RunId::new(run.task, ended)).await;
    }
    let sizing = match &standing {
        Some(info) => resize(shared, &pod, info).await,
        None => None,
    };
    sync_status(shared, &pod, update.as_ref(), sizing).await?;
    keep_up(shared, &pod, node, update.as_ref()).await
}

/// Handles deletion, supplies and admission for a pod on one of our nodes.
async fn keep_up(
    shared: &Arc<Shared>,
    pod: &Pod,
    node: &str,
    update: Option<&TaskUpdate>,
) -> Result<(), String> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let (run, standing) = shared.run_of(uid).map_err(|error| error.to_string())?;
    // The run may have ended since `update` was read.
    let is_unrecorded = || {
        let has_end = update.is_some_and(TaskUpdate::is_terminal) || is_over(pod);
        let is_unrecorded = !has_end && shared.is_ending(uid);
        if is_unrecorded {
            shared.again_in(uid, RECHECK_INTERVAL);
        }
        is_unrecorded
    };
    if pod.metadata.deletion_timestamp.is_some() {
        return match standing {
            Some(info) => {
                end(shared, pod, &info).await?;
                // Its tokens must last through a long grace period.
                let group = shared.group(&info.run);
                match group.is_some_and(|group| !group.awaits_supplies && !group.over) {
                    true => supply(shared, pod, &info).await,
                    false => Ok(()),
                }
            }
            // How it ended is about to be heard, and is written before the pod goes.
            None if is_unrecorded() => Ok(()),
            None => remove(shared, pod).await,
        };
    }
    if let Some(info) = standing {
        show_grant(shared, pod, &info).await?;
        // A simulated agent takes no supplies.
        let is_served = !shared.agent_of(&info).is_empty();
        return if is_served {
            supply(shared, pod, &info).await
        } else {
            Ok(())
        };
    }
    let is_done = update.is_some() || is_over(pod) || is_unrecorded();
    if is_done {
        return Ok(());
    }
    if run.attempt == 1 && is_to_admit(shared, pod) {
        return admit(shared, pod, node).await;
    }
    // The watch may be behind what was written of its end a moment ago.
    let (namespace, name) = namespace_and_name(pod);
    let found = shared.pods_in(namespace).get_opt(name).await;
    let found = found.map_err(|error| error.to_string())?;
    if found.is_none_or(|found| is_over(&found)) {
        return Ok(());
    }
    // The outcome is unknown, and a pod must not run twice.
    let message = "the broker has no record of this pod's run";
    let status = json!({ "phase": "Failed", "reason": "Lost", "message": message });
    write(shared, pod, status).await
}

/// Whether a pod on one of our nodes needs a grant: others bound it, or its node rebooted.
pub(crate) fn is_to_admit(shared: &Shared, pod: &Pod) -> bool {
    let is_here = node_of(pod).is_some_and(|node| shared.is_ours(node));
    let is_leaving = pod.metadata.deletion_timestamp.is_some() || is_over(pod);
    is_here && !is_leaving && (!has_run(pod) || reboot::ended_attempt(pod).is_some())
}

/// Whether the pod's object shows that it has had a run.
fn has_run(pod: &Pod) -> bool {
    let notes = pod.metadata.annotations.as_ref();
    let status = pod.status.as_ref();
    notes.is_some_and(|notes| notes.contains_key(ATTEMPT))
        || status.is_some_and(|status| status.start_time.is_some())
}

/// Handles a status for a pod that the cache shows as unbound. The pod stays pending and gets a new
/// run with its next bind.
async fn unbound(shared: &Shared, pod: &Pod, update: &TaskUpdate) -> Result<(), String> {
    // Wait for a bind in progress.
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let _one_at_a_time = shared.door(uid).await;
    let is_here = |pod: &Pod| shared.own_node_of(pod).is_some();
    if shared.pod(uid).is_some_and(|pod| is_here(&pod)) {
        shared.book().again(uid.to_owned());
        return Ok(());
    }
    if update.is_terminal() {
        let (namespace, name) = namespace_and_name(pod);
        let found = shared.pods_in(namespace).get_opt(name).await;
        let found = found.map_err(|error| error.to_string())?;
        let found = found.filter(|found| found.metadata.uid == pod.metadata.uid);
        if let Some(found) = found.filter(is_here) {
            shared.book().note(&found);
            return Err("the pod was bound in the meantime".to_owned());
        }
    }
    shared.told(update);
    Ok(())
}

/// Kills the run of a deleted pod.
async fn without_pod(shared: &Shared, uid: &str) -> Result<(), String> {
    if let Some(update) = shared.reported(uid) {
        if let Some(info) = shared.session.unacknowledged_run(&update.run())
            && is_there(shared, &info).await?
        {
            return Err("the pod is not in the cache yet".to_owned());
        }
        shared.told(&update);
    }
    let Ok((run, Some(info))) = shared.run_of(uid) else {
        shared.forget(uid);
        return Ok(());
    };
    if !is_there(shared, &info).await? {
        release(shared, &run, "its pod is gone").await;
    }
    Ok(())
}

/// Asks the API server whether a run's pod exists. A stale cache must never kill a run.
async fn is_there(shared: &Shared, info: &RunInfo) -> Result<bool, String> {
    let Some((namespace, name)) = info.labels.get(NAMESPACE).zip(info.labels.get(POD)) else {
        return Ok(false);
    };
    let found = shared.pods_in(namespace).get_opt(name).await;
    let found = found.map_err(|error| error.to_string())?;
    let pod = found.filter(|pod| pod.metadata.uid.as_deref() == Some(info.run.task.as_str()));
    if let Some(pod) = &pod {
        shared.book().note(pod);
    }
    Ok(pod.is_some())
}

/// Kills the run of a terminating pod with the pod's grace period.
async fn end(shared: &Shared, pod: &Pod, info: &RunInfo) -> Result<(), String> {
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
    // The time runs since it was asked first; a later deletion may shorten it.
    if !shared.ends_sooner(&info.run, grace) {
        return Ok(());
    }
    let grace = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
    shared.publish_event(pod, ("Killing", "Stopping the pod's containers"), false);
    let run = std::slice::from_ref(&info.run);
    let killed = shared
        .session
        .kill(run, Some(grace), "its pod is deleted")
        .await;
    killed.map(drop).map_err(|error| {
        shared.ends_not(&info.run);
        error.to_string()
    })
}

/// Delete options with a UID precondition.
pub(crate) fn delete_params(uid: Option<String>) -> DeleteParams {
    DeleteParams {
        preconditions: Some(Preconditions {
            uid,
            resource_version: None,
        }),
        ..DeleteParams::default()
    }
}

/// Deletes a terminating pod whose run has ended.
async fn remove(shared: &Shared, pod: &Pod) -> Result<(), String> {
    let (namespace, name) = namespace_and_name(pod);
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        ..delete_params(pod.metadata.uid.clone())
    };
    match shared.pods_in(namespace).delete(name, &params).await {
        Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409) => Ok(()),
        deleted => deleted.map(drop).map_err(|error| error.to_string()),
    }
}

/// Grants a pod a new run after a reboot. It waits indefinitely, since devices return only with
/// their plugins, which may be pods themselves.
async fn readmit(shared: &Arc<Shared>, pod: &Pod, node: &str, ended: &RunId) -> Result<(), String> {
    let _one_at_a_time = shared.door(ended.task.as_str()).await;
    shared.attempted(ended);
    let Err(why) = commit(shared, &reboot::as_it_ran(pod), node).await else {
        return Ok(());
    };
    if is_for_good(&why) {
        let status = json!({ "phase": "Failed", "reason": "NODE_REBOOTED", "message": why });
        return write(shared, pod, status).await;
    }
    shared.publish_event(pod, ("AwaitingResources", &why), true);
    Err(why)
}

/// Whether a refusal is permanent.
fn is_for_good(why: &str) -> bool {
    matches!(why.split(':').next(), Some("UNSUPPORTED" | "INVALID"))
}

/// A host port of the pod that a running or older pod on its node also uses.
fn taken_port(shared: &Shared, pod: &Pod) -> Option<u16> {
    let own = pod
        .spec
        .as_ref()
        .map(host_ports)
        .filter(|own| !own.is_empty())?;
    let turn = |pod: &Pod| {
        (
            !has_run(pod),
            pod.metadata.creation_timestamp.clone(),
            pod.metadata.uid.clone(),
        )
    };
    let book = shared.book();
    let beside = book
        .pods()
        .values()
        .filter(|it| node_of(it) == node_of(pod) && !is_over(it));
    let before = beside.filter(|it| it.metadata.uid != pod.metadata.uid && turn(it) < turn(pod));
    let mut taken = before.flat_map(|it| &it.spec).flat_map(host_ports);
    taken
        .find(|it| own.iter().any(|own| collide(own, it)))
        .map(|it| it.host_port)
}

/// Commits a grant for a pod that others bound, or fails the pod as the kubelet would.
async fn admit(shared: &Arc<Shared>, pod: &Pod, node: &str) -> Result<(), String> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let _one_at_a_time = shared.door(uid).await;
    let granted = match taken_port(shared, pod) {
        Some(port) => Err(format!("CONFLICT: another pod uses port {port} on {node}")),
        None => commit(shared, pod, node).await.map(drop),
    };
    let Err(why) = granted else {
        shared.not_refused(uid);
        return Ok(());
    };
    let code = why.split(':').next().unwrap_or_default();
    let is_final = is_for_good(&why);
    // Of many pods that are put on nodes at once, the claim may not have counted all yet.
    let is_temporary = matches!(
        code,
        "BUSY" | "NO_LEADER" | "AGENT_UNAVAILABLE" | "UNKNOWN" | "NOT_OFFERED"
    );
    // The view may not yet show resources that were just freed or are offered to others.
    let is_early = || !shared.is_fresh() || shared.refused_for(uid) < ADMISSION_TIMEOUT;
    if is_temporary || (!is_final && is_early()) {
        shared.look.notify_one();
        return Err(why);
    }
    tracing::warn!(
        pod = name_of(pod),
        why,
        "cannot admit a pod that was bound without the extender"
    );
    let reason = match code {
        "CPU_SHORT" | "CORES_SHORT" => "OutOfcpu",
        "MEMORY_SHORT" => "OutOfmemory",
        "DISK_SHORT" => "OutOfephemeral-storage",
        "CONFLICT" => "NodePorts",
        _ => "UnexpectedAdmissionError",
    };
    let status = json!({ "phase": "Failed", "reason": reason, "message": why });
    write(shared, pod, status).await
}

/// Says whether a pod is bound to where its run is. It may have gone to a node that is not ours.
fn is_a_pods(info: &RunInfo, is_newest: bool, pod: Option<&Pod>) -> bool {
    let node = Shared::node_of(info);
    is_newest && node.is_some() && pod.and_then(node_of) == node.as_deref()
}

/// Kills runs that had no pod in three scans: the Binding failed, the pod was deleted while the
/// framework was down, or a newer attempt exists.
async fn end_orphans(shared: &Shared, alone: &mut BTreeMap<RunId, u32>) {
    if !shared.book().is_complete() {
        return;
    }
    let mut now = BTreeMap::new();
    for info in shared.session.snapshot().runs {
        let uid = info.run.task.as_str();
        if info.phase.is_terminal() || shared.is_left(&info.run) {
            continue;
        }
        let has_pod = || {
            let newest = shared.newest_run(uid);
            let pod = shared.pod(uid);
            let is_newest = newest.is_none_or(|newest| newest == info.run);
            is_a_pods(&info, is_newest, pod.as_deref())
        };
        if has_pod() {
            continue;
        }
        let looks = alone.get(&info.run).copied().unwrap_or(0).saturating_add(1);
        now.insert(info.run.clone(), looks);
        if looks <= 2 {
            continue;
        }
        // Exclude a concurrent bind, and do not trust the cache.
        let _one_at_a_time = shared.door(uid).await;
        match is_there(shared, &info).await {
            Ok(true) if has_pod() => {}
            Ok(_) => release(shared, &info.run, "no pod is bound to it").await,
            Err(why) => tracing::debug!(why, run = %info.run, "cannot look up the run's pod"),
        }
    }
    *alone = now;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(value: serde_json::Value) -> Pod {
        serde_json::from_value(value).expect("a pod")
    }

    #[test]
    fn a_pod_that_a_node_has_had_is_not_taken_for_a_new_one() {
        let spec = json!({ "containers": [] });
        let new = json!({ "metadata": { "name": "a" }, "spec": spec });
        assert!(!has_run(&pod(new)));
        let bound = json!({ "metadata": { "annotations": { ATTEMPT: "1" } }, "spec": spec });
        assert!(has_run(&pod(bound)));
        let began = json!({ "startTime": "2026-01-01T00:00:00Z" });
        assert!(has_run(&pod(
            json!({ "metadata": {}, "spec": spec, "status": began })
        )));
    }
}
