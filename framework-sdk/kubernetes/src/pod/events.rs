//! Derives Kubernetes events from changes in a pod's container statuses, in the kubelet's wording.

use k8s_openapi::api::core::v1::{ContainerStateWaiting, ContainerStatus, PodStatus};

/// Why a pod's first container waits while the agent retries its sandbox, and the event's reason.
const NO_SANDBOX: &str = "FailedCreatePodSandBox";

/// One event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEvent {
    /// `Started`, `BackOff`, `Failed` or `FailedCreatePodSandBox`.
    pub reason: &'static str,
    /// The event's message.
    pub text: String,
    /// Whether its type is `Warning`.
    pub is_warning: bool,
}

fn statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let init_containers = status.init_container_statuses.iter().flatten();
    let ephemeral = status.ephemeral_container_statuses.iter().flatten();
    init_containers
        .chain(status.container_statuses.iter().flatten())
        .chain(ephemeral)
}

/// The events for the change between two pod statuses.
#[must_use]
pub fn events_of(before: Option<&PodStatus>, now: &PodStatus) -> Vec<PodEvent> {
    let event = |now: &ContainerStatus| {
        let mut previous = before.into_iter().flat_map(statuses);
        let before = previous.find(|status| status.name == now.name);
        event_of(before, now)
    };
    statuses(now).filter_map(event).collect()
}

fn event_of(before: Option<&ContainerStatus>, now: &ContainerStatus) -> Option<PodEvent> {
    let name = &now.name;
    let state = now.state.as_ref()?;
    if let Some(waiting) = &state.waiting {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        let last = before.and_then(|before| before.state.as_ref()?.waiting.as_ref());
        // Each failed attempt at a sandbox has another message.
        let is_same = |last: &ContainerStateWaiting| match reason {
            NO_SANDBOX => last == waiting,
            reason => last.reason.as_deref() == Some(reason),
        };
        if last.is_some_and(is_same) {
            return None;
        }
        let text = waiting.message.as_deref().unwrap_or_default();
        let (reason, text) = match reason {
            "" | "ContainerCreating" | "PodInitializing" => return None,
            "CrashLoopBackOff" => (
                "BackOff",
                format!("Back-off restarting failed container {name}"),
            ),
            NO_SANDBOX => (NO_SANDBOX, format!("Failed to create pod sandbox: {text}")),
            "ImagePullBackOff" => ("BackOff", format!("Back-off pulling image: {text}")),
            reason => ("Failed", format!("Container {name}: {reason}: {text}")),
        };
        return Some(PodEvent {
            reason,
            text,
            is_warning: true,
        });
    }
    let id = now.container_id.as_ref()?;
    let is_known = before.and_then(|before| before.container_id.as_ref()) == Some(id);
    (!is_known).then(|| PodEvent {
        reason: "Started",
        text: format!("Started container {name}"),
        is_warning: false,
    })
}
