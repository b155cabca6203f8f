//! The pod controller of virtual nodes: reconciles each pod with its run.
//!
//! A run's status becomes the pod's. A deleted pod's run is killed before the object is removed. A
//! pod that others bound to one of our nodes is admitted or failed, and a run without a pod is
//! killed. A pod is reconciled whenever it or its run changes, and again after an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::DeleteParams;
use mete_sdk::{Code, RunId, RunInfo, TaskUpdate};
use parking_lot::Mutex;
use serde_json::json;

use super::resize::Resizer;
use super::secrets::SecretSync;
use super::status_writer::StatusWriter;
use super::{VirtualBackend, reboot};
use crate::backend::Backend as _;
use crate::bind::{annotate_grant, commit};
use crate::error::Refusal;
use crate::orphans::{self, fetch, unbound};
use crate::patch::patch_status;
use crate::pod::fields::{
    ended_attempt, has_run, is_finished, name_of, namespace_and_name, node_of, uid_of,
};
use crate::pod::{collide, host_ports};
use crate::shared::Shared;
use crate::util::{delete_params, ignore_stale};

/// Interval between scans for secrets and files that are due for a refresh.
const SCAN_INTERVAL: Duration = Duration::from_secs(15);

/// A pod that others bound fails after this long without free resources.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Poll interval while a run's end or its acknowledgement is in flight.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pod controller's parts.
struct Reconciler {
    backend: Arc<VirtualBackend>,
    status: StatusWriter,
    secrets: SecretSync,
    resizer: Resizer,
    /// The grace in seconds with which each run was killed.
    kills: Mutex<BTreeMap<RunId, i64>>,
    /// Since when the admission of a pod has been failing, by UID.
    refused: Mutex<BTreeMap<String, Instant>>,
}

/// Runs the controller.
pub(super) async fn run(backend: &Arc<VirtualBackend>) {
    let shared = &backend.shared;
    let reconciler = Arc::new(Reconciler {
        backend: Arc::clone(backend),
        status: StatusWriter::default(),
        secrets: SecretSync::new(shared.client.clone()),
        resizer: Resizer::default(),
        kills: Mutex::default(),
        refused: Mutex::default(),
    });
    // Until runs, pods and nodes are all known, a pod's run or node would seem to be missing.
    let queue = shared.queue.run(shared.until_ready(), |uid| {
        let reconciler = Arc::clone(&reconciler);
        async move { reconciler.reconcile(&uid).await }
    });
    tokio::join!(
        queue,
        orphans::run(shared, |_| false),
        reconciler.refresh_secrets()
    );
}

impl Reconciler {
    async fn refresh_secrets(&self) {
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            for uid in self.secrets.due() {
                self.backend.shared.queue.add(uid);
            }
        }
    }

    /// Reconciles one pod with its run.
    ///
    /// # Errors
    /// The caller retries with backoff.
    async fn reconcile(&self, uid: &str) -> Result<(), String> {
        let shared = &self.backend.shared;
        let Some(pod) = shared.pods.get(uid) else {
            if orphans::without_pod(shared, uid).await? {
                self.forget(uid);
            }
            return Ok(());
        };
        let update = shared.runs.reported(uid);
        let Some(node) = shared.own_node_of(&pod) else {
            return match update {
                Some(update) => unbound(shared, &pod, &update).await,
                None => Ok(()),
            };
        };
        if let Some(update) = update
            .as_ref()
            .filter(|update| reboot::should_restart(&pod, update))
        {
            reboot::mark(shared, &pod, update).await?;
            shared.runs.acknowledge(update);
            shared.queue.add(uid.to_owned());
            return Ok(());
        }
        let (run, live) = shared.runs.run_of(uid).map_err(|error| error.to_string())?;
        let is_last = |ended: &u32| live.is_none() && run.attempt <= ended.saturating_add(1);
        if let Some(ended) = ended_attempt(&pod).filter(is_last)
            && self.backend.needs_admission(&pod)
        {
            return readmit(&self.backend, &pod, node, &RunId::new(run.task, ended)).await;
        }
        let resize_state = match &live {
            Some(info) => self.resizer.resize(&self.backend, &pod, info).await,
            None => None,
        };
        let (update, missing) = (update.as_ref(), self.secrets.missing(uid));
        let synced = self
            .status
            .sync(&self.backend, &pod, update, resize_state, missing);
        synced.await?;
        self.sync_lifecycle(&pod, node, update).await
    }

    /// Handles deletion, secret delivery and admission for a pod on one of our nodes.
    async fn sync_lifecycle(
        &self,
        pod: &Pod,
        node: &str,
        update: Option<&TaskUpdate>,
    ) -> Result<(), String> {
        let shared = &self.backend.shared;
        let uid = uid_of(pod);
        let (run, live) = shared.runs.run_of(uid).map_err(|error| error.to_string())?;
        // The run may have ended since `update` was read.
        let is_unrecorded = || {
            let has_end = update.is_some_and(TaskUpdate::is_terminal) || is_finished(pod);
            let is_unrecorded = !has_end && shared.is_ending(uid);
            if is_unrecorded {
                shared.queue.add_after(uid, RECHECK_INTERVAL);
            }
            is_unrecorded
        };
        if pod.metadata.deletion_timestamp.is_some() {
            return match live {
                Some(info) => {
                    self.kill(pod, &info).await?;
                    // Its tokens must last through a long grace period.
                    let group = self.backend.group(&info.run);
                    match group.is_some_and(|group| !group.awaits_supplies && !group.over) {
                        true => self.secrets.sync(&self.backend, pod, &info).await,
                        false => Ok(()),
                    }
                }
                // The terminal status is about to arrive, and must be written first.
                None if is_unrecorded() => Ok(()),
                None => remove(shared, pod).await,
            };
        }
        if let Some(info) = live {
            annotate_grant(shared, pod, &info).await?;
            // A simulated agent has no address to send secrets to.
            let has_address = !shared.agent_address(&info).is_empty();
            return if has_address {
                self.secrets.sync(&self.backend, pod, &info).await
            } else {
                Ok(())
            };
        }
        let is_done = update.is_some() || is_finished(pod) || is_unrecorded();
        if is_done {
            return Ok(());
        }
        if run.attempt == 1 && self.backend.needs_admission(pod) {
            return self.admit(pod, node).await;
        }
        // The cache may not show a terminal status that was just written.
        let found = fetch(shared, namespace_and_name(pod)).await?;
        if found.is_none_or(|found| is_finished(&found)) {
            return Ok(());
        }
        // The outcome is unknown, and a pod must not run twice.
        let message = "the broker has no record of this pod's run";
        let status = json!({ "phase": "Failed", "reason": "Lost", "message": message });
        patch_status(shared, pod, status).await
    }

    /// Kills the run of a terminating pod with the pod's grace period.
    async fn kill(&self, pod: &Pod, info: &RunInfo) -> Result<(), String> {
        let shared = &self.backend.shared;
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        // The grace period runs from the first kill; a later deletion may shorten it.
        let before = self.kills.lock().get(&info.run).copied();
        if before.is_some_and(|before| before <= grace) {
            return Ok(());
        }
        self.kills.lock().insert(info.run.clone(), grace);
        let grace = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        shared.publish_event(pod, ("Killing", "Stopping the pod's containers"), false);
        let run = std::slice::from_ref(&info.run);
        let killed = shared
            .session
            .kill(run, Some(grace), "its pod is deleted")
            .await;
        killed.map(drop).map_err(|error| {
            self.kills.lock().remove(&info.run);
            error.to_string()
        })
    }

    /// Commits a grant for a pod that others bound, or fails the pod as the kubelet would.
    async fn admit(&self, pod: &Pod, node: &str) -> Result<(), String> {
        let shared = &self.backend.shared;
        let uid = uid_of(pod);
        let _guard = shared.grants.lock(uid).await;
        let granted = match taken_port(shared, pod) {
            Some(port) => {
                let why = format!("another pod uses port {port} on {node}");
                Err(Refusal::new(Code::Conflict, why))
            }
            None => commit(&*self.backend, pod, node).await.map(drop),
        };
        let Err(refusal) = granted else {
            self.refused.lock().remove(uid);
            return Ok(());
        };
        if refusal.is_permanent() {
            // It stays Pending: a controller would replace a failed pod at once, forever.
            if pod.status.as_ref().and_then(|it| it.message.as_ref()) == Some(&refusal.message) {
                return Ok(());
            }
            shared.publish_event(pod, ("Unsupported", &refusal.message), true);
            let status = json!({ "reason": "Unsupported", "message": refusal.message });
            return patch_status(shared, pod, status).await;
        }
        let Refusal { code, message: why } = refusal;
        // When many pods are bound at once, the claim may not count all of them yet.
        let is_temporary = matches!(
            code,
            Some(
                Code::Busy
                    | Code::NoLeader
                    | Code::AgentUnavailable
                    | Code::Unknown
                    | Code::NotOffered
            )
        );
        // The view may not yet show resources that were just freed or are offered to others.
        let is_early = || !shared.capacity.is_fresh() || self.refused_for(uid) < ADMISSION_TIMEOUT;
        if is_temporary || is_early() {
            shared.capacity.request_refresh();
            return Err(why);
        }
        tracing::warn!(
            pod = name_of(pod),
            why,
            "cannot admit a pod that was bound without the extender"
        );
        let reason = match code {
            Some(Code::CpuShort | Code::CoresShort) => "OutOfcpu",
            Some(Code::MemoryShort) => "OutOfmemory",
            Some(Code::DiskShort) => "OutOfephemeral-storage",
            Some(Code::Conflict) => "NodePorts",
            _ => "UnexpectedAdmissionError",
        };
        let status = json!({ "phase": "Failed", "reason": reason, "message": why });
        patch_status(shared, pod, status).await
    }

    /// How long a pod's admission has been failing, counted from the first call.
    fn refused_for(&self, uid: &str) -> Duration {
        let mut refused = self.refused.lock();
        let since = refused.entry(uid.to_owned()).or_insert_with(Instant::now);
        since.elapsed()
    }

    /// Drops the state of a deleted pod whose runs have ended.
    fn forget(&self, uid: &str) {
        self.backend.shared.runs.forget(uid);
        self.backend.forget_groups(uid);
        self.status.forget(uid);
        self.secrets.forget(uid);
        self.resizer.forget(uid);
        self.refused.lock().remove(uid);
        self.kills.lock().retain(|run, _| run.task.as_str() != uid);
    }
}

/// Deletes a terminating pod whose run has ended.
async fn remove(shared: &Shared, pod: &Pod) -> Result<(), String> {
    let (namespace, name) = namespace_and_name(pod);
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        ..delete_params(pod.metadata.uid.clone())
    };
    let deleted = shared.pods_in(namespace).delete(name, &params).await;
    ignore_stale(deleted).map_err(|error| error.to_string())
}

/// Grants a pod a new run after a reboot. It waits indefinitely, since devices return only with
/// their plugins, which may be pods themselves.
async fn readmit(
    backend: &VirtualBackend,
    pod: &Pod,
    node: &str,
    ended: &RunId,
) -> Result<(), String> {
    let shared = &backend.shared;
    let _guard = shared.grants.lock(ended.task.as_str()).await;
    shared.runs.attempted(ended);
    let Err(why) = commit(backend, &reboot::with_actual_size(pod), node).await else {
        return Ok(());
    };
    if why.is_permanent() {
        let status =
            json!({ "phase": "Failed", "reason": "NODE_REBOOTED", "message": why.message });
        return patch_status(shared, pod, status).await;
    }
    shared.publish_event(pod, ("AwaitingResources", &why.message), true);
    Err(why.message)
}

/// A host port of the pod that a running or older pod on its node also uses.
fn taken_port(shared: &Shared, pod: &Pod) -> Option<u16> {
    let own = pod
        .spec
        .as_ref()
        .map(host_ports)
        .filter(|own| !own.is_empty())?;
    let precedence = |pod: &Pod| {
        (
            !has_run(pod),
            pod.metadata.creation_timestamp.clone(),
            pod.metadata.uid.clone(),
        )
    };
    let cache = shared.pods.lock();
    let on_node = cache
        .pods()
        .values()
        .filter(|it| node_of(it) == node_of(pod) && !is_finished(it));
    let before = on_node
        .filter(|it| it.metadata.uid != pod.metadata.uid && precedence(it) < precedence(pod));
    let mut taken = before.flat_map(|it| &it.spec).flat_map(host_ports);
    taken
        .find(|it| own.iter().any(|own| collide(own, it)))
        .map(|it| it.host_port)
}
