//! The framework's part of `mete why pod`: a pod's unsupported fields, the scheduler's message, and
//! the name of its claim. The command combines this with the masters' answer.
//!
//! The extender's listener serves it as `GET /pods/NAMESPACE/NAME`, and [`ask`] is the client. Where
//! users cannot call that listener, [`read`] gets the pod from the API server, and [`mention`] finds
//! its claim at the masters.

mod names;

use std::time::Duration;

use axum::http::StatusCode;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::config::KubeConfigOptions;
use kube::{Api, Client, ResourceExt as _};
pub use mete_proto::kubelet::SCHEDULER_LABEL;
use mete_sdk::Code;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

pub(crate) use self::names::name_pods;
pub use self::names::{Mention, mention};
use crate::pod::fields::{is_finished, is_waiting, node_of, volume_claim_names};
use crate::pod::{NodeInfo, shape_of, task_of};

/// The label of a framework that serves this endpoint.
pub const SERVES: (&str, &str) = (mete_client::admin::SERVES_LABEL, "pods");

const DEFAULT_SCHEDULER: &str = "default-scheduler";

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A working kubelet reports a pod's end within this time after its grace period.
const STOP_DELAY_SECONDS: i64 = 10;

const MAX_BODY_LEN: usize = 1 << 20;

/// What the framework knows about a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// "Pending", "Running", "Succeeded", "Failed".
    pub phase: String,
    /// The pod's node; `None` while it is pending.
    pub node: Option<String>,
    /// The node does not belong to mete.
    #[serde(default)]
    pub is_elsewhere: bool,
    /// The claim that counts the pod while it is pending.
    pub claim: Option<String>,
    /// Why it is not running, most relevant first.
    pub obstacles: Vec<Obstacle>,
    /// The names of its persistent volume claims.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// It waits while pods of an earlier revision of its Deployment run.
    #[serde(default)]
    pub is_surge: bool,
}

/// One obstacle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// Stable code.
    pub code: String,
    /// The explanation.
    pub detail: String,
}

/// Why [`ask`] or [`read`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unknown {
    /// There is no such pod.
    #[error("there is no such pod")]
    NoPod,
    /// The framework or the API server does not answer.
    #[error("{0}")]
    Away(String),
}

/// Reads a pod with the user's kubeconfig, and returns what follows from the object alone.
/// `scheduler` is the framework's [`SCHEDULER_LABEL`].
///
/// # Errors
/// See [`Unknown`].
pub async fn read(scheduler: Option<&str>, namespace: &str, name: &str) -> Result<Known, Unknown> {
    let unavailable = |why: &dyn std::fmt::Display| Unknown::Away(why.to_string());
    let is_plain = |ch: char| ch.is_ascii_alphanumeric() || "-.".contains(ch);
    let is_name =
        |text: &str| text.starts_with(char::is_alphanumeric) && text.chars().all(is_plain);
    if !is_name(namespace) || !is_name(name) {
        return Err(Unknown::NoPod);
    }
    let config = kube::Config::from_kubeconfig(&KubeConfigOptions::default()).await;
    let client = Client::try_from(config.map_err(|error| unavailable(&error))?);
    let pods: Api<Pod> = Api::namespaced(client.map_err(|error| unavailable(&error))?, namespace);
    let found = tokio::time::timeout(CALL_TIMEOUT, pods.get_opt(name)).await;
    let found = found.map_err(|_elapsed| unavailable(&"the API server timed out"))?;
    let pod = found
        .map_err(|error| unavailable(&error))?
        .ok_or(Unknown::NoPod)?;
    let is_virtual = scheduler.is_none();
    let is_surge = tokio::time::timeout(CALL_TIMEOUT, is_surge(&pods, &pod)).await;
    Ok(Known {
        is_surge: is_surge == Ok(Some(true)),
        ..describe(&pod, scheduler.unwrap_or(DEFAULT_SCHEDULER), is_virtual)
    })
}

/// See [`Known::is_surge`]. `None` if the pod is of no Deployment, or the others cannot be listed.
async fn is_surge(pods: &Api<Pod>, pod: &Pod) -> Option<bool> {
    const REVISION: &str = "pod-template-hash";
    let own = pod.labels().get(REVISION).filter(|_| is_waiting(pod))?;
    let deployment = |pod: &Pod| {
        let name = pod.metadata.generate_name.as_ref()?.strip_suffix('-')?;
        Some(name.strip_suffix(pod.labels().get(REVISION)?)?.to_owned())
    };
    let name = deployment(pod)?;
    let others = ListParams::default()
        .labels(&format!("{REVISION},{REVISION}!={own}"))
        .fields("status.phase=Running");
    let others = pods.list(&others).await.ok()?;
    Some(others.iter().filter_map(deployment).any(|it| it == name))
}

pub(crate) fn describe(pod: &Pod, scheduler: &str, is_virtual: bool) -> Known {
    let phase = pod.status.as_ref().and_then(|status| status.phase.clone());
    Known {
        phase: phase.unwrap_or_else(|| "Pending".to_owned()),
        node: node_of(pod).map(str::to_owned),
        obstacles: obstacles(pod, scheduler, is_virtual),
        volumes: volume_claim_names(pod).collect(),
        ..Known::default()
    }
}

fn obstacle(code: Code, detail: impl Into<String>) -> Obstacle {
    Obstacle {
        code: code.as_str().to_owned(),
        detail: detail.into(),
    }
}

/// The obstacles that follow from a pod's spec and status.
fn obstacles(pod: &Pod, scheduler: &str, is_virtual: bool) -> Vec<Obstacle> {
    let mut all = status_obstacles(pod);
    let (Some(spec), false) = (&pod.spec, is_finished(pod)) else {
        return all;
    };
    if let Some(due) = &pod.metadata.deletion_timestamp {
        all.push(obstacle(Code::Ending, "the pod is being deleted"));
        let is_overdue = Timestamp::now().as_second() > due.0.as_second() + STOP_DELAY_SECONDS;
        all.extend(node_of(pod).filter(|_| is_overdue).map(|node| {
            let text = format!(
                "the kubelet has not stopped the pod within its grace period; see kubectl describe \
                 node {node}"
            );
            obstacle(Code::NotReady, text)
        }));
    }
    if node_of(pod).is_some() {
        return all;
    }
    let gates = spec.scheduling_gates.iter().flatten();
    let gates: Vec<&str> = gates.map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        let text = format!("the pod has scheduling gates: {}", gates.join(", "));
        all.push(obstacle(Code::Held, text));
    }
    let used = spec.scheduler_name.as_deref().unwrap_or(DEFAULT_SCHEDULER);
    if is_waiting(pod) && used != scheduler {
        let text =
            format!("mete does not schedule the pod: its schedulerName is {used}, not {scheduler}");
        // The other scheduler's message is the reason, if it has tried the pod.
        let refusal = scheduler_obstacle(pod);
        let hint = match refusal.is_some() || is_virtual || used == DEFAULT_SCHEDULER {
            true => String::new(),
            false => format!(
                "; if that scheduler does not run, install mete with --replace-scheduler {used} and \
                 recreate the pod"
            ),
        };
        all.extend(refusal);
        all.push(obstacle(Code::Unsupported, text + &hint));
        return all;
    }
    match shape_of(pod) {
        // A kubelet supports every field.
        _ if !is_virtual => {}
        Err(why) => all.push(obstacle(Code::Invalid, why.to_string())),
        Ok(_) => {
            let unsupported = task_of(pod, &NodeInfo::default()).err();
            let unsupported = unsupported.into_iter().flatten();
            all.extend(unsupported.map(|it| obstacle(Code::Unsupported, it.to_string())));
        }
    }
    all.extend(scheduler_obstacle(pod));
    all
}

/// The reasons in a pod's status why it failed or its containers wait.
fn status_obstacles(pod: &Pod) -> Vec<Obstacle> {
    let Some(status) = &pod.status else {
        return Vec::new();
    };
    let init_containers = status.init_container_statuses.iter().flatten();
    let containers = init_containers.chain(status.container_statuses.iter().flatten());
    let failed = containers.clone().filter_map(|one| {
        let ended = one.state.as_ref()?.terminated.as_ref()?;
        let (name, code) = (&one.name, ended.exit_code);
        let reason = ended.reason.as_deref().unwrap_or("Error");
        let text = format!("container {name} exited with code {code} ({reason})");
        (code != 0 && is_finished(pod)).then(|| obstacle(Code::ExitCode, text))
    });
    let waiting = containers.filter_map(|one| {
        let waiting = one.state.as_ref()?.waiting.as_ref()?;
        let reason = waiting
            .reason
            .as_deref()
            .filter(|it| !["ContainerCreating", "PodInitializing"].contains(it))?;
        let text = waiting.message.as_deref().unwrap_or_default();
        Some(obstacle(
            Code::NotReady,
            format!("container {}: {reason} {text}", one.name),
        ))
    });
    let refused = status.reason.as_ref().zip(status.message.as_ref());
    let refused =
        refused.map(|(reason, text)| obstacle(Code::AlreadyTerminal, format!("{reason}: {text}")));
    refused
        .filter(|_| is_finished(pod))
        .into_iter()
        .chain(failed)
        .chain(waiting)
        .collect()
}

/// The scheduler's message. Its first reason code is the extender's answer; without one, the
/// scheduler's own filters rejected the pod.
fn scheduler_obstacle(pod: &Pod) -> Option<Obstacle> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    let scheduled = conditions.iter().find(|it| it.type_ == "PodScheduled")?;
    let message = scheduled.message.as_deref().filter(|it| !it.is_empty())?;
    let words = message.split(|ch: char| !ch.is_ascii_uppercase() && ch != '_');
    let mut codes = words.filter(|word| word.len() > 3).map(str::parse::<Code>);
    let code = codes.find_map(Result::ok).unwrap_or(Code::Constrained);
    Some(obstacle(code, format!("the scheduler says: {message}")))
}

/// Asks the framework that serves at `address`, a `host:port`.
///
/// # Errors
/// See [`Unknown`].
pub async fn ask(address: &str, namespace: &str, name: &str) -> Result<Known, Unknown> {
    let unavailable = |why: &dyn std::fmt::Display| Unknown::Away(format!("{address}: {why}"));
    let call = async {
        let stream = TcpStream::connect(address).await;
        let stream = TokioIo::new(stream.map_err(|error| unavailable(&error))?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
            .await
            .map_err(|error| unavailable(&error))?;
        mete_client::spawn(connection);
        let part =
            |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let request = hyper::Request::get(format!("/pods/{}/{}", part(namespace), part(name)))
            .header("host", address)
            .body(Empty::<Bytes>::new())
            .map_err(|error| unavailable(&error))?;
        let response = sender.send_request(request).await;
        let response = response.map_err(|error| unavailable(&error))?;
        match response.status() {
            StatusCode::NOT_FOUND => return Err(Unknown::NoPod),
            status if !status.is_success() => return Err(unavailable(&status)),
            _ => {}
        }
        let body = Limited::new(response.into_body(), MAX_BODY_LEN)
            .collect()
            .await;
        let body = body.map_err(|error| unavailable(&error))?.to_bytes();
        serde_json::from_slice(&body).map_err(|error| unavailable(&error))
    };
    let result = tokio::time::timeout(CALL_TIMEOUT, call).await;
    result.unwrap_or_else(|_elapsed| Err(unavailable(&"timed out")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn codes(spec: serde_json::Value, message: &str) -> Vec<String> {
        let pod = json!({ "metadata": {}, "spec": spec, "status": { "conditions": [
            { "type": "PodScheduled", "status": "False", "message": message },
        ]}});
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        let all = obstacles(&pod, DEFAULT_SCHEDULER, true).into_iter();
        all.map(|obstacle| obstacle.code).collect()
    }

    #[test]
    fn lists_obstacles_of_pending_pod() {
        let plain = json!({ "containers": [] });
        assert!(codes(plain.clone(), "").is_empty());
        let message = "0/2 nodes are available: 1 QUOTA_LIMIT: kubernetes has 2 cpu, 1 other.";
        assert_eq!(codes(plain.clone(), message), ["QUOTA_LIMIT"]);
        let message = "0/2 nodes are available: 2 node(s) had untolerated taint(s).";
        assert_eq!(codes(plain, message), ["CONSTRAINED"]);
        let claimed = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
        let gated = json!({ "containers": [], "schedulingGates": [{ "name": "a/b" }],
            "volumes": [claimed] });
        assert_eq!(codes(gated, ""), ["HELD", "UNSUPPORTED"]);
        let others = json!({ "containers": [], "schedulerName": "own" });
        assert_eq!(codes(others.clone(), ""), ["UNSUPPORTED"]);
        assert_eq!(codes(others, message), ["CONSTRAINED", "UNSUPPORTED"]);
    }
}
