//! Restarts pods after their node has rebooted, as their restart policy requires.
//!
//! A pod condition records the pending restart before the run's end is acknowledged, and is removed
//! once the next run is granted. The restart therefore survives a framework crash.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use mete_sdk::{Code, TaskUpdate};
use serde_json::{Value, json};

use crate::patch::patch_pod;
use crate::pod::RESTARTS;
use crate::pod::fields::{REBOOTED, is_finished};
use crate::shared::Shared;

/// The pod with its actual resources, which differ from its spec during a resize.
pub(crate) fn with_actual_size(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let (Some(spec), Some(status)) = (&mut pod.spec, &pod.status) {
        let init_containers = spec
            .init_containers
            .iter_mut()
            .flatten()
            .zip(status.init_container_statuses.iter().flatten());
        let others = spec
            .containers
            .iter_mut()
            .zip(status.container_statuses.iter().flatten());
        for (container, status) in init_containers.chain(others) {
            container.resources = status.resources.clone().or(container.resources.take());
        }
    }
    pod
}

/// Whether the pod is restarted after this terminal status.
pub(crate) fn should_restart(pod: &Pod, update: &TaskUpdate) -> bool {
    let policy = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.restart_policy.as_deref());
    let is_terminating = pod.metadata.deletion_timestamp.is_some() || is_finished(pod);
    update.reason == Some(Code::NodeRebooted) && policy != Some("Never") && !is_terminating
}

/// Records in the pod's status that its containers wait for a restart.
///
/// # Errors
/// The API server refused the patch.
pub(crate) async fn mark(shared: &Shared, pod: &Pod, update: &TaskUpdate) -> Result<(), String> {
    let status = pod.status.clone().unwrap_or_default();
    let init_containers = status.init_container_statuses.unwrap_or_default();
    let containers = status.container_statuses.unwrap_or_default();
    let started = init_containers
        .iter()
        .chain(&containers)
        .filter(|it| it.container_id.is_some());
    let restarts: BTreeMap<_, _> = started
        .map(|it| (&it.name, it.restart_count.saturating_add(1)))
        .collect();
    let annotations = json!({ RESTARTS: json!(restarts).to_string() });
    let attempt = update.attempt.to_string();
    let marked = json!({ "type": REBOOTED, "status": "True", "message": attempt });
    let unready = |kind| json!({ "type": kind, "status": "False", "reason": "NodeRebooted" });
    let status = json!({
        "containerStatuses": containers.iter().map(waiting).collect::<Vec<_>>(),
        "conditions": [unready("Ready"), unready("ContainersReady"), marked],
    });
    patch_pod(shared, pod, annotations, status).await?;
    shared.publish_event(pod, ("NodeRebooted", "Restarting containers"), true);
    Ok(())
}

fn waiting(status: &ContainerStatus) -> Value {
    let mut new = json!(status);
    (new["ready"], new["started"]) = (false.into(), false.into());
    new["state"] = json!({ "waiting": { "reason": "NodeRebooted" } });
    if status.container_id.is_some() {
        new["lastState"] = json!({ "terminated": { "exitCode": 255, "reason": "Unknown" } });
    }
    new
}
