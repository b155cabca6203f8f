//! Makes a pod's grant follow an in-place resize, which the kubelet decides without mete, and the GPUs
//! that the kubelet has given it.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::Size;
use mete_sdk::{Resources, RunId, RunInfo, TaskPhase};
use parking_lot::Mutex;

use super::gpus;
use crate::capacity::Obstacle;
use crate::error::Refusal;
use crate::pod::fields::node_of;
use crate::pod::{Accounted, TargetSize};
use crate::refit::{in_proportion, refit};
use crate::shared::Shared;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct ResizeFollower {
    /// The size that this process last committed, by pod UID.
    committed: Mutex<HashMap<String, (RunId, TargetSize)>>,
}

impl ResizeFollower {
    pub(super) async fn follow(&self, shared: &Shared, pod: &Pod, info: &RunInfo) {
        let (uid, grant) = (info.run.task.as_str(), &info.resources);
        match follow_gpus(shared, pod, info).await {
            Ok(false) => {}
            // The run's next status queues the pod again.
            Ok(true) => return,
            Err(why) => {
                tracing::debug!(%why, uid, "cannot charge a pod's GPUs; retrying");
                shared.queue.add_after(uid, RETRY_INTERVAL);
            }
        }
        // Until then, an init container may use more cores than the others.
        let is_running = pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running");
        if !is_running || info.phase != TaskPhase::Running {
            return;
        }
        let Some(target) = Accounted::new(pod, true).size(&info.labels) else {
            return;
        };
        let shape = &target.shape;
        let is_granted = (shape.cores, shape.cpu, shape.memory)
            == (grant.cores.len(), grant.shared_cpu(), grant.memory);
        // Cores can move between containers while their sum stays the same.
        let may_have_moved = shape.cores > 0 && pod.metadata.generation > Some(1);
        let is_current = match self
            .committed
            .lock()
            .get(uid)
            .filter(|(run, _)| *run == info.run)
        {
            Some((_, last)) => *last == target,
            None => is_granted && !may_have_moved,
        };
        if is_current {
            return;
        }
        self.forget(uid);
        match commit(shared, pod, info, &target).await {
            Ok(()) => drop(
                self.committed
                    .lock()
                    .insert(uid.to_owned(), (info.run.clone(), target)),
            ),
            Err(why) => {
                shared.publish_event(pod, ("GrantResizeDeferred", &why.message), true);
                shared.queue.add_after(uid, RETRY_INTERVAL);
            }
        }
        shared.capacity.request_refresh();
    }

    pub(super) fn forget(&self, uid: &str) {
        self.committed.lock().remove(uid);
    }
}

/// Returns whether the grant has changed.
async fn follow_gpus(shared: &Shared, pod: &Pod, info: &RunInfo) -> Result<bool, Refusal> {
    // The kubelet may still reject a pod that it has not admitted.
    if info.phase != TaskPhase::Running || !shared.policy.has_devices(pod) {
        return Ok(false);
    }
    let Some(devices) = gpus::recount(shared, pod, info)? else {
        return Ok(false);
    };
    let size = Size {
        resources: Resources {
            devices,
            ..info.resources.clone()
        },
        group: Accounted::new(pod, true)
            .size(&info.labels)
            .map(|it| it.group)
            .unwrap_or_default(),
        ..Size::default()
    };
    let resized = shared.session.resize(&info.run, &size).await;
    match resized {
        Ok(()) => shared.capacity.lock().granted(&info.run),
        Err(_) => shared.capacity.lock().unreserve(&info.run),
    }
    shared.capacity.request_refresh();
    Ok(resized.map(|()| true)?)
}

async fn commit(
    shared: &Shared,
    pod: &Pod,
    info: &RunInfo,
    target: &TargetSize,
) -> Result<(), Refusal> {
    let (shape, grant) = (&target.shape, &info.resources);
    let resources = if shape.cores == grant.cores.len() {
        Resources {
            cpu: grant
                .cpu
                .saturating_sub(grant.shared_cpu())
                .saturating_add(shape.cpu),
            memory: shape.memory,
            local: in_proportion(grant, shape.memory),
            ..grant.clone()
        }
    } else {
        let capacity = shared.capacity.lock();
        let node_capacity = node_of(pod).and_then(|node| capacity.nodes().get(node));
        refit(shape, grant, node_capacity.ok_or(Obstacle::Unavailable)?).map_err(Obstacle::Short)?
    };
    let size = Size {
        resources,
        group: target.group.clone(),
        ..Size::default()
    };
    Ok(shared.session.resize(&info.run, &size).await?)
}
