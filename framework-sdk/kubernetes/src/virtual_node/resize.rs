//! Resizes a pod's grant in place: after a user's resize, or when init containers that needed more
//! cores have finished.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::{GroupSize, Size, fit_on};
use mete_sdk::node::groups::size_of;
use mete_sdk::{Code, RunId, RunInfo, Shape, TaskPhase};
use parking_lot::Mutex;

use super::VirtualBackend;
use crate::capacity::Obstacle;
use crate::pod::fields::node_of;
use crate::pod::{ResizeState, TargetSize, target_size};
use crate::refit::refit;
use crate::shared::Shared;

/// Timeout for the master's answer. The pod's status waits meanwhile.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry interval of a deferred resize.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Resizer {
    /// The size that this process last committed for each run.
    sizes: Mutex<BTreeMap<RunId, GroupSize>>,
}

impl Resizer {
    /// Requests a resize if one is needed, and returns its state; `None` if that is not known yet.
    pub(super) async fn resize(
        &self,
        backend: &VirtualBackend,
        pod: &Pod,
        info: &RunInfo,
    ) -> Option<ResizeState> {
        let shared = &backend.shared;
        let (uid, node) = (info.run.task.as_str(), node_of(pod)?);
        let group = backend.group(&info.run)?;
        let current = size_of(&group)?;
        let target = match target_size(pod, &backend.node_info(node)?, &info.resources, &current) {
            Ok(target) => target,
            Err(why) => return Some(ResizeState::Infeasible(why.to_string())),
        };
        let (shape, grant) = (&target.shape, &info.resources);
        let is_granted = (shape.cores, shape.cpu, shape.memory)
            == (grant.cores.len(), grant.shared_cpu(), grant.memory);
        let is_committed = self
            .sizes
            .lock()
            .get(&info.run)
            .map(|last| *last == target.group);
        let is_applied =
            target.group == current && group.resize_fault.is_empty() && is_committed != Some(false);
        let is_running = info.phase == TaskPhase::Running;
        if is_applied && (is_granted || !is_running) {
            return Some(ResizeState::Applied);
        }
        if is_granted && is_committed == Some(true) {
            return Some(ResizeState::InProgress(group.resize_fault));
        }
        if !is_running {
            return Some(ResizeState::Deferred(
                "the pod's containers are not running".to_owned(),
            ));
        }
        let resize_state = match self.commit(shared, node, info, target).await {
            Ok(()) if is_applied => ResizeState::Applied,
            Ok(()) => ResizeState::InProgress(String::new()),
            Err(refused) => refused,
        };
        if matches!(resize_state, ResizeState::Deferred(_)) {
            shared.queue.add_after(uid, RETRY_INTERVAL);
        }
        Some(resize_state)
    }

    /// Commits a size.
    async fn commit(
        &self,
        shared: &Shared,
        node: &str,
        info: &RunInfo,
        target: TargetSize,
    ) -> Result<(), ResizeState> {
        let node_capacity = shared.capacity.lock().nodes().get(node).cloned();
        let node_capacity = node_capacity
            .ok_or_else(|| ResizeState::Deferred(Obstacle::Unavailable.to_string()))?;
        let short = |miss| Obstacle::Short(miss).to_string();
        let shape = Shape {
            devices: Vec::new(),
            ..target.shape
        };
        fit_on(
            &shape,
            &node_capacity.agent.total,
            node_capacity.agent.topology.as_deref(),
        )
        .map_err(|miss| ResizeState::Infeasible(short(miss)))?;
        let size = Size {
            resources: refit(&shape, &info.resources, &node_capacity)
                .map_err(|miss| ResizeState::Deferred(short(miss)))?,
            group: target.group,
            restart: target.restart,
        };
        // The size may be committed even if the call times out.
        self.sizes.lock().remove(&info.run);
        let response =
            tokio::time::timeout(CALL_TIMEOUT, shared.session.resize(&info.run, &size)).await;
        shared.capacity.request_refresh();
        match response {
            Ok(Ok(())) => {
                self.sizes.lock().insert(info.run.clone(), size.group);
                Ok(())
            }
            Ok(Err(error)) if error.code() == Some(Code::Invalid) => {
                Err(ResizeState::Infeasible(error.to_string()))
            }
            Ok(Err(error)) => Err(ResizeState::Deferred(error.to_string())),
            Err(_elapsed) => Err(ResizeState::Deferred(format!(
                "{}: no master has answered yet",
                Code::NoLeader
            ))),
        }
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.sizes.lock().retain(|run, _| run.task.as_str() != uid);
    }
}
