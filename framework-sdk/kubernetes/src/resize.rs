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
use crate::pod::{ResizeState, TargetSize, wanted};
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
        let now = size_of(&group)?;
        let wanted = match wanted(pod, &shared.nodes.facts(node)?, &info.resources, &now) {
            Ok(wanted) => wanted,
            Err(why) => return Some(ResizeState::Infeasible(why.to_string())),
        };
        let (shape, grant) = (&wanted.shape, &info.resources);
        let is_granted = (shape.cores, shape.cpu, shape.memory)
            == (grant.cores.len(), grant.shared_cpu(), grant.memory);
        let asked = self
            .sizes
            .lock()
            .get(&info.run)
            .map(|last| *last == wanted.group);
        let has_it = wanted.group == now && group.resize_fault.is_empty() && asked != Some(false);
        let runs = info.phase == TaskPhase::Running;
        if has_it && (is_granted || !runs) {
            return Some(ResizeState::InForce);
        }
        if is_granted && asked == Some(true) {
            return Some(ResizeState::InProgress(group.resize_fault));
        }
        if !runs {
            return Some(ResizeState::Deferred(
                "the pod's containers are not running".to_owned(),
            ));
        }
        let sizing = match self.ask(shared, node, info, wanted).await {
            Ok(()) if has_it => ResizeState::InForce,
            Ok(()) => ResizeState::InProgress(String::new()),
            Err(refused) => refused,
        };
        if matches!(sizing, ResizeState::Deferred(_)) {
            shared.queue.add_after(uid, RETRY_INTERVAL);
        }
        Some(sizing)
    }

    /// Commits a size.
    async fn ask(
        &self,
        shared: &Shared,
        node: &str,
        info: &RunInfo,
        wanted: TargetSize,
    ) -> Result<(), ResizeState> {
        let place = shared.capacity.lock().nodes().get(node).cloned();
        let place = place.ok_or_else(|| ResizeState::Deferred(Obstacle::Away.to_string()))?;
        let short = |miss| Obstacle::Short(miss).to_string();
        let shape = Shape {
            devices: Vec::new(),
            ..wanted.shape
        };
        fit_on(&shape, &place.agent.total, place.agent.topology.as_deref())
            .map_err(|miss| ResizeState::Infeasible(short(miss)))?;
        let size = Size {
            resources: refit(&shape, &info.resources, &place)
                .map_err(|miss| ResizeState::Deferred(short(miss)))?,
            group: wanted.group,
            restart: wanted.restart,
        };
        // Without an answer it may be committed all the same.
        self.sizes.lock().remove(&info.run);
        let answer =
            tokio::time::timeout(CALL_TIMEOUT, shared.session.resize(&info.run, &size)).await;
        shared.capacity.request_refresh();
        match answer {
            Ok(Ok(())) => {
                self.sizes.lock().insert(info.run.clone(), size.group);
                Ok(())
            }
            Ok(Err(error)) if error.code() == Some(Code::Invalid) => {
                Err(ResizeState::Infeasible(error.to_string()))
            }
            Ok(Err(error)) => Err(ResizeState::Deferred(error.to_string())),
            Err(_late) => Err(ResizeState::Deferred(format!(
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
    place: &NodeCapacity,
) -> Result<Resources, Miss> {
    let total = &place.agent.total;
    let topology = place.agent.topology.as_deref();
    if topology.is_some_and(|topology| !topology.isolated().is_empty()) {
        // The master counts isolated CPUs with all others.
        let cpu = shape.cpu.saturating_sub(grant.shared_cpu());
        fit_on(
            &Shape {
                cpu,
                ..Shape::default()
            },
            &place.room,
            topology,
        )?;
    }
    let room = Resources {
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
                ..room.clone()
            },
            topology,
        )
    };
    let free = place.room.cores.difference(&grant.cores);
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
        ..room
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
        // So the last one gets what rounding has left.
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
    fn memory_stays_on_its_numa_nodes_and_adds_up() {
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
