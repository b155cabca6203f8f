//! Keeps the cordon of each Node and the drain of its agent in step.
//!
//! With placeholders, a cordon only deactivates the agent. The drain begins when `kubectl drain`
//! evicts the node's placeholder.
//!
//! Each side records whether it only follows the other: the Node in an annotation, and the masters
//! in the drain. A state that follows is undone with its cause and is never a cause itself, so the
//! loop needs no memory and cannot oscillate.

use std::error::Error;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use mete_client::admin::admin;
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::{CordonNodeRequest, Node as Agent};
use mete_sdk::Connection;
use serde_json::json;
use tonic::transport::Channel;

use super::KubeletBackend;
use crate::util::ignore_stale;

/// Node annotation: the cordon follows a drain of the agent.
const CORDONED: &str = "mete/cordoned";

/// Minimum and maximum interval between two passes. It grows with the time that listing takes.
const SYNC_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

const RESUME_PAUSE: Duration = Duration::from_millis(100);

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

type Failure = Box<dyn Error + Send + Sync>;

/// The next change for a Node and its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    SetCordon(bool),
    Deactivate,
    /// Evicts the tasks after this time.
    Drain(Duration),
    /// Ends both.
    Resume,
}

/// Follows the paired agents on whichever master leads.
pub(super) async fn run(backend: &KubeletBackend) {
    let mut connection = backend.shared.session.connection();
    loop {
        let current = connection.borrow_and_update().clone();
        let work = async {
            if let Connection::Connected { address } = &current
                && let Err(error) = follow(backend, address).await
            {
                tracing::warn!(%error, "cannot list the paired agents; retrying");
            }
            tokio::time::sleep(SYNC_INTERVAL.1).await;
        };
        tokio::select! {
            () = work => {}
            Ok(()) = connection.changed() => {}
        }
    }
}

async fn follow(backend: &KubeletBackend, address: &str) -> Result<(), Failure> {
    let shared = &backend.shared;
    let mut masters = admin(shared.config.session.dial.dial(address).await?);
    let (shortest, longest) = SYNC_INTERVAL;
    loop {
        let started_at = Instant::now();
        let config = &shared.config;
        let task_usage = config.placeholders.is_some() || !config.cordon_taints.is_empty();
        let refresh = backend.paired.refresh(&mut masters, task_usage);
        tokio::time::timeout(CALL_TIMEOUT, refresh).await??;
        backend.placeholders.wake();
        let mut pause = (started_at.elapsed() * 20).clamp(shortest, longest);
        let nodes = shared.watched.get().map(|watched| watched.nodes());
        for node in nodes.unwrap_or_default() {
            let name = node.name_any();
            let Some(agent) = backend.paired.get(&name) else {
                continue;
            };
            match sync(backend, &mut masters, &node, &agent).await {
                // A drain that seems to last would hide the next eviction of a placeholder.
                Ok(Some(Step::Resume)) => pause = RESUME_PAUSE,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, node = name, "cannot pass on a cordon or drain; retrying");
                    pause = longest;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether a Node has a taint with one of these keys.
fn is_tainted(node: &Node, keys: &[String]) -> bool {
    let mut taints = node.spec.iter().flat_map(|it| &it.taints).flatten();
    taints.any(|it| it.effect != "PreferNoSchedule" && keys.contains(&it.key))
}

/// `grace` is the time that the tasks get if the Node is cordoned; `None` if they may stay.
fn next_step(
    node: &Node,
    agent: &Agent,
    grace: Option<Duration>,
    is_tainted: bool,
) -> Option<Step> {
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    if agent.drain_deadline_ms.is_some() && !agent.drained_by_cordon {
        (!is_cordoned).then_some(Step::SetCordon(true))
    } else if node.annotations().contains_key(CORDONED) {
        Some(Step::SetCordon(false))
    } else if !is_cordoned && is_tainted && !agent.drained_by_cordon {
        agent.deactivation.is_none().then_some(Step::Deactivate)
    } else if !is_cordoned {
        let is_deactivated = agent.deactivation.as_ref().is_some_and(|it| it.by_cordon);
        (agent.drained_by_cordon || is_deactivated).then_some(Step::Resume)
    } else if agent.drained_by_cordon {
        None
    } else {
        let deactivate = agent.deactivation.is_none().then_some(Step::Deactivate);
        grace.map(Step::Drain).or(deactivate)
    }
}

async fn sync(
    backend: &KubeletBackend,
    masters: &mut AdminServiceClient<Channel>,
    node: &Node,
    agent: &Agent,
) -> Result<Option<Step>, Failure> {
    let shared = &backend.shared;
    let longest = shared.config.cordon_grace;
    let grace = match agent
        .task_usage
        .as_ref()
        .and(shared.config.placeholders.as_ref())
    {
        Some(_) => backend.placeholders.drain_grace(&node.name_any()),
        None => Some(longest),
    };
    let grace = grace.map(|it| it.min(longest));
    let is_tainted = is_tainted(node, &shared.config.cordon_taints);
    let step = next_step(node, agent, grace, is_tainted);
    match step {
        None => {}
        Some(Step::SetCordon(cordoned)) => {
            // The version keeps a cordon that an operator has just set from being marked as ours.
            let patch = Patch::Merge(json!({
                "metadata": {
                    "resourceVersion": node.resource_version(),
                    "annotations": { CORDONED: cordoned.then_some("by mete node drain") },
                },
                "spec": { "unschedulable": cordoned },
            }));
            let nodes: Api<Node> = Api::all(shared.client.clone());
            let name = node.name_any();
            ignore_stale(nodes.patch(&name, &PatchParams::default(), &patch).await)?;
        }
        Some(step @ (Step::Deactivate | Step::Drain(_) | Step::Resume)) => {
            let within = if let Step::Drain(grace) = step {
                grace
            } else {
                longest
            };
            let request = CordonNodeRequest {
                node: agent.agent_id.clone(),
                cordoned: step != Step::Resume,
                within_ms: within.as_millis().try_into()?,
                keeps_tasks: step == Step::Deactivate || step == Step::Resume && is_tainted,
            };
            tokio::time::timeout(CALL_TIMEOUT, masters.cordon_node(request)).await??;
        }
    }
    Ok(step)
}

#[cfg(test)]
mod tests {
    use super::Step::{Drain, Resume, SetCordon};
    use super::*;

    #[test]
    fn undoes_only_mirrored_states() {
        let agents = [(None, false), (Some(1), true), (Some(1), false)];
        let agents = agents.map(|(drain_deadline_ms, drained_by_cordon)| Agent {
            drain_deadline_ms,
            drained_by_cordon,
            ..Agent::default()
        });
        // The steps without a drain, with a cordon's, and with an operator's.
        let steps = |unschedulable: bool, annotation: &str| {
            let node = json!({
                "metadata": { "annotations": { annotation: "" } },
                "spec": { "unschedulable": unschedulable },
            });
            let node: Node = serde_json::from_value(node).expect("a Node");
            agents
                .each_ref()
                .map(|agent| next_step(&node, agent, Some(Duration::ZERO), false))
        };
        let (cordon, uncordon) = (Some(SetCordon(true)), Some(SetCordon(false)));
        assert_eq!(steps(false, "other"), [None, Some(Resume), cordon]);
        assert_eq!(
            steps(true, "other"),
            [Some(Drain(Duration::ZERO)), None, None]
        );
        assert_eq!(steps(true, CORDONED), [uncordon, uncordon, None]);
        assert_eq!(steps(false, CORDONED), [uncordon, uncordon, cordon]);
    }
}
