//! Writes a run's state into its pod's status, as a minimal strategic merge patch.
//!
//! Changes that others wait for are written at once, and the rest is batched. A broker status is
//! acknowledged only after it is written.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{Patch, PatchParams};
use mete_sdk::node::groups::GroupState;
use mete_sdk::{AgentCondition, Code, RunId, TaskUpdate};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::dra;
use crate::pod::fields::{is_over, namespace_and_name, node_of, uid_of};
use crate::pod::{Missing, NodeInfo, ResizeState, StatusInputs, events_of, status_of};
use crate::shared::Shared;
use crate::work_queue::WorkQueue;

/// For an agent to say how the containers of a group have ended.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// For an agent that is restarting. After that, the broker's status alone decides the pod's.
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
    /// The API server did not take it, or the agent does not yet say how the containers ended.
    pub(crate) async fn sync(
        &self,
        shared: &Shared,
        pod: &Pod,
        update: Option<&TaskUpdate>,
        sizing: Option<ResizeState>,
        lacks: Option<Missing>,
    ) -> Result<(), String> {
        let uid = uid_of(pod);
        let run = update.map(TaskUpdate::run);
        let Some(run) = run.or_else(|| shared.newest_run(uid)) else {
            return Ok(());
        };
        let is_end = update.is_some_and(TaskUpdate::is_terminal);
        let mut group = shared.runs.group(&run);
        if is_end && !is_over(pod) && group.as_ref().is_none_or(|group| !group.over) {
            match last_state(shared, &run).await {
                Ok(last) => group = last.or(group),
                Err(why) if shared.runs.reported_for(uid) < AGENT_TIMEOUT => return Err(why),
                Err(why) => {
                    tracing::warn!(%run, why, "writing the pod's terminal status without the agent's final container states")
                }
            }
        }
        // The reason for the end arrives from the masters shortly after.
        let waits = !is_end && group.as_ref().is_some_and(|group| group.over);
        let is_heard_of = update.is_some() || group.is_some();
        // What is over stays as it ended.
        if is_heard_of && !waits && !is_over(pod) {
            let node = node_of(pod).unwrap_or_default();
            let facts = shared.nodes.facts(node).unwrap_or_else(|| NodeInfo {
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
                    lacks: lacks.as_ref(),
                    node: &facts,
                    now_ms,
                },
            );
            if let Some(sizing) = sizing {
                sizing.write_into(pod, &mut status, now_ms);
            }
            dra::show(shared, pod, group.as_ref(), &mut status);
            if let Some(changes) = changes(pod.status.as_ref(), &status) {
                let can_wait = !is_end && !is_urgent(pod.status.as_ref(), &status);
                if can_wait && self.is_deferred(&shared.queue, uid) {
                    return Ok(());
                }
                write(shared, pod, changes).await?;
                for news in events_of(pod.status.as_ref(), &status) {
                    shared.publish_event(pod, (news.reason, &news.text), news.is_warning);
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

/// Asks the agent how the containers of an ended run have ended. `None`: it will never say.
///
/// # Errors
/// The agent does not answer now.
async fn last_state(shared: &Shared, run: &RunId) -> Result<Option<GroupState>, String> {
    let Some(info) = shared.session.unacknowledged_run(run) else {
        return Ok(None);
    };
    let address = shared.agent_of(&info);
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
    let answer = tokio::time::timeout(CALL_TIMEOUT, last).await;
    let answer = answer.unwrap_or_else(|late| Err(late.to_string()));
    answer.map_err(|why| format!("agent {address} did not report the pod's final state: {why}"))
}

/// Whether others wait for this change: the phase, readiness, or a container's exit or restart.
fn is_urgent(before: Option<&PodStatus>, status: &PodStatus) -> bool {
    let ready = |status: &PodStatus| {
        let mut all = status.conditions.iter().flatten();
        all.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    let ends = |status: &PodStatus| {
        let steps = status.init_container_statuses.iter().flatten();
        let all = steps.chain(status.container_statuses.iter().flatten());
        let ends = all.map(|one| {
            let state = one.state.as_ref();
            let has_ended = state.is_some_and(|state| state.terminated.is_some());
            (has_ended, one.restart_count)
        });
        // A pod of which nothing was told yet has none.
        let ends = ends.filter(|(has_ended, restarts)| *has_ended || *restarts > 0);
        ends.collect::<Vec<_>>()
    };
    // Whoever debugs a pod waits for that.
    let guests = |status: &PodStatus| {
        let all = status.ephemeral_container_statuses.iter().flatten();
        let all = all.map(|one| (one.name.clone(), one.state.clone()));
        all.collect::<Vec<_>>()
    };
    let Some(before) = before else { return true };
    // So does whoever updated a running pod, for its generation or a resize condition.
    let answers = |status: &PodStatus| {
        (
            status.observed_generation,
            status.conditions.as_ref().map(Vec::len),
        )
    };
    let runs = status.phase.as_deref() == Some("Running");
    if guests(before) != guests(status) || (runs && answers(before) != answers(status)) {
        return true;
    }
    before.phase != status.phase || ready(before) != ready(status) || ends(before) != ends(status)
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
        let is_nothing = new.is_null() || new.as_array().is_some_and(Vec::is_empty);
        if *old == new || is_nothing {
            continue;
        }
        let new = if let Value::Array(all) = new {
            part_of(&key, old, all)
        } else {
            new
        };
        // The same in another order.
        if new.as_array().is_none_or(|all| !all.is_empty()) {
            changes.insert(key, new);
        }
    }
    (!changes.is_empty()).then(|| changes.into())
}

/// The patch for one list.
fn part_of(key: &str, old: &Value, mut new: Vec<Value>) -> Value {
    if key == "conditions" {
        // Others have conditions of their own there.
        let known = old.as_array().map(Vec::as_slice).unwrap_or_default();
        let gone = known
            .iter()
            .filter(|old| new.iter().all(|it| it["type"] != old["type"]));
        let gone: Vec<Value> = gone
            .map(|old| json!({ "type": old["type"], "$patch": "delete" }))
            .collect();
        new.retain(|condition| !known.contains(condition));
        for condition in new.iter_mut().filter_map(Value::as_object_mut) {
            // What a patch does not name would stay: why it was false before.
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

/// Patches a pod's status, unless the pod was deleted or replaced.
///
/// # Errors
/// The API server refused the patch.
pub(crate) async fn write(shared: &Shared, pod: &Pod, status: Value) -> Result<(), String> {
    write_with(shared, pod, json!({}), status).await
}

/// As [`write()`], with annotations; those that are null go.
pub(crate) async fn write_with(
    shared: &Shared,
    pod: &Pod,
    notes: Value,
    status: Value,
) -> Result<(), String> {
    let (namespace, name) = namespace_and_name(pod);
    let metadata = json!({ "uid": pod.metadata.uid, "annotations": notes });
    let patch = json!({ "metadata": metadata, "status": status });
    let pods = shared.pods_in(namespace);
    let patch = Patch::Strategic(&patch);
    let written = pods
        .patch_status(name, &PatchParams::default(), &patch)
        .await;
    match written {
        Ok(pod) => {
            shared.pods.lock().note(&pod);
            Ok(())
        }
        Err(kube::Error::Api(answer)) if answer.code == 404 => Ok(()),
        Err(error) => {
            let is_conflict = matches!(&error, kube::Error::Api(answer) if answer.code == 409);
            let found = pods
                .get_opt(name)
                .await
                .map_err(|error| error.to_string())?;
            let is_other = found.is_none_or(|found| found.metadata.uid != pod.metadata.uid);
            if is_conflict && is_other {
                return Ok(());
            }
            Err(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(value: Value) -> PodStatus {
        serde_json::from_value(value).expect("a status")
    }

    #[test]
    fn steps_on_the_way_can_wait_and_what_others_act_upon_cannot() {
        let told = |phase: &str, ready: &str, container: Value| {
            status(json!({
                "phase": phase, "conditions": [{ "type": "Ready", "status": ready }],
                "containerStatuses": [{
                    "name": "a", "image": "i", "imageID": "", "ready": ready == "True",
                    "restartCount": 0, "state": container,
                }],
            }))
        };
        let made = status(json!({ "phase": "Pending" }));
        let waits = told("Pending", "False", json!({ "waiting": {} }));
        let runs = told("Running", "False", json!({ "running": {} }));
        let ready = told("Running", "True", json!({ "running": {} }));
        let ended = told(
            "Running",
            "False",
            json!({ "terminated": { "exitCode": 1 } }),
        );
        assert!(!is_urgent(Some(&made), &waits));
        assert!(is_urgent(Some(&waits), &runs) && is_urgent(Some(&runs), &ready));
        assert!(is_urgent(Some(&runs), &ended) && !is_urgent(Some(&ended), &ended));
    }

    #[test]
    fn only_what_is_new_is_written() {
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
        let wanted = json!({
            "phase": "Running", "podIPs": [{ "$patch": "replace" }, { "ip": "10.0.0.2" }],
            "conditions": [{ "type": "Ready", "status": "True", "reason": null, "message": null }],
        });
        assert_eq!(changes(Some(&before), &after), Some(wanted));
    }
}
