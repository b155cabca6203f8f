//! Writes a run's state into its pod's status, as a minimal strategic merge patch.
//!
//! Changes that others wait for are written at once, and the rest is batched. A broker status is
//! acknowledged only after it is written.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use mete_sdk::node::groups::GroupState;
use mete_sdk::{AgentCondition, Code, RunId, TaskUpdate};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::VirtualBackend;
use crate::dra;
use crate::patch::patch_status;
use crate::pod::fields::{is_finished, node_of, uid_of};
use crate::pod::{Missing, NodeInfo, ResizeState, StatusInputs, events_of, status_of};
use crate::shared::Shared;
use crate::work_queue::WorkQueue;

/// Timeout for fetching a run's final container states from its agent.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a restarting agent before using only the broker's status.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay for changes that are not urgent. Every write is sent to all watchers of pods.
const BATCH_WINDOW: Duration = Duration::from_secs(3);

/// Lists that a strategic merge patch merges unless told to replace them.
const MERGED_LISTS: [&str; 2] = ["podIPs", "hostIPs"];

#[derive(Debug, Default)]
pub(crate) struct StatusWriter {
    /// When each pod's deferred changes must be written, by UID.
    deferred: Mutex<BTreeMap<String, Instant>>,
}

impl StatusWriter {
    /// Updates the pod's status and acknowledges the broker's status.
    ///
    /// # Errors
    /// The write failed, or the agent has not reported the final container states yet.
    pub(super) async fn sync(
        &self,
        backend: &VirtualBackend,
        pod: &Pod,
        update: Option<&TaskUpdate>,
        resize_state: Option<ResizeState>,
        missing: Option<Missing>,
    ) -> Result<(), String> {
        let shared = &backend.shared;
        let uid = uid_of(pod);
        let run = update.map(TaskUpdate::run);
        let Some(run) = run.or_else(|| shared.newest_run(uid)) else {
            return Ok(());
        };
        let is_end = update.is_some_and(TaskUpdate::is_terminal);
        let mut group = backend.group(&run);
        if is_end && !is_finished(pod) && group.as_ref().is_none_or(|group| !group.over) {
            match last_state(shared, &run).await {
                Ok(last) => group = last.or(group),
                Err(why) if shared.runs.reported_for(uid) < AGENT_TIMEOUT => return Err(why),
                Err(why) => {
                    tracing::warn!(%run, why, "writing the pod's terminal status without the agent's final container states")
                }
            }
        }
        // The reason for the end arrives from the masters shortly after.
        let awaits_reason = !is_end && group.as_ref().is_some_and(|group| group.over);
        let has_report = update.is_some() || group.is_some();
        // A terminal status is final.
        if has_report && !awaits_reason && !is_finished(pod) {
            let node = node_of(pod).unwrap_or_default();
            let node_info = backend.node_info(node).unwrap_or_else(|| NodeInfo {
                name: node.to_owned(),
                ..NodeInfo::default()
            });
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            let now_ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(0);
            let mut status = status_of(
                pod,
                &StatusInputs {
                    group: group.as_ref(),
                    update,
                    missing: missing.as_ref(),
                    node: &node_info,
                    now_ms,
                },
            );
            if let Some(resize_state) = resize_state {
                resize_state.write_into(pod, &mut status, now_ms);
            }
            dra::add_health(shared, pod, group.as_ref(), &mut status);
            if let Some(changes) = changes(pod.status.as_ref(), &status) {
                let can_wait = !is_end && !is_urgent(pod.status.as_ref(), &status);
                if can_wait && self.is_deferred(&shared.queue, uid) {
                    return Ok(());
                }
                patch_status(shared, pod, changes).await?;
                for event in events_of(pod.status.as_ref(), &status) {
                    shared.publish_event(pod, (event.reason, &event.text), event.is_warning);
                }
            }
            self.forget(uid);
        }
        if let Some(update) = update {
            shared.runs.acknowledge(update);
        }
        Ok(())
    }

    /// Whether a pod's changes may wait longer; if so, the pod is queued for their deadline. The
    /// first call sets it, up to five batch windows ahead when many pods are waiting.
    fn is_deferred(&self, queue: &WorkQueue, uid: &str) -> bool {
        let (mut deferred, now) = (self.deferred.lock(), Instant::now());
        let delay = BATCH_WINDOW * u32::try_from(1 + deferred.len() / 8).map_or(5, |it| it.min(5));
        let until = *deferred.entry(uid.to_owned()).or_insert(now + delay);
        if now < until {
            queue.add_after(uid, until - now);
        }
        now < until
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.deferred.lock().remove(uid);
    }
}

/// Fetches an ended run's final container states; `None` if the agent will never have them.
///
/// # Errors
/// The agent does not answer now.
async fn last_state(shared: &Shared, run: &RunId) -> Result<Option<GroupState>, String> {
    let Some(info) = shared.session.unacknowledged_run(run) else {
        return Ok(None);
    };
    let address = shared.agent_address(&info);
    if info.agent_condition == AgentCondition::Gone || address.is_empty() {
        return Ok(None);
    }
    let framework = shared
        .session
        .framework_id()
        .ok_or("the framework has not registered with a master yet")?;
    let mut groups = shared.session.node(&address).group(&framework, run);
    let last = async {
        loop {
            match groups.next().await {
                Ok(Some(state)) if !state.over => {}
                Ok(state) => return Ok(state),
                Err(error) if error.code() == Some(Code::NotFound) => return Ok(None),
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    let response = tokio::time::timeout(CALL_TIMEOUT, last).await;
    let response = response.unwrap_or_else(|timed_out| Err(timed_out.to_string()));
    response.map_err(|why| format!("agent {address} did not report the pod's final state: {why}"))
}

/// Whether others wait for this change: the phase, readiness, or a container's exit or restart.
fn is_urgent(before: Option<&PodStatus>, status: &PodStatus) -> bool {
    let ready = |status: &PodStatus| {
        let mut all = status.conditions.iter().flatten();
        all.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    let exits = |status: &PodStatus| {
        let init_containers = status.init_container_statuses.iter().flatten();
        let all = init_containers.chain(status.container_statuses.iter().flatten());
        let exits = all.map(|one| {
            let state = one.state.as_ref();
            let has_ended = state.is_some_and(|state| state.terminated.is_some());
            (has_ended, one.restart_count)
        });
        // Makes a status without containers equal to one without exits.
        let exits = exits.filter(|(has_ended, restarts)| *has_ended || *restarts > 0);
        exits.collect::<Vec<_>>()
    };
    // `kubectl debug` waits for these.
    let ephemeral = |status: &PodStatus| {
        let all = status.ephemeral_container_statuses.iter().flatten();
        let all = all.map(|one| (one.name.clone(), one.state.clone()));
        all.collect::<Vec<_>>()
    };
    let Some(before) = before else { return true };
    // A client that updated a running pod waits for its generation or a resize condition.
    let update_progress = |status: &PodStatus| {
        (
            status.observed_generation,
            status.conditions.as_ref().map(Vec::len),
        )
    };
    let running = status.phase.as_deref() == Some("Running");
    if ephemeral(before) != ephemeral(status)
        || (running && update_progress(before) != update_progress(status))
    {
        return true;
    }
    before.phase != status.phase || ready(before) != ready(status) || exits(before) != exits(status)
}

/// The patch from `before` to `status`; `None` if it is empty.
fn changes(before: Option<&PodStatus>, status: &PodStatus) -> Option<Value> {
    let before = serde_json::to_value(before).ok()?;
    let Value::Object(status) = serde_json::to_value(status).ok()? else {
        return None;
    };
    let mut changes = Map::new();
    for (key, new) in status {
        let old = &before[&key];
        let is_empty = new.is_null() || new.as_array().is_some_and(Vec::is_empty);
        if *old == new || is_empty {
            continue;
        }
        let new = if let Value::Array(all) = new {
            list_patch(&key, old, all)
        } else {
            new
        };
        // An empty patch means that only the order changed.
        if new.as_array().is_none_or(|all| !all.is_empty()) {
            changes.insert(key, new);
        }
    }
    (!changes.is_empty()).then(|| changes.into())
}

/// The patch for one list.
fn list_patch(key: &str, old: &Value, mut new: Vec<Value>) -> Value {
    if key == "conditions" {
        // Other controllers own some of the conditions.
        let existing = old.as_array().map(Vec::as_slice).unwrap_or_default();
        let gone = existing
            .iter()
            .filter(|old| new.iter().all(|it| it["type"] != old["type"]));
        let gone: Vec<Value> = gone
            .map(|old| json!({ "type": old["type"], "$patch": "delete" }))
            .collect();
        new.retain(|condition| !existing.contains(condition));
        for condition in new.iter_mut().filter_map(Value::as_object_mut) {
            // Clear the old reason and message, which the merge would keep.
            for field in ["reason", "message"] {
                condition.entry(field).or_insert(Value::Null);
            }
        }
        new.extend(gone);
    } else if MERGED_LISTS.contains(&key) && !old.is_null() {
        new.insert(0, json!({ "$patch": "replace" }));
    }
    new.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).expect("a status")
    }

    #[test]
    fn phase_readiness_and_exits_are_urgent() {
        let build = |phase: &str, ready: &str, container: Value| {
            status(json!({
                "phase": phase, "conditions": [{ "type": "Ready", "status": ready }],
                "containerStatuses": [{
                    "name": "a", "image": "i", "imageID": "", "ready": ready == "True",
                    "restartCount": 0, "state": container,
                }],
            }))
        };
        let created = status(json!({ "phase": "Pending" }));
        let waiting = build("Pending", "False", json!({ "waiting": {} }));
        let running = build("Running", "False", json!({ "running": {} }));
        let ready = build("Running", "True", json!({ "running": {} }));
        let ended = build(
            "Running",
            "False",
            json!({ "terminated": { "exitCode": 1 } }),
        );
        assert!(!is_urgent(Some(&created), &waiting));
        assert!(is_urgent(Some(&waiting), &running) && is_urgent(Some(&running), &ready));
        assert!(is_urgent(Some(&running), &ended) && !is_urgent(Some(&ended), &ended));
    }

    #[test]
    fn patches_only_changed_fields() {
        let condition = |kind: &str, holds: &str| json!({ "type": kind, "status": holds });
        let before = status(json!({
            "phase": "Pending", "qosClass": "Burstable", "podIPs": [{ "ip": "10.0.0.1" }],
            "conditions": [condition("PodScheduled", "True"), condition("Ready", "False")],
        }));
        assert_eq!(changes(Some(&before), &before), None);
        let after = status(json!({
            "phase": "Running", "qosClass": "Burstable", "podIPs": [{ "ip": "10.0.0.2" }],
            "conditions": [condition("PodScheduled", "True"), condition("Ready", "True")],
        }));
        let expected = json!({
            "phase": "Running", "podIPs": [{ "$patch": "replace" }, { "ip": "10.0.0.2" }],
            "conditions": [{ "type": "Ready", "status": "True", "reason": null, "message": null }],
        });
        assert_eq!(changes(Some(&before), &after), Some(expected));
    }
}
