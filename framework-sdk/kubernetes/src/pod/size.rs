//! Computes the target of an in-place pod resize, and reports its progress in the pod's status.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, Pod, PodCondition, PodSpec, PodStatus,
};
use mete_sdk::model::{GroupSize, MilliCpu, Resources, Shape};

use super::pinning::{ExclusiveCores, layout, whole_cpus};
use super::resources::{long_running, qos_of, shape_with};
use super::status::time;
use super::{NodeInfo, Obstacle, task};

const PENDING: &str = "PodResizePending";
const IN_PROGRESS: &str = "PodResizeInProgress";

/// The size that a pod's spec asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetSize {
    pub(crate) shape: Shape,
    pub(crate) group: GroupSize,
    /// The containers that must restart for it.
    pub(crate) restart: BTreeSet<String>,
}

/// The state of a resize.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResizeState {
    Applied,
    /// Granted. Holds the agent's error, if there is one.
    InProgress(String),
    /// The node lacks free resources for now.
    Deferred(String),
    /// It can never fit on this node, or is invalid.
    Infeasible(String),
}

/// The target size of a pod whose run has this grant and these limits. Which containers have
/// exclusive cores was fixed at launch.
pub(crate) fn target_size(
    pod: &Pod,
    node: &NodeInfo,
    grant: &Resources,
    current: &GroupSize,
) -> Result<TargetSize, Obstacle> {
    let spec = pod
        .spec
        .as_ref()
        .ok_or_else(|| Obstacle::new("spec", "is missing"))?;
    let has_cores = |it: &&Container| {
        current
            .container(&it.name)
            .is_some_and(|current| current.cores > 0)
    };
    let own = long_running(spec).filter(has_cores).map(|container| {
        let name = container.name.clone();
        let why = "the container has exclusive cores and must keep requesting whole CPUs";
        let cores = whole_cpus(container).ok_or_else(|| Obstacle::new(&name, why))?;
        Ok((name, cores))
    });
    let own: ExclusiveCores = own.collect::<Result<_, Obstacle>>()?;
    let mut shape = shape_with(spec, &own)?;
    if !grant.has_shared_cpu() {
        // The run was launched with whole cores for the other containers to share.
        let common = u32::try_from(shape.cpu.0.div_ceil(1000)).unwrap_or(u32::MAX);
        (shape.cores, shape.cpu) = (shape.cores.saturating_add(common), MilliCpu::ZERO);
    }
    // An annotation that became invalid after the launch does not block a resize.
    shape.layout = layout(pod, shape.cores > 0).unwrap_or_default();
    let mut group = GroupSize::of(&task::group(pod, spec, node, qos_of(pod), &mut Vec::new()));
    for size in &mut group.containers {
        size.cores = own.get(&size.name).copied().unwrap_or(0);
    }
    let restart = restarts(spec, current, &group);
    Ok(TargetSize {
        shape,
        group,
        restart,
    })
}

/// The containers whose `resizePolicy` requires a restart for this change.
fn restarts(spec: &PodSpec, old: &GroupSize, new: &GroupSize) -> BTreeSet<String> {
    let must_restart = |container: &&Container| {
        let Some((old, new)) = old
            .container(&container.name)
            .zip(new.container(&container.name))
        else {
            return false;
        };
        let policies = container.resize_policy.iter().flatten();
        let mut strict = policies.filter(|policy| policy.restart_policy == "RestartContainer");
        strict.any(|policy| match policy.resource_name.as_str() {
            "cpu" => (old.cpu, old.cpu_limit) != (new.cpu, new.cpu_limit),
            _ => old.memory != new.memory,
        })
    };
    long_running(spec)
        .filter(must_restart)
        .map(|container| container.name.clone())
        .collect()
}

impl ResizeState {
    /// Writes the allocated and actual resources and the resize conditions into a status.
    pub(crate) fn write_into(&self, pod: &Pod, status: &mut PodStatus, now_ms: u64) {
        let Some(spec) = &pod.spec else { return };
        let init_containers = status
            .init_container_statuses
            .iter_mut()
            .flatten()
            .zip(spec.init_containers.iter().flatten());
        let others = status
            .container_statuses
            .iter_mut()
            .flatten()
            .zip(&spec.containers);
        for (status, container) in init_containers.chain(others) {
            self.write_container(container, status);
        }
        let (kind, reason, message) = match self {
            Self::Applied => ("", None, None),
            Self::InProgress(why) if why.is_empty() => (IN_PROGRESS, None, None),
            Self::InProgress(why) => (IN_PROGRESS, Some("Error"), Some(why)),
            Self::Deferred(why) => (PENDING, Some("Deferred"), Some(why)),
            Self::Infeasible(why) => (PENDING, Some("Infeasible"), Some(why)),
        };
        let all = status.conditions.get_or_insert_default();
        let existing = all.iter().find(|it| it.type_ == kind);
        let since = existing.and_then(|existing| existing.last_transition_time.clone());
        all.retain(|it| it.type_ != PENDING && it.type_ != IN_PROGRESS);
        all.extend((!kind.is_empty()).then(|| PodCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            reason: reason.map(str::to_owned),
            message: message.cloned(),
            last_transition_time: since.or_else(|| time(now_ms)),
            observed_generation: pod.metadata.generation,
            ..PodCondition::default()
        }));
    }

    fn write_container(&self, container: &Container, status: &mut ContainerStatus) {
        let desired = container.resources.clone().unwrap_or_default();
        if matches!(self, Self::Applied | Self::InProgress(_)) {
            status.allocated_resources.clone_from(&desired.requests);
        }
        if *self == Self::Applied {
            status.resources = Some(desired);
        }
    }
}
