//! Handles runs whose pod is gone, unbound or on another node.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::{RunId, RunInfo, TaskUpdate};

use crate::bind::release;
use crate::capacity::node_of_run;
use crate::pod::fields::{namespace_and_name, node_of, uid_of};
use crate::pod::{NAMESPACE, POD};
use crate::shared::Shared;

const SCAN_INTERVAL: Duration = Duration::from_secs(15);

/// The name prefix of the tasks that hold a kubelet's reserved resources.
pub(crate) const RESERVATION: &str = "kubelet-reserved";

/// Whether a task holds a kubelet's reservation. It has no pod, but is not an orphan.
pub(crate) fn is_reservation(task: &str) -> bool {
    task.starts_with(RESERVATION)
}

/// Kills the run of a pod that is not in the cache. Returns `true` once no run is left.
pub(crate) async fn without_pod(shared: &Shared, uid: &str) -> Result<bool, String> {
    if let Some(update) = shared.runs.reported(uid) {
        if let Some(info) = shared.session.unacknowledged_run(&update.run())
            && pod_exists(shared, &info).await?
        {
            return Err("the pod is not in the cache yet".to_owned());
        }
        shared.runs.acknowledge(&update);
    }
    let Ok((run, Some(info))) = shared.runs.run_of(uid) else {
        return Ok(true);
    };
    if !shared.runs.is_released(&run) && !pod_exists(shared, &info).await? {
        release(shared, &run, "its pod is gone").await;
    }
    Ok(false)
}

/// Scans for orphaned runs forever. `is_starting` exempts a pod, by UID, that holds its grant
/// ahead of its bind.
pub(crate) async fn run(shared: &Shared, is_starting: impl Fn(&str) -> bool) {
    shared.until_ready().await;
    let mut orphan_scans = BTreeMap::new();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        // This may wait for a master.
        end_orphans(shared, &mut orphan_scans, &is_starting).await;
    }
}

/// Handles a status for a pod that the cache shows as unbound. The pod stays pending and gets a new
/// run with its next bind.
pub(crate) async fn unbound(shared: &Shared, pod: &Pod, update: &TaskUpdate) -> Result<(), String> {
    // Wait for a bind in progress.
    let uid = uid_of(pod);
    let _guard = shared.grants.lock(uid).await;
    let is_on_own_node = |pod: &Pod| shared.own_node_of(pod).is_some();
    if shared.pods.get(uid).is_some_and(|pod| is_on_own_node(&pod)) {
        shared.queue.add(uid.to_owned());
        return Ok(());
    }
    if update.is_terminal() {
        let found = fetch(shared, namespace_and_name(pod)).await?;
        let found = found.filter(|found| found.metadata.uid == pod.metadata.uid);
        if let Some(found) = found.filter(is_on_own_node) {
            shared.pods.lock().store(&found);
            return Err("the pod was bound in the meantime".to_owned());
        }
    }
    shared.runs.acknowledge(update);
    Ok(())
}

/// Reads a pod from the API server, bypassing the cache.
pub(crate) async fn fetch(
    shared: &Shared,
    (namespace, name): (&str, &str),
) -> Result<Option<Pod>, String> {
    let found = shared.pods_in(namespace).get_opt(name).await;
    found.map_err(|error| error.to_string())
}

/// Asks the API server whether a run's pod exists. A stale cache must never kill a run.
async fn pod_exists(shared: &Shared, info: &RunInfo) -> Result<bool, String> {
    if shared.pods.lock().was_deleted(info.run.task.as_str()) {
        return Ok(false);
    }
    let Some((namespace, name)) = info.labels.get(NAMESPACE).zip(info.labels.get(POD)) else {
        return Ok(false);
    };
    let found = fetch(shared, (namespace, name)).await?;
    let pod = found.filter(|pod| pod.metadata.uid.as_deref() == Some(info.run.task.as_str()));
    if let Some(pod) = &pod {
        shared.pods.lock().store(pod);
    }
    Ok(pod.is_some())
}

/// Whether the pod is bound to its run's node. It may have gone to a node that is not ours.
fn matches_pod(info: &RunInfo, is_newest: bool, pod: Option<&Pod>) -> bool {
    let node = node_of_run(info);
    is_newest && node.is_some() && pod.and_then(node_of) == node.as_deref()
}

/// Kills runs that had no pod in three scans: the Binding failed, the pod was deleted while the
/// framework was down, or a newer attempt exists.
async fn end_orphans(
    shared: &Shared,
    orphan_scans: &mut BTreeMap<RunId, u32>,
    is_starting: impl Fn(&str) -> bool,
) {
    let mut current = BTreeMap::new();
    for info in shared.session.snapshot().runs {
        let uid = info.run.task.as_str();
        if info.phase.is_terminal() || shared.runs.is_released(&info.run) || is_reservation(uid) {
            continue;
        }
        let has_pod = || {
            let newest = shared.newest_run(uid);
            let pod = shared.pods.get(uid);
            let is_newest = newest.is_none_or(|newest| newest == info.run);
            matches_pod(&info, is_newest, pod.as_deref())
        };
        if has_pod() || is_starting(uid) {
            continue;
        }
        let scans = orphan_scans
            .get(&info.run)
            .copied()
            .unwrap_or(0)
            .saturating_add(1);
        current.insert(info.run.clone(), scans);
        if scans <= 2 {
            continue;
        }
        // Exclude a concurrent bind, and do not trust the cache.
        let _guard = shared.grants.lock(uid).await;
        match pod_exists(shared, &info).await {
            Ok(true) if has_pod() => {}
            Ok(_) => release(shared, &info.run, "no pod is bound to it").await,
            Err(why) => tracing::debug!(why, run = %info.run, "cannot look up the run's pod"),
        }
    }
    *orphan_scans = current;
}
