//! Binds a pod to a kubelet's node: checks the admission, commits the grant, waits until the agent
//! has set cores and devices aside, and posts the Binding.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::{Code, Launch, RunId, TaskPhase};
use tokio::time::{Instant, sleep, timeout};

use super::KubeletBackend;
use super::filter::pair;
use super::needs::Needs;
use super::pods::{launch_of, may_pin};
use super::{placeholders, unpaired};
use crate::backend::BindRequest;
use crate::bind::{commit, post_granted, release, unbound_pod};
use crate::dra::add_claims;
use crate::error::Refusal;
use crate::pod::fields::uid_of;
use crate::shared::Shared;

/// Below the scheduler's timeout, after which it no longer counts the pod on the node.
const GRANT_TIMEOUT: Duration = Duration::from_secs(20);

/// A grant rescinds the offers in its way, so the view can lack their resources for this long.
const VIEW_LAG: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn bind(backend: &KubeletBackend, request: &BindRequest) -> Result<(), Refusal> {
    let shared = &backend.shared;
    if let Some(pod) = shared.pods.get(&request.uid) {
        if !backend.has_agent(&request.node) && unpaired::may_place(shared, &pod) {
            return unpaired::bind(backend, &pod, request).await;
        }
        backend.gangs.barrier(&pod, &request.node).await?;
    }
    let _guard = shared.grants.lock(&request.uid).await;
    let Some(pod) = unbound_pod(shared, request).await? else {
        return Ok(());
    };
    let run = reserve(backend, &pod, &request.node).await?;
    // After a failure the pod counts on the node until its next attempt, since it may be bound.
    let posted = post_granted(shared, &pod, request, &run).await;
    posted.inspect_err(|why| {
        backend.refused.insert(request, why);
        shared.requests.invalidate();
    })
}

/// Builds the launch for a pod that mete places, with the devices of its ResourceClaims.
pub(super) async fn build_launch(
    shared: &Shared,
    pod: &Pod,
    run: &RunId,
    node: &str,
) -> Result<Launch, Refusal> {
    let launch = launch_of(shared, pod, run, node, may_pin(&shared.config, pod));
    add_claims(shared, pod, node, launch).await
}

pub(super) async fn reserve(
    backend: &KubeletBackend,
    pod: &Pod,
    node: &str,
) -> Result<RunId, Refusal> {
    let shared = &backend.shared;
    let uid = uid_of(pod);
    let reserved = timeout(GRANT_TIMEOUT, async {
        assume(backend, pod, node)?;
        let run = grant(backend, pod, node).await?;
        backend.pending.release(uid);
        until_prepared(shared, &run).await?;
        let admitted = placeholders::until_room(backend, node, pod).await;
        if admitted.is_err() {
            release(shared, &run, "another scheduler has taken the pod's room").await;
        }
        admitted.map(|()| run)
    });
    let timed_out = |_| {
        Err(Refusal::new(
            Code::TimedOut,
            "the masters or the node have not confirmed the pod's grant yet",
        ))
    };
    reserved.await.unwrap_or_else(timed_out).inspect_err(|why| {
        backend.pending.release(uid);
        backend.usage.lock().remove_unbound(uid);
        let is_quota = matches!(
            why.code,
            Some(Code::QuotaLimit | Code::QuotaBorrowExhausted | Code::Order)
        );
        if is_quota && shared.pods.get(uid).is_some() {
            backend.pending.set_over_quota(uid, why.clone());
        }
    })
}

/// Checks the kubelet's admission and counts the pod on the node, in one step.
pub(super) fn assume(backend: &KubeletBackend, pod: &Pod, name: &str) -> Result<(), Refusal> {
    let shared = &backend.shared;
    let (uid, needs) = (uid_of(pod), Needs::of(shared, pod)?);
    {
        let (capacity, mut usage) = (shared.capacity.lock(), backend.usage.lock());
        let (node, node_capacity) = pair(shared, &capacity, name)?;
        usage.remove_unbound(uid);
        needs.admit(&node, &node_capacity.agent, |resource| {
            usage.requested(name, resource).all
        })?;
        usage.insert(uid, pod, name);
    }
    backend.pending.hold(uid, needs, &[name]);
    if shared.pods.get(uid).is_none() {
        return Err(Refusal::new(Code::NotFound, "the pod was deleted"));
    }
    Ok(())
}

async fn grant(backend: &KubeletBackend, pod: &Pod, node: &str) -> Result<RunId, Refusal> {
    let started_at = Instant::now();
    loop {
        let granted = commit(backend, pod, node).await;
        let is_short = matches!(
            granted.as_ref().err().and_then(|why| why.code),
            Some(Code::CpuShort | Code::CoresShort | Code::MemoryShort | Code::DeviceShort)
        );
        if !is_short || started_at.elapsed() > VIEW_LAG {
            return granted;
        }
        backend.shared.capacity.request_refresh();
        sleep(VIEW_LAG / 10).await;
    }
}

/// The agent must know a pod's cores and devices before the kubelet starts it.
async fn until_prepared(shared: &Shared, run: &RunId) -> Result<(), Refusal> {
    while let Some(info) = shared.session.run(run).filter(|it| !it.phase.is_terminal()) {
        let is_plain = info.resources.cores.is_empty() && info.resources.devices.is_empty();
        if is_plain || info.phase == TaskPhase::Running {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    // The session learns of the end just before the event loop does.
    sleep(POLL_INTERVAL).await;
    let end = shared.runs.reported(run.task.as_str());
    let why = end.and_then(|end| Some(Refusal::new(end.reason?, end.message)));
    Err(why.unwrap_or_else(|| Refusal::new(Code::AlreadyTerminal, "the pod's grant has ended")))
}
