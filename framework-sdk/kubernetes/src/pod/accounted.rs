//! Translates a pod that a kubelet runs into a task that only accounts for its resources. Nothing
//! else in the pod's spec matters to mete, so every valid pod has such a task.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    Container as PodContainer, Pod, PodSpec, PodStatus, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use mete_proto::kubelet::HANDLER;
use mete_sdk::model::container::{GroupEnd, MOST_CONTAINERS, Restart};
use mete_sdk::model::text::is_printable;
use mete_sdk::model::{Bytes, Container, ContainerGroup, GroupSize, MilliCpu, Shape, TaskSpec};

use super::pinning::{EXCLUSIVE, ExclusiveCores, exclusive_cores, layout};
use super::quantity::milli;
use super::resources::{
    AmountKind, CPU, devices_of, is_sidecar, long_running, of_container, shape_with,
};
use super::{Obstacle, TargetSize, annotation, requests_of, shape_of};

type Quantities = BTreeMap<String, Quantity>;

/// A pod reduced to the resources that it needs, or that its kubelet has allocated to it.
#[derive(Debug)]
pub(crate) struct Accounted(Pod);

impl Accounted {
    /// Without `may_pin`, all containers count as running on shared CPUs.
    pub(crate) fn new(pod: &Pod, may_pin: bool) -> Self {
        let mut spec = allocated(pod);
        // Only the kubelet counts a resource whose name no device class can have.
        let is_nameable = |name: &String| devices_of(&[(name.clone(), 1)].into()).is_ok();
        let all = spec
            .init_containers
            .iter_mut()
            .flatten()
            .chain(&mut spec.containers);
        let lists = all
            .flat_map(|it| &mut it.resources)
            .flat_map(|it| [&mut it.requests, &mut it.limits]);
        for list in lists.chain([&mut spec.overhead]).flatten() {
            list.retain(|name, _| is_nameable(name));
        }
        let mut reduced = Pod {
            spec: Some(spec),
            status: pod.status.as_ref().map(|status| PodStatus {
                qos_class: status.qos_class.clone(),
                ..PodStatus::default()
            }),
            ..Pod::default()
        };
        reduced.metadata.annotations = match may_pin {
            true => pod.metadata.annotations.clone(),
            false => Some([(EXCLUSIVE.to_owned(), String::new())].into()),
        };
        Self(reduced)
    }

    /// The requests that the kubelet's admission counts, by resource name.
    pub(crate) fn requests(pod: &Pod) -> BTreeMap<String, u64> {
        let mut requests = requests_of(&allocated(pod));
        requests.retain(|_, amount| *amount > 0);
        requests
    }

    /// Whether an annotation asks for exclusive cores.
    pub(crate) fn asks_for_cores(pod: &Pod) -> bool {
        annotation(pod, EXCLUSIVE).is_some_and(|names| !names.is_empty())
    }

    pub(crate) fn shape(&self) -> Result<Shape, Obstacle> {
        shape_of(&self.0).map(with_cpu)
    }

    /// A label of the task names the pinned containers, which a resize cannot change.
    pub(crate) fn task(&self) -> TaskSpec {
        let Some(spec) = &self.0.spec else {
            return TaskSpec::default();
        };
        let own = exclusive_cores(&self.0, spec).unwrap_or_default();
        let names: Vec<&str> = own.keys().map(String::as_str).collect();
        let label = (!own.is_empty()).then(|| (EXCLUSIVE.to_owned(), names.join(",")));
        TaskSpec {
            containers: Some(Box::new(group(spec, &own))),
            labels: label.into_iter().collect(),
            ..TaskSpec::default()
        }
    }

    /// The size for the run with these labels. A pinned container's CPU is rounded up.
    pub(crate) fn size(&self, labels: &BTreeMap<String, String>) -> Option<TargetSize> {
        let spec = self.0.spec.as_ref()?;
        let names = labels.get(EXCLUSIVE).map_or("", String::as_str);
        let pinned = long_running(spec).filter(|it| names.split(',').any(|name| name == it.name));
        let cores = |it| u32::try_from(cpu_of(it).0.div_ceil(1000)).unwrap_or(u32::MAX);
        let own: ExclusiveCores = pinned.map(|it| (it.name.clone(), cores(it))).collect();
        let mut shape = with_cpu(shape_with(spec, &own).ok()?);
        shape.layout = layout(&self.0, shape.cores > 0).unwrap_or_default();
        shape.devices.clear();
        Some(TargetSize {
            shape,
            group: GroupSize::of(&group(spec, &own)),
            restart: BTreeSet::new(),
        })
    }
}

/// Even a pod that requests no CPU needs a shared CPU to run on.
fn with_cpu(mut shape: Shape) -> Shape {
    if shape.cores == 0 {
        shape.cpu = shape.cpu.max(MilliCpu(1));
    }
    shape
}

fn cpu_of(container: &PodContainer) -> MilliCpu {
    MilliCpu(
        of_container(container, AmountKind::Requests)
            .remove(CPU)
            .unwrap_or(0)
            .max(2),
    )
}

/// The parts of a pod's spec that decide its resources, with the requests that are in force.
fn allocated(pod: &Pod) -> PodSpec {
    let Some(spec) = &pod.spec else {
        return PodSpec::default();
    };
    let status = pod.status.as_ref();
    let reduce = |container: &PodContainer| {
        let lists = status
            .iter()
            .flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
        let status = lists
            .flatten()
            .flatten()
            .find(|it| it.name == container.name);
        let reported = status.map(|it| (&it.allocated_resources, &it.resources));
        PodContainer {
            name: container.name.clone(),
            image: container.image.clone(),
            restart_policy: container.restart_policy.clone(),
            resources: container
                .resources
                .as_ref()
                .map(|it| effective(it, reported)),
            ..PodContainer::default()
        }
    };
    let reported = status.map(|it| (&it.allocated_resources, &None));
    PodSpec {
        containers: spec.containers.iter().map(reduce).collect(),
        init_containers: Some(spec.init_containers.iter().flatten().map(reduce).collect()),
        resources: spec.resources.as_ref().map(|it| effective(it, reported)),
        overhead: spec.overhead.clone(),
        ..PodSpec::default()
    }
}

/// Replaces the desired CPU and memory by the larger of the allocated and the actual ones. So a
/// resize counts once the kubelet has accepted a growth or completed a reduction.
fn effective(
    desired: &ResourceRequirements,
    reported: Option<(&Option<Quantities>, &Option<ResourceRequirements>)>,
) -> ResourceRequirements {
    let mut resources = desired.clone();
    let Some((allocated, actual)) = reported else {
        return resources;
    };
    let actual = actual.as_ref().and_then(|it| it.requests.as_ref());
    if allocated.is_none() && actual.is_none() {
        return resources;
    }
    for (name, request) in resources.requests.iter_mut().flatten() {
        if name == CPU || name == "memory" {
            let amounts = allocated
                .iter()
                .chain(actual)
                .filter_map(|list| list.get(name));
            let max = amounts.max_by_key(|it| milli(it)).cloned();
            *request = max.unwrap_or_else(|| Quantity("0".to_owned()));
        }
    }
    resources
}

fn group(spec: &PodSpec, own: &ExclusiveCores) -> ContainerGroup {
    let container = |one: &PodContainer| Container {
        name: one.name.clone(),
        image: (one.image.clone().filter(|it| is_printable(it, 256)))
            .unwrap_or_else(|| "-".to_owned()),
        cpu: cpu_of(one),
        cores: own.get(&one.name).copied().unwrap_or(0),
        devices: devices_of(&of_container(one, AmountKind::Requests)).unwrap_or_default(),
        restart: if is_sidecar(one) {
            Restart::Always
        } else {
            Restart::Never
        },
        ..Container::default()
    };
    let mut group = ContainerGroup {
        init: spec
            .init_containers
            .iter()
            .flatten()
            .map(container)
            .collect(),
        containers: spec.containers.iter().map(container).collect(),
        end: GroupEnd::All,
        memory_limit: Some(Bytes::ZERO),
        handler: HANDLER.to_owned(),
        ..ContainerGroup::default()
    };
    if group.all().count() > MOST_CONTAINERS {
        // The agent needs to know only the containers with cores or devices.
        let is_plain = |it: &Container| it.cores == 0 && it.devices.is_empty();
        group.init.retain(|it| !is_plain(it));
        group.init.truncate(MOST_CONTAINERS / 2);
        group.containers.sort_by_key(is_plain);
        group
            .containers
            .truncate(MOST_CONTAINERS - group.init.len());
    }
    group
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(containers: Value, statuses: Value) -> Pod {
        let pod = json!({ "metadata": {}, "spec": { "containers": containers },
            "status": { "containerStatuses": statuses } });
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn accepts_any_valid_pod() {
        let resources = json!({ "limits": { "example.com/Odd_Name": "1" } });
        let all = (0..100).map(|at| json!({ "name": format!("c{at}"), "resources": resources }));
        let pod = pod(all.collect(), json!([]));
        let accounted = Accounted::new(&pod, true);
        assert_eq!(accounted.shape().map(|it| it.cpu), Ok(MilliCpu(1)));
        assert_eq!(accounted.task().containers.expect("a group").faults(), []);
        assert_eq!(Accounted::requests(&pod)["example.com/Odd_Name"], 100);
    }

    #[test]
    fn resize_follows_kubelet_progress() {
        for (desired, allocated, actual, counted) in
            [("9", "1", "1", 1), ("2", "2", "1", 2), ("1", "1", "2", 2)]
        {
            let pod = pod(
                json!([{ "name": "a", "resources": { "requests": { "cpu": desired } } }]),
                json!([{ "name": "a", "allocatedResources": { "cpu": allocated },
                    "resources": { "requests": { "cpu": actual } } }]),
            );
            assert_eq!(Accounted::requests(&pod)[CPU], counted * 1000);
        }
    }
}
