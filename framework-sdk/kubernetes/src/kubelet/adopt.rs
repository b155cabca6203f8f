//! Enters a pod in the ledger that is already on a node: others placed it, it is older than mete,
//! or its run was lost. The masters accept such a grant without room or quota, and preempt borrowed
//! work if it overcommits the node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use mete_proto::kubelet::NRI_LABEL;
use mete_sdk::{Code, Grant, Launch, Resources, RunId, Shape, Spot};

use super::KubeletBackend;
use super::pods::launch_of;
use crate::bind::{send, verdict};
use crate::capacity::Chosen;
use crate::dra;
use crate::error::Refusal;
use crate::pod::Accounted;
use crate::shared::Shared;

/// Without `with_exclusive`, or if they are taken, the pod gets no cores, devices or huge pages.
pub(super) async fn adopt(
    backend: &KubeletBackend,
    pod: &Pod,
    (run, node): (&RunId, &str),
    with_exclusive: bool,
) -> Result<(), Refusal> {
    let shared = &backend.shared;
    let shape = Accounted::new(pod, false)
        .shape()
        .map_err(|why| Refusal::new(Code::Invalid, why))?;
    let Some(plain) = backend.paired.spot(node, amounts(&shape)) else {
        return Ok(());
    };
    let chosen = dra::chosen(shared, pod, node).await;
    // The agent prepares a ResourceClaim only for a run that holds its devices.
    let needs_exclusive = dra::has_claims(shared, pod)
        && pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Pending")
        && !chosen.as_ref().is_ok_and(|it| it.devices.is_empty());
    let chosen = chosen.ok().filter(|_| with_exclusive || needs_exclusive);
    let named = chosen.and_then(|chosen| reserve_exclusive(shared, (run, node), &chosen));
    if needs_exclusive && named.is_none() {
        return Err(Refusal::new(
            Code::NamesTaken,
            "the devices of the pod's ResourceClaims are not free",
        ));
    }
    // Nothing may be preempted for a pod that the kubelet is about to reject.
    let is_admitted = pod
        .status
        .as_ref()
        .is_some_and(|it| it.start_time.is_some());
    let Some(spot) = named.or(is_admitted.then_some(plain)) else {
        return Ok(());
    };
    let mut launch = launch_of(shared, pod, run, node, !spot.resources.cores.is_empty());
    if !spot.resources.devices.is_empty() {
        let with_claims = dra::add_claims(shared, pod, node, launch).await;
        launch = with_claims.inspect_err(|_| shared.capacity.lock().unreserve(run))?;
    }
    commit_adopted(shared, shared.role_for(pod), spot, launch).await
}

fn amounts(shape: &Shape) -> Resources {
    Resources {
        cpu: shape.cpu,
        memory: shape.memory,
        disk: shape.disk,
        ..Resources::default()
    }
}

/// Reserves a pod's cores, devices and huge pages; `None` if it needs none or they are not free.
fn reserve_exclusive(
    shared: &Shared,
    (run, node): (&RunId, &str),
    chosen: &Chosen,
) -> Option<Spot> {
    let Chosen { shape, devices, .. } = chosen;
    let names = Shape {
        cores: shape.cores,
        devices: shape.devices.clone(),
        pages: shape.pages.clone(),
        ..Shape::default()
    };
    let mut capacity = shared.capacity.lock();
    let has_nri = capacity
        .nodes()
        .get(node)?
        .agent
        .labels
        .contains_key(NRI_LABEL);
    if (names.is_zero() && devices.is_empty()) || (names.cores > 0 && !has_nri) {
        return None;
    }
    capacity.take(None, run, node, chosen).ok().or_else(|| {
        let names = Chosen {
            shape: names,
            ..chosen.clone()
        };
        let mut spot = capacity.take(None, run, node, &names).ok()?;
        spot.resources.add(&amounts(shape));
        Some(spot)
    })
}

/// Commits a grant for resources that are already in use.
pub(super) async fn commit_adopted(
    shared: &Arc<Shared>,
    role: &str,
    spot: Spot,
    mut launch: Launch,
) -> Result<(), Refusal> {
    Arc::make_mut(&mut launch.spec).adopted = true;
    loop {
        send(
            shared,
            &launch.run,
            Grant::new(role)?.launch(spot.clone(), None, launch.clone()),
        );
        match verdict(shared, &launch.run).await? {
            // The masters remember an attempt of an earlier process.
            Err(reason) if reason.is(Code::AlreadyExists) => launch.run.attempt += 1,
            verdict => return Ok(verdict?),
        }
    }
}
