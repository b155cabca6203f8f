//! The JSON object that the hook reads. Slurm's jobs and mete's own have the same form.

use std::collections::BTreeMap;

use mete_jobs::array::Array;
use mete_jobs::step_helper::ARGUMENT;
use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::convert::write_band;
use mete_proto::exec::STEP_HELPER;
use mete_proto::types::v1::{DeviceWant, Shape};
use mete_sdk::model::quota::Band;
use serde_json::{Value, json};

use super::Event;

/// Keys may be added within a version, but not changed or removed.
const VERSION: u32 = 1;

/// `None` for the zero value, which means that the user stated nothing.
fn stated<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Thousandths as a number, which is an integer if it can be.
fn from_milli(milli: u64) -> Value {
    if milli.is_multiple_of(1000) {
        json!(milli / 1000)
    } else {
        json!(milli as f64 / 1000.0)
    }
}

fn elements(spec: &JobSpec) -> u32 {
    let count = spec.array.parse().map_or(1, |it: Array| it.indices.len());
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub(super) fn is_gpu(want: &DeviceWant) -> bool {
    want.class.split('/').next() == Some("gpu")
}

fn device_milli(want: &DeviceWant) -> u64 {
    u64::from(want.count) * u64::from(stated(want.milli).unwrap_or(1000))
}

/// The thousandths of GPUs in a shape.
pub(super) fn gpu_milli(shape: &Shape) -> u64 {
    let gpus = shape.devices.iter().filter(|it| is_gpu(it));
    gpus.map(device_milli).fold(0, u64::saturating_add)
}

/// The user's command in a job of `srun` or `salloc`, whose own command only holds the resources.
pub(super) fn interactive_command(spec: &JobSpec) -> Option<&[String]> {
    let (holder, command) = spec.command.split_at_checked(3)?;
    let is_plain = spec.slurm.is_some() && spec.script.is_empty();
    (is_plain && holder == [STEP_HELPER, ARGUMENT, "hold"]).then_some(command)
}

/// The job's partitions and its QOS.
pub(super) fn partition_and_qos(spec: &JobSpec) -> (&str, &str) {
    let slurm = spec.slurm.as_ref();
    let partition = stated(&*spec.partition).or(slurm.map(|it| &*it.partition));
    let qos = stated(&*spec.qos).or(slurm.map(|it| &*it.qos));
    (partition.unwrap_or_default(), qos.unwrap_or_default())
}

/// A job's resources in Slurm's terms, with fractions of CPUs and GPUs.
struct Resources {
    request: SlurmRequest,
    /// What each node needs besides the request.
    shape: Shape,
    cpu_milli_per_task: u64,
    gpu_milli_per_node: u64,
}

impl Resources {
    fn of(spec: &JobSpec) -> Self {
        let Some(request) = spec.slurm.clone() else {
            return Self::of_shape(spec);
        };
        let shape = request.extra.clone().unwrap_or_default();
        Self {
            cpu_milli_per_task: u64::from(request.cpus_per_task) * 1000,
            gpu_milli_per_node: u64::from(request.gpus_per_node) * 1000,
            request,
            shape,
        }
    }

    /// An element counts as one task on one node.
    fn of_shape(spec: &JobSpec) -> Self {
        let shape = spec.shape.clone().unwrap_or_default();
        let members = if spec.gang { elements(spec) } else { 0 };
        let gpu_type = (shape.devices.iter()).find_map(|it| it.class.strip_prefix("gpu/"));
        let cpu_milli = (u64::from(shape.cores) * 1000).saturating_add(shape.cpu_milli);
        Self {
            request: SlurmRequest {
                min_nodes: members,
                tasks: members,
                memory_per_node_bytes: stated(shape.memory_bytes),
                gpu_type: gpu_type.unwrap_or_default().to_owned(),
                ..SlurmRequest::default()
            },
            cpu_milli_per_task: if spec.default_cpus { 0 } else { cpu_milli },
            gpu_milli_per_node: gpu_milli(&shape),
            shape,
        }
    }

    fn keys(&self) -> Value {
        let it = &self.request;
        json!({
            "nodes": stated(it.min_nodes),
            "max_nodes": stated(it.max_nodes),
            "tasks": stated(it.tasks),
            "tasks_per_node": stated(it.tasks_per_node),
            "tasks_per_gpu": stated(it.tasks_per_gpu),
            "cpus_per_task": stated(self.cpu_milli_per_task).map(from_milli),
            "cpus_per_gpu": stated(it.cpus_per_gpu),
            "min_cpus_per_node": stated(it.min_cpus_per_node),
            "memory_per_node_bytes": it.memory_per_node_bytes,
            "memory_per_cpu_bytes": stated(it.memory_per_cpu_bytes),
            "memory_per_gpu_bytes": stated(it.memory_per_gpu_bytes),
            "gpus": stated(it.gpus),
            "gpus_per_node": stated(self.gpu_milli_per_node).map(from_milli),
            "gpus_per_task": stated(it.gpus_per_task),
            "gpu_type": stated(&*it.gpu_type),
            "exclusive": it.exclusive,
            "required_nodes": it.required_nodes,
            "account": stated(&*it.account),
            "comment": stated(&*it.comment),
        })
    }

    /// The least that one element or the whole gang needs, however the options express it.
    fn total(&self) -> Value {
        let it = &self.request;
        let times = |amount: u64, count: u32| amount.saturating_mul(count.into());
        let nodes = u64::from(it.min_nodes.max(1)).max(it.required_nodes.len() as u64);
        let gpu_milli = self.gpu_milli_per_node.max(gpu_milli(&self.shape));
        let gpu_milli = gpu_milli.saturating_mul(nodes).max(times(1000, it.gpus));
        let gpus = gpu_milli.div_ceil(1000);
        let by_gpus = gpus.checked_div(it.gpus_per_task.into()).unwrap_or(0);
        let implied = times(nodes, it.tasks_per_node.max(1)).max(times(gpus, it.tasks_per_gpu));
        let tasks = stated(it.tasks.into()).unwrap_or(implied.max(by_gpus));
        let shared = stated(it.tasks_per_gpu).map_or(0, |each| tasks.div_ceil(each.into()));
        let for_tasks = times(tasks, it.gpus_per_task).max(shared);
        let gpu_milli = gpu_milli.max(times(for_tasks, 1000));
        let per_task = stated(self.cpu_milli_per_task).unwrap_or(1000);
        let cpu_milli = (per_task.saturating_mul(if it.overcommit { nodes } else { tasks }))
            .max(times(times(nodes, it.min_cpus_per_node), 1000))
            .max(times(gpu_milli, it.cpus_per_gpu));
        let for_cpus = it.memory_per_cpu_bytes.saturating_mul(cpu_milli / 1000);
        let for_gpus = it.memory_per_gpu_bytes.saturating_mul(gpu_milli / 1000);
        let for_nodes = it.memory_per_node_bytes.map(|it| it.saturating_mul(nodes));
        json!({
            "nodes": nodes,
            "tasks": tasks,
            "cpus": from_milli(cpu_milli),
            "memory_bytes": for_nodes.unwrap_or(for_cpus.max(for_gpus)),
            "gpus": from_milli(gpu_milli),
        })
    }
}

/// The keys that the hook may change.
pub(super) fn job(spec: &JobSpec) -> Value {
    let (partition, qos) = partition_and_qos(spec);
    let conditions = spec.conditions.clone().unwrap_or_default();
    let constraints = spec.constraints.clone().unwrap_or_default();
    let band = Band::ALL
        .into_iter()
        .find(|it| write_band(*it) == spec.band());
    let ends = spec.ends.as_ref().filter(|it| it.requeue || it.no_requeue);
    let mut job = json!({
        "name": stated(&*spec.full_name).unwrap_or(&spec.name),
        "role": stated(&*spec.role),
        "partition": stated(partition),
        "qos": stated(qos),
        "command": interactive_command(spec).unwrap_or(&spec.command),
        "script": stated(&*String::from_utf8_lossy(&spec.script)),
        "environment": spec.environment,
        "working_directory": stated(&*spec.working_directory),
        "array": stated(&*spec.array).filter(|_| !spec.gang),
        "throttle": stated(spec.throttle),
        "retries": stated(spec.retries),
        "requeue": ends.map(|it| !it.no_requeue),
        "time_limit_seconds": stated(spec.time_limit_ms).map(from_milli),
        "time_min_seconds": stated(spec.time_min_ms).map(from_milli),
        "priority": stated(spec.priority),
        "band": band.map(Band::as_str),
        "held": conditions.held,
        "dependency": stated(conditions.dependency),
        "constraints": constraints.nodes,
        "tolerations": constraints.tolerates,
    });
    if let (Value::Object(job), Value::Object(more)) = (&mut job, Resources::of(spec).keys()) {
        job.extend(more);
    }
    job
}

/// The whole input.
pub(super) fn describe(event: Event, groups: &[String], spec: &JobSpec) -> Value {
    let resources = Resources::of(spec);
    let containers = spec.containers.iter();
    let containers = containers.flat_map(|it| it.init.iter().chain(&it.containers));
    let devices = resources.shape.devices.iter().filter(|it| !is_gpu(it));
    let devices: BTreeMap<_, _> = devices
        .map(|it| (&it.class, from_milli(device_milli(it))))
        .collect();
    let licences: BTreeMap<_, _> = (resources.shape.counted.iter())
        .filter_map(|it| Some((it.kind.strip_prefix("count/")?, it.amount?)))
        .collect();
    json!({
        "version": VERSION,
        "event": if event == Event::Change { "change" } else { "submit" },
        "dry_run": event == Event::Submit { dry_run: true },
        "user": spec.user,
        "groups": groups,
        "slurm": spec.slurm.is_some(),
        "interactive": interactive_command(spec).is_some(),
        "slurm_options": resources.request.recorded,
        "in_session": stated(&*spec.in_session),
        "elements": (spec.session).map_or_else(|| elements(spec), |it| it.max),
        "total": resources.total(),
        "devices": devices,
        "licences": licences,
        "images": containers.map(|it| &it.image).collect::<Vec<_>>(),
        "job": job(spec),
    })
}
