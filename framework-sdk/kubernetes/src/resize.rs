//! Resizes a pod's grant in place: after a user's resize, or when init containers that needed more
//! cores have finished.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::model::{Bytes, CpuSet, GroupSize, Local, Miss, Size, fit_on};
use mete_sdk::node::groups::size_of;
use mete_sdk::{Code, Resources, RunId, RunInfo, Shape, TaskPhase};
use parking_lot::Mutex;

use crate::capacity::{NodeCapacity, Obstacle};
use crate::pod::fields::node_of;
use crate::pod::{ResizeState, TargetSize, target_size};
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
    pub(crate) async fn resize(
        &self,
        shared: &Shared,
        pod: &Pod,
        info: &RunInfo,
    ) -> Option<ResizeState> {
        let (uid, node) = (info.run.task.as_str(), node_of(pod)?);
        let group = shared.runs.group(&info.run)?;
        let current = size_of(&group)?;
        let target = match target_size(
            pod,
            &shared.nodes.node_info(node)?,
            &info.resources,
            &current,
        ) {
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

/// Fits a new shape around an existing grant, keeping its NUMA nodes and, where possible, its
/// cores. The master checks CPU and memory amounts, since only it knows what the run still holds.
pub(crate) fn refit(
    shape: &Shape,
    grant: &Resources,
    node_capacity: &NodeCapacity,
) -> Result<Resources, Miss> {
    let total = &node_capacity.agent.total;
    let topology = node_capacity.agent.topology.as_deref();
    if topology.is_some_and(|topology| !topology.isolated().is_empty()) {
        // The master counts isolated CPUs with all others.
        let cpu = shape.cpu.saturating_sub(grant.shared_cpu());
        fit_on(
            &Shape {
                cpu,
                ..Shape::default()
            },
            &node_capacity.available,
            topology,
        )?;
    }
    let available = Resources {
        cpu: total.cpu,
        memory: total.memory,
        local: in_proportion(grant, shape.memory),
        ..grant.clone()
    };
    let on = |shape: &Shape, cores: CpuSet| {
        fit_on(
            shape,
            &Resources {
                cores,
                ..available.clone()
            },
            topology,
        )
    };
    let free = node_capacity.available.cores.difference(&grant.cores);
    let more = match shape.cores.saturating_sub(grant.cores.len()) {
        0 => CpuSet::new(),
        cores => {
            on(
                &Shape {
                    cores,
                    ..shape.clone()
                },
                free.clone(),
            )?
            .cores
        }
    };
    let found =
        on(shape, grant.cores.union(&more)).or_else(|_| on(shape, grant.cores.union(&free)))?;
    Ok(Resources {
        cpu: found.cpu,
        memory: found.memory,
        cores: found.cores,
        ..available
    })
}

/// Distributes `memory` over the grant's NUMA nodes in their current proportions. Huge pages are
/// unchanged.
pub(crate) fn in_proportion(grant: &Resources, memory: Bytes) -> Local {
    let (mut old, mut new) = (grant.memory.0, memory.0);
    let parts = grant.local.iter().map(|(of, amount)| {
        if of.page.is_some() {
            return (*of, amount);
        }
        let part = u128::from(amount) * u128::from(new) / u128::from(old.max(1));
        let part = u64::try_from(part).unwrap_or(new);
        // The last node gets the rounding remainder.
        (old, new) = (old.saturating_sub(amount), new.saturating_sub(part));
        (*of, part)
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use mete_sdk::model::NodeMemory;

    use super::*;

    #[test]
    fn memory_keeps_its_numa_proportions() {
        let on = |first, second| -> Local {
            [
                (NodeMemory::ordinary(0), first),
                (NodeMemory::pages(0, Bytes(4096)), 7),
                (NodeMemory::ordinary(1), second),
            ]
            .into_iter()
            .collect()
        };
        let grant = Resources {
            memory: Bytes(800),
            local: on(300, 500),
            ..Resources::default()
        };
        assert_eq!(in_proportion(&grant, Bytes(800)), grant.local);
        assert_eq!(in_proportion(&grant, Bytes(401)), on(150, 251));
    }
}
