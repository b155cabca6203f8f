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

use super::ephemeral::guests;
use super::outcome::Outcome;
use super::resources::is_sidecar;
use super::{Missing, NodeInfo, note};

/// An annotation: how often each container had begun before the pod's present run, in JSON.
pub(crate) const RESTARTS: &str = "mete/restarts";

/// A pod condition that appears once one of its devices has failed.
const DEVICES: &str = "mete/DevicesHealthy";

/// A condition of pods that have to leave.
const DISRUPTED: &str = "DisruptionTarget";

/// How container runtimes write that a signal was the end.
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
    pub lacks: Option<&'a Missing>,
    /// Where it runs.
    pub node: &'a NodeInfo,
    /// Now, in Unix milliseconds.
    pub now_ms: u64,
}

pub(super) fn time(ms: u64) -> Option<Time> {
    let ms = i64::try_from(ms).ok().filter(|ms| *ms > 0)?;
    // The API server keeps whole seconds; a part of one would look like a change.
    Timestamp::from_second(ms / 1000).ok().map(Time)
}

/// The status of a pod by what is known of its run.
#[must_use]
pub fn status_of(pod: &Pod, told: &StatusInputs<'_>) -> PodStatus {
    let before = pod.status.clone().unwrap_or_default();
    let Some(spec) = &pod.spec else {
        return before;
    };
    let (mut steps, mut containers, mut guests) = statuses(spec, told, &before);
    // In a first run, the annotation can only have been copied from another pod.
    let run = told
        .group
        .and_then(|group| group.run.as_ref()?.run.as_ref());
    if told.group.is_some() && run.is_none_or(|run| run.attempt > 1) {
        count_earlier_runs(pod, steps.iter_mut().chain(&mut containers));
    }
    let ending = told.update.filter(|update| update.is_terminal());
    let is_final = told.group.is_some_and(|group| group.over);
    if let Some(update) = ending {
        Outcome { update, is_final }.complete(spec, [&mut steps, &mut containers, &mut guests]);
    }
    let is_over = ending.is_some() || is_final;
    let was_over = matches!(before.phase.as_deref(), Some("Succeeded" | "Failed"));
    let phase = match &before.phase {
        Some(phase) if was_over => phase.clone(),
        Some(_) | None => phase((pod, spec), &steps, &containers, ending, is_over).to_owned(),
    };
    let (reason, message) = match ending.filter(|_| phase == "Failed" && !was_over) {
        Some(ending) => why(ending),
        // An operator has since allowed what the pod waited for.
        None if before.reason.as_deref() == Some("Unsupported") => {
            (Some(String::new()), Some(String::new()))
        }
        None => (before.reason.clone(), before.message.clone()),
    };
    let conditions = conditions(pod, spec, told, (&steps, &containers, &phase));
    let on_host = spec.host_network == Some(true);
    let own = told
        .group
        .map(|group| group.addresses.clone())
        .unwrap_or_default();
    let is_ready = told.group.is_some_and(|group| group.ready_ms > 0);
    let addresses = match on_host {
        true if is_ready => told.node.addresses.clone(),
        true => Vec::new(),
        false => own,
    };
    let hosts = told.node.addresses.iter().cloned();
    let started = told.group.and_then(|group| time(group.ready_ms));
    PodStatus {
        phase: Some(phase),
        reason,
        message,
        conditions: Some(conditions),
        host_ip: told.node.addresses.first().cloned().or(before.host_ip),
        host_ips: Some(hosts.map(|ip| HostIP { ip }).collect()),
        pod_ip: addresses.first().cloned().or(before.pod_ip),
        pod_ips: match addresses.is_empty() {
            true => before.pod_ips,
            false => Some(addresses.into_iter().map(|ip| PodIP { ip }).collect()),
        },
        start_time: before.start_time.or(started).or_else(|| time(told.now_ms)),
        init_container_statuses: (!steps.is_empty()).then_some(steps),
        container_statuses: Some(containers),
        ephemeral_container_statuses: (!guests.is_empty()).then_some(guests),
        observed_generation: pod.metadata.generation.or(before.observed_generation),
        ..before
    }
}

/// A node counts the restarts within a run.
fn count_earlier_runs<'a>(pod: &Pod, statuses: impl Iterator<Item = &'a mut ContainerStatus>) {
    let earlier = note(pod, RESTARTS).and_then(|text| serde_json::from_str(text).ok());
    let earlier: BTreeMap<String, u16> = earlier.unwrap_or_default();
    for status in statuses {
        let more = earlier.get(&status.name).copied().unwrap_or(0);
        status.restart_count = status.restart_count.saturating_add(more.into());
    }
}

/// The statuses of the init, main and ephemeral containers.
fn statuses(
    spec: &PodSpec,
    told: &StatusInputs<'_>,
    before: &PodStatus,
) -> (
    Vec<ContainerStatus>,
    Vec<ContainerStatus>,
    Vec<ContainerStatus>,
) {
    let mut steps: Vec<ContainerStatus> = spec
        .init_containers
        .iter()
        .flatten()
        .map(|step| {
            let status = container_status(step, told, before.init_container_statuses.as_deref());
            // One that has done its work is ready.
            let is_done = ended(&status).is_some_and(|end| end.exit_code == 0);
            ContainerStatus {
                ready: status.ready || (is_done && !is_sidecar(step)),
                ..status
            }
        })
        .collect();
    let mut containers: Vec<ContainerStatus> = spec
        .containers
        .iter()
        .map(|container| container_status(container, told, before.container_statuses.as_deref()))
        .collect();
    let has_steps = !steps.is_empty();
    for status in steps.iter_mut().chain(&mut containers) {
        say_why_it_waits(status, has_steps, told.lacks);
    }
    let guests: Vec<ContainerStatus> = guests(spec)
        .map(|guest| {
            let before = before.ephemeral_container_statuses.as_deref();
            container_status(&guest.container, told, before)
        })
        .collect();
    (steps, containers, guests)
}

fn terminated(heard: &AgentState) -> ContainerStateTerminated {
    let signal = heard.exit_code - SIGNAL_EXIT_BASE;
    ContainerStateTerminated {
        container_id: id(heard),
        exit_code: heard.exit_code,
        finished_at: time(heard.ended_ms),
        message: text(&heard.message),
        reason: text(&heard.reason),
        signal: (1..=64).contains(&signal).then_some(signal),
        started_at: time(heard.started_ms),
    }
}

fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn id(heard: &AgentState) -> Option<String> {
    text(&heard.id).map(|id| format!("containerd://{id}"))
}

fn state(heard: &AgentState) -> ContainerState {
    match heard.phase() {
        ContainerPhase::Running => ContainerState {
            running: Some(ContainerStateRunning {
                started_at: time(heard.started_ms),
            }),
            ..ContainerState::default()
        },
        ContainerPhase::Ended => ContainerState {
            terminated: Some(terminated(heard)),
            ..ContainerState::default()
        },
        ContainerPhase::Waiting | ContainerPhase::Unspecified => ContainerState {
            waiting: Some(ContainerStateWaiting {
                message: text(&heard.message),
                reason: text(&heard.reason),
            }),
            ..ContainerState::default()
        },
    }
}

fn container_status(
    container: &Container,
    told: &StatusInputs<'_>,
    before: Option<&[ContainerStatus]>,
) -> ContainerStatus {
    let all = told.group.map(|group| group.containers.as_slice());
    let heard = all
        .unwrap_or_default()
        .iter()
        .find(|it| it.name == container.name);
    let known = before
        .unwrap_or_default()
        .iter()
        .find(|it| it.name == container.name);
    let Some(heard) = heard else {
        return known.cloned().unwrap_or_else(|| ContainerStatus {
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
    let last = heard.before.as_deref().map(state);
    ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        image_id: heard.image_id.clone(),
        container_id: id(heard).or_else(|| heard.before.as_deref().and_then(id)),
        ready: heard.ready,
        started: Some(heard.started),
        restart_count: i32::try_from(heard.restarts).unwrap_or(i32::MAX),
        state: Some(state(heard)),
        // That of an earlier run stays; the API server writes none as an empty one.
        last_state: last.or_else(|| known?.last_state.clone()),
        resources: known.and_then(|known| known.resources.clone()),
        allocated_resources: known.and_then(|known| known.allocated_resources.clone()),
        ..ContainerStatus::default()
    }
}

/// Refines `ContainerCreating` to the kubelet's reason for a missing object or pending init
/// containers.
fn say_why_it_waits(status: &mut ContainerStatus, has_steps: bool, lacks: Option<&Missing>) {
    let state = status.state.as_mut();
    let waiting = state.and_then(|state| state.waiting.as_mut());
    let Some(waiting) = waiting.filter(|it| it.reason.as_deref() == Some(CREATING)) else {
        return;
    };
    let is_it = |lacks: &&Missing| lacks.container.as_deref() == Some(&*status.name);
    if let Some(lacks) = lacks.filter(is_it) {
        waiting.reason = Some("CreateContainerConfigError".to_owned());
        waiting.message = Some(lacks.why.clone());
    } else if has_steps {
        waiting.reason = Some("PodInitializing".to_owned());
    }
}

fn ended(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

fn runs(status: &ContainerStatus) -> bool {
    let state = status.state.as_ref();
    state.is_some_and(|state| state.running.is_some())
}

/// Whether all init containers have succeeded and all sidecars have started.
fn is_initialized(spec: &PodSpec, steps: &[ContainerStatus]) -> bool {
    let all = spec.init_containers.iter().flatten().zip(steps);
    all.into_iter().all(|(step, status)| {
        if is_sidecar(step) {
            status.started == Some(true)
        } else {
            ended(status).is_some_and(|end| end.exit_code == 0)
        }
    })
}

fn phase(
    (pod, spec): (&Pod, &PodSpec),
    steps: &[ContainerStatus],
    containers: &[ContainerStatus],
    ending: Option<&TaskUpdate>,
    is_over: bool,
) -> &'static str {
    let has_failed = |status: &ContainerStatus| ended(status).is_some_and(|end| end.exit_code != 0);
    if is_over {
        // What never ran has not succeeded, and neither has what was ended on the way.
        let all_good = containers
            .iter()
            .all(|status| ended(status).is_some_and(|end| end.exit_code == 0));
        let is_good = ending.is_none_or(|ending| {
            let is_asked =
                pod.metadata.deletion_timestamp.is_some() && ending.phase == TaskPhase::Killed;
            ending.phase == TaskPhase::Finished || is_asked
        });
        return if all_good && is_good {
            "Succeeded"
        } else {
            "Failed"
        };
    }
    let never = spec.restart_policy.as_deref() == Some("Never");
    // A sidecar is restarted, or stopped at the end; its exit code decides nothing.
    let mut init = spec.init_containers.iter().flatten().zip(steps);
    if never && init.any(|(step, status)| !is_sidecar(step) && has_failed(status)) {
        return "Failed";
    }
    let was_there = |status: &&ContainerStatus| {
        let last = status.last_state.as_ref();
        runs(status)
            || ended(status).is_some()
            || last.is_some_and(|last| last.terminated.is_some())
    };
    // One that was there once is no reason to call the pod new again.
    let is_begun = is_initialized(spec, steps) || containers.iter().any(|it| was_there(&it));
    if is_begun && containers.iter().filter(was_there).count() == containers.len() {
        "Running"
    } else {
        "Pending"
    }
}

/// The reason and message of a failed pod.
fn why(ending: &TaskUpdate) -> (Option<String>, Option<String>) {
    let reason = match ending.reason {
        Some(Code::TimeLimit) => "DeadlineExceeded",
        Some(Code::Evicted) => "Evicted",
        Some(Code::ExitCode | Code::Signal) | None => return (None, text(&ending.message)),
        Some(code) => code.as_str(),
    };
    (Some(reason.to_owned()), text(&ending.message))
}

/// A reason and a sentence.
type Fault = (&'static str, String);

fn names<'a>(all: impl Iterator<Item = &'a ContainerStatus>) -> String {
    let names: Vec<&str> = all.map(|status| &*status.name).collect();
    format!("[{}]", names.join(" "))
}

/// Why the containers of a pod are not ready, if so.
fn unready(spec: &PodSpec, (steps, containers, phase): Statuses<'_>) -> Option<Fault> {
    match phase {
        "Succeeded" => return Some(("PodCompleted", String::new())),
        "Failed" => return Some(("PodFailed", String::new())),
        _ => {}
    }
    let beside = spec.init_containers.iter().flatten().zip(steps);
    let beside = beside
        .filter(|(step, _)| is_sidecar(step))
        .map(|(_, status)| status);
    let unready: Vec<&ContainerStatus> = containers
        .iter()
        .chain(beside)
        .filter(|status| !status.ready)
        .collect();
    let text = format!(
        "containers with unready status: {}",
        names(unready.iter().copied())
    );
    (!unready.is_empty()).then_some(("ContainersNotReady", text))
}

/// Why the pod's readiness gates are not satisfied, if so.
fn gated(spec: &PodSpec, known: &[PodCondition]) -> Option<Fault> {
    let is_open = |gate: &&String| {
        let mut known = known.iter().filter(|condition| condition.type_ == **gate);
        !known.any(|condition| condition.status == "True")
    };
    let gates = spec.readiness_gates.iter().flatten();
    let gates: Vec<&String> = gates
        .map(|gate| &gate.condition_type)
        .filter(is_open)
        .collect();
    let text = format!("conditions of readiness gates are not True: {gates:?}");
    (!gates.is_empty()).then_some(("ReadinessGatesNotReady", text))
}

type Statuses<'a> = (&'a [ContainerStatus], &'a [ContainerStatus], &'a str);

fn conditions(
    pod: &Pod,
    spec: &PodSpec,
    told: &StatusInputs<'_>,
    all: Statuses<'_>,
) -> Vec<PodCondition> {
    let (steps, _, phase) = all;
    let before = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone());
    let mut conditions = before.unwrap_or_default();
    let has_sandbox = told
        .group
        .is_some_and(|group| group.ready_ms > 0 && !group.over)
        && !told.update.is_some_and(TaskUpdate::is_terminal);
    let is_initialized = phase == "Succeeded" || is_initialized(spec, steps);
    let is_open = |status: &&ContainerStatus| ended(status).is_none_or(|end| end.exit_code != 0);
    let incomplete = names(steps.iter().filter(is_open));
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
        set(&mut conditions, kind, fault, (told, pod));
    }
    // By this a Job knows that the end is not the pod's fault. The Eviction API sets it by itself.
    let is_evicted = told
        .update
        .is_some_and(|it| it.reason == Some(Code::Evicted));
    if is_evicted
        && !conditions
            .iter()
            .any(|it| it.type_ == DISRUPTED && it.status == "True")
    {
        set(&mut conditions, DISRUPTED, None, (told, pod));
    }
    if let Some(update) = told
        .update
        .filter(|update| update.phase == TaskPhase::Running)
    {
        let fault = (update.reason == Some(Code::DeviceGone))
            .then(|| ("DeviceFailed", update.message.clone()));
        if fault.is_some() || conditions.iter().any(|it| it.type_ == DEVICES) {
            set(&mut conditions, DEVICES, fault, (told, pod));
        }
    }
    conditions
}

/// Puts a condition in its place; the time of its last change is kept where nothing changes.
fn set(
    all: &mut Vec<PodCondition>,
    kind: &str,
    fault: Option<Fault>,
    (told, pod): (&StatusInputs<'_>, &Pod),
) {
    let status = if fault.is_none() { "True" } else { "False" };
    let (reason, message) = fault.unwrap_or_default();
    let known = all.iter_mut().find(|condition| condition.type_ == kind);
    let since = known.as_ref().filter(|known| known.status == status);
    let since = since.and_then(|known| known.last_transition_time.clone());
    let new = PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: text(reason),
        message: text(&message),
        last_transition_time: since.or_else(|| time(told.now_ms)),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    match known {
        Some(known) => *known = new,
        None => all.push(new),
    }
}
