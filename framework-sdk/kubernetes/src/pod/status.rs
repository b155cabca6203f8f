//! Computes a pod's status from the agent's container states and the master's task status.
//!
//! Only the fields that a kubelet owns are changed. A terminal phase is final.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodCondition, PodIP, PodSpec, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use mete_sdk::TaskUpdate;
use mete_sdk::model::{Code, TaskPhase};
use mete_sdk::node::groups::{ContainerPhase, ContainerState as AgentState, GroupState};

use super::ephemeral::ephemeral_containers;
use super::outcome::Outcome;
use super::resources::is_sidecar;
use super::{Missing, NodeInfo, annotation};

/// Pod annotation: how often each container started before the current run, as JSON.
pub(crate) const RESTARTS: &str = "mete/restarts";

/// A pod condition that appears once one of its devices has failed.
const DEVICES: &str = "mete/DevicesHealthy";

/// The condition of a pod that is being evicted.
const DISRUPTED: &str = "DisruptionTarget";

/// Runtimes report death by a signal as this plus the signal's number.
pub(super) const SIGNAL_EXIT_BASE: i32 = 128;

/// The default waiting reason.
const CREATING: &str = "ContainerCreating";

/// The inputs of [`status_of`].
#[derive(Clone, Copy, Debug)]
pub struct StatusInputs<'a> {
    /// The agent's container states, once it has reported them.
    pub group: Option<&'a GroupState>,
    /// The master's latest task status.
    pub update: Option<&'a TaskUpdate>,
    /// The missing object that keeps the pod from starting.
    pub missing: Option<&'a Missing>,
    /// The pod's node.
    pub node: &'a NodeInfo,
    /// Now, in Unix milliseconds.
    pub now_ms: u64,
}

pub(super) fn time(ms: u64) -> Option<Time> {
    let ms = i64::try_from(ms).ok().filter(|ms| *ms > 0)?;
    // The API server stores whole seconds, so a fraction would look like a change.
    Timestamp::from_second(ms / 1000).ok().map(Time)
}

/// Computes a pod's status from the state of its run.
#[must_use]
pub fn status_of(pod: &Pod, inputs: &StatusInputs<'_>) -> PodStatus {
    let before = pod.status.clone().unwrap_or_default();
    let Some(spec) = &pod.spec else {
        return before;
    };
    let (mut init_containers, mut containers, mut ephemeral_containers) =
        statuses(spec, inputs, &before);
    // In a first run, the annotation can only have been copied from another pod.
    let run = inputs
        .group
        .and_then(|group| group.run.as_ref()?.run.as_ref());
    if inputs.group.is_some() && run.is_none_or(|run| run.attempt > 1) {
        count_earlier_runs(pod, init_containers.iter_mut().chain(&mut containers));
    }
    let terminal = inputs.update.filter(|update| update.is_terminal());
    let is_final = inputs.group.is_some_and(|group| group.over);
    if let Some(update) = terminal {
        Outcome { update, is_final }.complete(
            spec,
            [
                &mut init_containers,
                &mut containers,
                &mut ephemeral_containers,
            ],
        );
    }
    let is_finished = terminal.is_some() || is_final;
    let was_over = matches!(before.phase.as_deref(), Some("Succeeded" | "Failed"));
    let phase = match &before.phase {
        Some(phase) if was_over => phase.clone(),
        Some(_) | None => phase(
            (pod, spec),
            &init_containers,
            &containers,
            terminal,
            is_finished,
        )
        .to_owned(),
    };
    let (reason, message) = match terminal.filter(|_| phase == "Failed" && !was_over) {
        Some(terminal) => failure_reason(terminal),
        // An operator has since allowed what the pod waited for.
        None if before.reason.as_deref() == Some("Unsupported") => {
            (Some(String::new()), Some(String::new()))
        }
        None => (before.reason.clone(), before.message.clone()),
    };
    let conditions = conditions(pod, spec, inputs, (&init_containers, &containers, &phase));
    let on_host = spec.host_network == Some(true);
    let own = inputs
        .group
        .map(|group| group.addresses.clone())
        .unwrap_or_default();
    let is_ready = inputs.group.is_some_and(|group| group.ready_ms > 0);
    let addresses = match on_host {
        true if is_ready => inputs.node.addresses.clone(),
        true => Vec::new(),
        false => own,
    };
    let hosts = inputs.node.addresses.iter().cloned();
    let started = inputs.group.and_then(|group| time(group.ready_ms));
    PodStatus {
        phase: Some(phase),
        reason,
        message,
        conditions: Some(conditions),
        host_ip: inputs.node.addresses.first().cloned().or(before.host_ip),
        host_ips: Some(hosts.map(|ip| HostIP { ip }).collect()),
        pod_ip: addresses.first().cloned().or(before.pod_ip),
        pod_ips: match addresses.is_empty() {
            true => before.pod_ips,
            false => Some(addresses.into_iter().map(|ip| PodIP { ip }).collect()),
        },
        start_time: before
            .start_time
            .or(started)
            .or_else(|| time(inputs.now_ms)),
        init_container_statuses: (!init_containers.is_empty()).then_some(init_containers),
        container_statuses: Some(containers),
        ephemeral_container_statuses: (!ephemeral_containers.is_empty())
            .then_some(ephemeral_containers),
        observed_generation: pod.metadata.generation.or(before.observed_generation),
        ..before
    }
}

/// Adds the restarts of earlier runs, since an agent counts only within a run.
fn count_earlier_runs<'a>(pod: &Pod, statuses: impl Iterator<Item = &'a mut ContainerStatus>) {
    let earlier = annotation(pod, RESTARTS).and_then(|text| serde_json::from_str(text).ok());
    let earlier: BTreeMap<String, u16> = earlier.unwrap_or_default();
    for status in statuses {
        let more = earlier.get(&status.name).copied().unwrap_or(0);
        status.restart_count = status.restart_count.saturating_add(more.into());
    }
}

/// The statuses of the init, main and ephemeral containers.
fn statuses(
    spec: &PodSpec,
    inputs: &StatusInputs<'_>,
    before: &PodStatus,
) -> (
    Vec<ContainerStatus>,
    Vec<ContainerStatus>,
    Vec<ContainerStatus>,
) {
    let mut init_containers: Vec<ContainerStatus> = spec
        .init_containers
        .iter()
        .flatten()
        .map(|init_container| {
            let status = container_status(
                init_container,
                inputs,
                before.init_container_statuses.as_deref(),
            );
            // A completed init container counts as ready.
            let is_done = ended(&status).is_some_and(|end| end.exit_code == 0);
            ContainerStatus {
                ready: status.ready || (is_done && !is_sidecar(init_container)),
                ..status
            }
        })
        .collect();
    let mut containers: Vec<ContainerStatus> = spec
        .containers
        .iter()
        .map(|container| container_status(container, inputs, before.container_statuses.as_deref()))
        .collect();
    let has_init = !init_containers.is_empty();
    for status in init_containers.iter_mut().chain(&mut containers) {
        refine_waiting_reason(status, has_init, inputs.missing);
    }
    let ephemeral_containers: Vec<ContainerStatus> = ephemeral_containers(spec)
        .map(|ephemeral| {
            let before = before.ephemeral_container_statuses.as_deref();
            container_status(&ephemeral.container, inputs, before)
        })
        .collect();
    (init_containers, containers, ephemeral_containers)
}

fn terminated(reported: &AgentState) -> ContainerStateTerminated {
    let signal = reported.exit_code - SIGNAL_EXIT_BASE;
    ContainerStateTerminated {
        container_id: id(reported),
        exit_code: reported.exit_code,
        finished_at: time(reported.ended_ms),
        message: text(&reported.message),
        reason: text(&reported.reason),
        signal: (1..=64).contains(&signal).then_some(signal),
        started_at: time(reported.started_ms),
    }
}

fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn id(reported: &AgentState) -> Option<String> {
    text(&reported.id).map(|id| format!("containerd://{id}"))
}

fn state(reported: &AgentState) -> ContainerState {
    match reported.phase() {
        ContainerPhase::Running => ContainerState {
            running: Some(ContainerStateRunning {
                started_at: time(reported.started_ms),
            }),
            ..ContainerState::default()
        },
        ContainerPhase::Ended => ContainerState {
            terminated: Some(terminated(reported)),
            ..ContainerState::default()
        },
        ContainerPhase::Waiting | ContainerPhase::Unspecified => ContainerState {
            waiting: Some(ContainerStateWaiting {
                message: text(&reported.message),
                reason: text(&reported.reason),
            }),
            ..ContainerState::default()
        },
    }
}

fn container_status(
    container: &Container,
    inputs: &StatusInputs<'_>,
    before: Option<&[ContainerStatus]>,
) -> ContainerStatus {
    let all = inputs.group.map(|group| group.containers.as_slice());
    let reported = all
        .unwrap_or_default()
        .iter()
        .find(|it| it.name == container.name);
    let existing = before
        .unwrap_or_default()
        .iter()
        .find(|it| it.name == container.name);
    let Some(reported) = reported else {
        return existing.cloned().unwrap_or_else(|| ContainerStatus {
            name: container.name.clone(),
            image: container.image.clone().unwrap_or_default(),
            started: Some(false),
            state: Some(ContainerState {
                waiting: Some(ContainerStateWaiting {
                    message: None,
                    reason: Some(CREATING.to_owned()),
                }),
                ..ContainerState::default()
            }),
            ..ContainerStatus::default()
        });
    };
    let last = reported.before.as_deref().map(state);
    ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        image_id: reported.image_id.clone(),
        container_id: id(reported).or_else(|| reported.before.as_deref().and_then(id)),
        ready: reported.ready,
        started: Some(reported.started),
        restart_count: i32::try_from(reported.restarts).unwrap_or(i32::MAX),
        state: Some(state(reported)),
        // Keep an earlier run's last state. The API server stores a missing one as empty.
        last_state: last.or_else(|| existing?.last_state.clone()),
        resources: existing.and_then(|existing| existing.resources.clone()),
        allocated_resources: existing.and_then(|existing| existing.allocated_resources.clone()),
        ..ContainerStatus::default()
    }
}

/// Refines `ContainerCreating` to the kubelet's reason for a missing object or pending init
/// containers.
fn refine_waiting_reason(status: &mut ContainerStatus, has_init: bool, missing: Option<&Missing>) {
    let state = status.state.as_mut();
    let waiting = state.and_then(|state| state.waiting.as_mut());
    let Some(waiting) = waiting.filter(|it| it.reason.as_deref() == Some(CREATING)) else {
        return;
    };
    let is_own = |missing: &&Missing| missing.container.as_deref() == Some(&*status.name);
    if let Some(missing) = missing.filter(is_own) {
        waiting.reason = Some("CreateContainerConfigError".to_owned());
        waiting.message = Some(missing.why.clone());
    } else if has_init {
        waiting.reason = Some("PodInitializing".to_owned());
    }
}

fn ended(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

fn is_running(status: &ContainerStatus) -> bool {
    let state = status.state.as_ref();
    state.is_some_and(|state| state.running.is_some())
}

/// Whether all init containers have succeeded and all sidecars have started.
fn is_initialized(spec: &PodSpec, init_containers: &[ContainerStatus]) -> bool {
    let all = spec.init_containers.iter().flatten().zip(init_containers);
    all.into_iter().all(|(init_container, status)| {
        if is_sidecar(init_container) {
            status.started == Some(true)
        } else {
            ended(status).is_some_and(|end| end.exit_code == 0)
        }
    })
}

fn phase(
    (pod, spec): (&Pod, &PodSpec),
    init_containers: &[ContainerStatus],
    containers: &[ContainerStatus],
    terminal: Option<&TaskUpdate>,
    is_finished: bool,
) -> &'static str {
    let has_failed = |status: &ContainerStatus| ended(status).is_some_and(|end| end.exit_code != 0);
    if is_finished {
        // A pod fails if a container never ran or its run was interrupted.
        let all_succeeded = containers
            .iter()
            .all(|status| ended(status).is_some_and(|end| end.exit_code == 0));
        let ended_cleanly = terminal.is_none_or(|terminal| {
            let was_deleted =
                pod.metadata.deletion_timestamp.is_some() && terminal.phase == TaskPhase::Killed;
            terminal.phase == TaskPhase::Finished || was_deleted
        });
        return if all_succeeded && ended_cleanly {
            "Succeeded"
        } else {
            "Failed"
        };
    }
    let never = spec.restart_policy.as_deref() == Some("Never");
    // A sidecar is restarted, or stopped at the end; its exit code decides nothing.
    let mut init = spec.init_containers.iter().flatten().zip(init_containers);
    if never
        && init.any(|(init_container, status)| !is_sidecar(init_container) && has_failed(status))
    {
        return "Failed";
    }
    let has_started = |status: &&ContainerStatus| {
        let last = status.last_state.as_ref();
        is_running(status)
            || ended(status).is_some()
            || last.is_some_and(|last| last.terminated.is_some())
    };
    // A restarting container does not make the pod Pending again.
    let is_past_init =
        is_initialized(spec, init_containers) || containers.iter().any(|it| has_started(&it));
    if is_past_init && containers.iter().filter(has_started).count() == containers.len() {
        "Running"
    } else {
        "Pending"
    }
}

/// The reason and message of a failed pod.
fn failure_reason(terminal: &TaskUpdate) -> (Option<String>, Option<String>) {
    let reason = match terminal.reason {
        Some(Code::TimeLimit) => "DeadlineExceeded",
        Some(Code::Evicted) => "Evicted",
        Some(Code::ExitCode | Code::Signal) | None => return (None, text(&terminal.message)),
        Some(code) => code.as_str(),
    };
    (Some(reason.to_owned()), text(&terminal.message))
}

/// The reason and message of a false condition.
type Fault = (&'static str, String);

fn names<'a>(all: impl Iterator<Item = &'a ContainerStatus>) -> String {
    let names: Vec<&str> = all.map(|status| &*status.name).collect();
    format!("[{}]", names.join(" "))
}

/// Why the containers of a pod are not ready, if so.
fn unready(spec: &PodSpec, (init_containers, containers, phase): Statuses<'_>) -> Option<Fault> {
    match phase {
        "Succeeded" => return Some(("PodCompleted", String::new())),
        "Failed" => return Some(("PodFailed", String::new())),
        _ => {}
    }
    let sidecars = spec.init_containers.iter().flatten().zip(init_containers);
    let sidecars = sidecars
        .filter(|(init_container, _)| is_sidecar(init_container))
        .map(|(_, status)| status);
    let unready: Vec<&ContainerStatus> = containers
        .iter()
        .chain(sidecars)
        .filter(|status| !status.ready)
        .collect();
    let text = format!(
        "containers with unready status: {}",
        names(unready.iter().copied())
    );
    (!unready.is_empty()).then_some(("ContainersNotReady", text))
}

/// Why the pod's readiness gates are not satisfied, if so.
fn gated(spec: &PodSpec, existing: &[PodCondition]) -> Option<Fault> {
    let is_unmet = |gate: &&String| {
        let mut existing = existing
            .iter()
            .filter(|condition| condition.type_ == **gate);
        !existing.any(|condition| condition.status == "True")
    };
    let gates = spec.readiness_gates.iter().flatten();
    let gates: Vec<&String> = gates
        .map(|gate| &gate.condition_type)
        .filter(is_unmet)
        .collect();
    let text = format!("conditions of readiness gates are not True: {gates:?}");
    (!gates.is_empty()).then_some(("ReadinessGatesNotReady", text))
}

type Statuses<'a> = (&'a [ContainerStatus], &'a [ContainerStatus], &'a str);

fn conditions(
    pod: &Pod,
    spec: &PodSpec,
    inputs: &StatusInputs<'_>,
    all: Statuses<'_>,
) -> Vec<PodCondition> {
    let (init_containers, _, phase) = all;
    let before = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone());
    let mut conditions = before.unwrap_or_default();
    let has_sandbox = inputs
        .group
        .is_some_and(|group| group.ready_ms > 0 && !group.over)
        && !inputs.update.is_some_and(TaskUpdate::is_terminal);
    let is_initialized = phase == "Succeeded" || is_initialized(spec, init_containers);
    let is_unmet = |status: &&ContainerStatus| ended(status).is_none_or(|end| end.exit_code != 0);
    let incomplete = names(init_containers.iter().filter(is_unmet));
    let incomplete = format!("containers with incomplete status: {incomplete}");
    let unready = unready(spec, all);
    let gated = gated(spec, &conditions);
    for (kind, fault) in [
        (
            "PodReadyToStartContainers",
            (!has_sandbox).then_some(("", String::new())),
        ),
        (
            "Initialized",
            (!is_initialized).then_some(("ContainersNotInitialized", incomplete)),
        ),
        ("ContainersReady", unready.clone()),
        ("Ready", unready.or(gated)),
    ] {
        set_condition(&mut conditions, kind, fault, (inputs, pod));
    }
    // Jobs use this to recognize disruptions. The Eviction API sets it itself.
    let is_evicted = inputs
        .update
        .is_some_and(|it| it.reason == Some(Code::Evicted));
    if is_evicted
        && !conditions
            .iter()
            .any(|it| it.type_ == DISRUPTED && it.status == "True")
    {
        set_condition(&mut conditions, DISRUPTED, None, (inputs, pod));
    }
    if let Some(update) = inputs
        .update
        .filter(|update| update.phase == TaskPhase::Running)
    {
        let fault = (update.reason == Some(Code::DeviceGone))
            .then(|| ("DeviceFailed", update.message.clone()));
        if fault.is_some() || conditions.iter().any(|it| it.type_ == DEVICES) {
            set_condition(&mut conditions, DEVICES, fault, (inputs, pod));
        }
    }
    conditions
}

/// Adds or replaces a condition. Its transition time changes only with its status.
fn set_condition(
    all: &mut Vec<PodCondition>,
    kind: &str,
    fault: Option<Fault>,
    (inputs, pod): (&StatusInputs<'_>, &Pod),
) {
    let status = if fault.is_none() { "True" } else { "False" };
    let (reason, message) = fault.unwrap_or_default();
    let existing = all.iter_mut().find(|condition| condition.type_ == kind);
    let since = existing
        .as_ref()
        .filter(|existing| existing.status == status);
    let since = since.and_then(|existing| existing.last_transition_time.clone());
    let new = PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: text(reason),
        message: text(&message),
        last_transition_time: since.or_else(|| time(inputs.now_ms)),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    match existing {
        Some(existing) => *existing = new,
        None => all.push(new),
    }
}
