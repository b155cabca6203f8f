//! Applies the keys of a hook's answer to a job.

use std::collections::BTreeMap;

use mete_common::values;
use mete_jobs::submit::job::{keep_name_whole, want};
use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::convert::write_band;
use mete_proto::types::v1::Shape;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::input::{gpu_milli, interactive_command, is_gpu, partition_and_qos};
use crate::queue::check_launch;

const MEMORY_KEYS: [&str; 3] = [
    "memory_per_node_bytes",
    "memory_per_cpu_bytes",
    "memory_per_gpu_bytes",
];

/// Returns the changed job. `shown` is what the hook was given, so that it may repeat any of it.
/// An error continues a sentence about the hook.
pub(super) fn apply(
    spec: &JobSpec,
    shown: &Value,
    answer: Map<String, Value>,
) -> Result<JobSpec, String> {
    let mut changes = Vec::new();
    for (key, value) in answer {
        let old = shown.get(&key);
        let old = old.ok_or_else(|| format!("set the unknown key job.{key}"))?;
        if *old != value && old.as_f64().is_none_or(|it| Some(it) != value.as_f64()) {
            changes.push((key, value));
        }
    }
    // Removals come first, and the keys that depend on others last.
    changes.sort_by_key(|(key, value)| {
        let is_dependent = matches!(key.as_str(), "gpu_type" | "max_nodes" | "role");
        (
            MEMORY_KEYS.contains(&key.as_str()),
            is_dependent,
            !value.is_null(),
        )
    });
    let mut changed = spec.clone();
    for (key, value) in changes {
        set(&mut changed, &key, value).map_err(|fault| format!("cannot set job.{key}: {fault}"))?;
    }
    match fault(&changed) {
        Some(found) if fault(spec).is_none() => Err(format!("made the job invalid: {found}")),
        Some(_) | None => Ok(changed),
    }
}

/// Validates a job that does not have its role and its nodes yet.
fn fault(spec: &JobSpec) -> Option<String> {
    let mut trial = spec.clone();
    if trial.role.is_empty() {
        "batch".clone_into(&mut trial.role);
    }
    trial.shape.get_or_insert(Shape {
        cpu_milli: 1000,
        ..Shape::default()
    });
    check_launch(&trial).err().map(|it| it.detail)
}

/// Null is the zero value.
fn read<T: DeserializeOwned + Default>(value: Value) -> Result<T, String> {
    let read: Option<T> = serde_json::from_value(value).map_err(|it| it.to_string())?;
    Ok(read.unwrap_or_default())
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the range is checked"
)]
fn milli(value: Value) -> Result<u64, String> {
    match read::<f64>(value)? {
        number if (0.0..=1e12).contains(&number) => Ok((number * 1000.0).round() as u64),
        number => Err(format!("{number} is out of range")),
    }
}

fn set(spec: &mut JobSpec, key: &str, value: Value) -> Result<(), String> {
    match key {
        "name" => {
            (spec.name, spec.full_name) = (read(value)?, String::new());
            keep_name_whole(spec);
        }
        "role" => spec.role = read(value)?,
        "partition" | "qos" => set_placement(spec, key, read(value)?),
        "command" | "script" if interactive_command(spec).is_some() => {
            return Err("srun and salloc start their command themselves".to_owned());
        }
        // Nobody would wait for a second attempt.
        "requeue" if interactive_command(spec).is_some() => {}
        "command" => spec.command = read(value)?,
        "script" => spec.script = read::<String>(value)?.into(),
        "environment" => {
            for (name, text) in read::<BTreeMap<String, Option<String>>>(value)? {
                match text {
                    Some(text) => spec.environment.insert(name, text),
                    None => spec.environment.remove(&name),
                };
            }
        }
        "working_directory" => {
            spec.working_directory = read(value)?;
            let group = spec.containers.as_mut();
            if let Some(task) = group.and_then(|it| it.containers.first_mut()) {
                task.working_directory.clone_from(&spec.working_directory);
            }
        }
        "array" if spec.gang => return Err("the job is a gang".to_owned()),
        "array" => spec.array = read(value)?,
        "throttle" => spec.throttle = read(value)?,
        "retries" => spec.retries = read(value)?,
        "requeue" => {
            let (ends, wanted) = (
                spec.ends.get_or_insert_default(),
                read::<Option<bool>>(value)?,
            );
            (ends.requeue, ends.no_requeue) = (wanted == Some(true), wanted == Some(false));
        }
        "time_limit_seconds" => spec.time_limit_ms = milli(value)?,
        "time_min_seconds" => spec.time_min_ms = milli(value)?,
        "priority" => spec.priority = read(value)?,
        "band" if value.is_null() => spec.band = 0,
        "band" => spec.set_band(write_band(values::band(&read::<String>(value)?)?)),
        "held" => spec.conditions.get_or_insert_default().held = read(value)?,
        "dependency" => spec.conditions.get_or_insert_default().dependency = read(value)?,
        "constraints" => spec.constraints.get_or_insert_default().nodes = read(value)?,
        "tolerations" => spec.constraints.get_or_insert_default().tolerates = read(value)?,
        _ => match &mut spec.slurm {
            Some(request) => {
                set_request(request, key, value)?;
                // A role would override the account.
                if key == "account" && !request.account.is_empty() {
                    spec.role.clear();
                }
            }
            None => set_shape(spec, key, value)?,
        },
    }
    Ok(())
}

/// Sets the partition or the QOS where the job's own client would have.
fn set_placement(spec: &mut JobSpec, key: &str, name: String) {
    let request = spec.slurm.as_mut();
    let (own, slurm) = match key {
        "qos" => (&mut spec.qos, request.map(|it| &mut it.qos)),
        _ => (&mut spec.partition, request.map(|it| &mut it.partition)),
    };
    if slurm.is_none() || !own.is_empty() {
        own.clone_from(&name);
    }
    if let Some(slurm) = slurm {
        *slurm = name;
    }
}

fn set_request(it: &mut SlurmRequest, key: &str, value: Value) -> Result<(), String> {
    if MEMORY_KEYS.contains(&key) && !value.is_null() {
        it.memory_per_node_bytes = None;
        (it.memory_per_cpu_bytes, it.memory_per_gpu_bytes) = (0, 0);
    }
    match key {
        "nodes" => {
            // `-N 2` sets both bounds.
            let is_exact = it.max_nodes == it.min_nodes;
            it.min_nodes = read(value)?;
            it.max_nodes = if is_exact { 0 } else { it.max_nodes };
        }
        "max_nodes" => it.max_nodes = read(value)?,
        "tasks" => it.tasks = read(value)?,
        "tasks_per_node" => it.tasks_per_node = read(value)?,
        "tasks_per_gpu" => it.tasks_per_gpu = read(value)?,
        "cpus_per_task" => it.cpus_per_task = read(value)?,
        "cpus_per_gpu" => it.cpus_per_gpu = read(value)?,
        "min_cpus_per_node" => it.min_cpus_per_node = read(value)?,
        "memory_per_node_bytes" => it.memory_per_node_bytes = read(value)?,
        "memory_per_cpu_bytes" => it.memory_per_cpu_bytes = read(value)?,
        "memory_per_gpu_bytes" => it.memory_per_gpu_bytes = read(value)?,
        "gpus" => it.gpus = read(value)?,
        "gpus_per_node" => it.gpus_per_node = read(value)?,
        "gpus_per_task" => it.gpus_per_task = read(value)?,
        "gpu_type" => it.gpu_type = read(value)?,
        "exclusive" => it.exclusive = read(value)?,
        "required_nodes" => it.required_nodes = read(value)?,
        "account" => it.account = read(value)?,
        "comment" => it.comment = read(value)?,
        _ => return Err("it is read-only".to_owned()),
    }
    Ok(())
}

/// Sets a resource of one of mete's own jobs, whose elements are one task each.
fn set_shape(spec: &mut JobSpec, key: &str, value: Value) -> Result<(), String> {
    let shape = spec.shape.get_or_insert_default();
    let per_unit = |bytes: u64, milli: u64| bytes.saturating_mul(milli) / 1000;
    match key {
        "cpus_per_task" => {
            let milli = milli(value)?;
            spec.default_cpus = milli == 0;
            match u32::try_from(milli / 1000) {
                _ if milli == 0 => {}
                Ok(cores) if shape.cores > 0 && milli.is_multiple_of(1000) => {
                    (shape.cpu_milli, shape.cores) = (0, cores);
                }
                _ => (shape.cpu_milli, shape.cores) = (milli, 0),
            }
        }
        "memory_per_node_bytes" => shape.memory_bytes = read(value)?,
        "memory_per_cpu_bytes" => {
            let cpus = (u64::from(shape.cores) * 1000).saturating_add(shape.cpu_milli);
            shape.memory_bytes = per_unit(read(value)?, cpus);
            // Another number of CPUs would need other memory.
            spec.default_cpus = false;
        }
        "memory_per_gpu_bytes" if gpu_milli(shape) == 0 => {}
        "memory_per_gpu_bytes" => shape.memory_bytes = per_unit(read(value)?, gpu_milli(shape)),
        "gpus" if spec.gang => return Err("the job is a gang; set gpus_per_task".to_owned()),
        "gpus" | "gpus_per_node" | "gpus_per_task" => set_gpus(shape, read(value)?)?,
        "gpu_type" => {
            let class = format!("gpu/{}", read::<String>(value)?);
            for want in shape.devices.iter_mut().filter(|it| is_gpu(it)) {
                class.trim_end_matches('/').clone_into(&mut want.class);
            }
        }
        _ => return Err("only Slurm jobs have it".to_owned()),
    }
    Ok(())
}

/// Changes the number of GPUs, and keeps their type.
fn set_gpus(shape: &mut Shape, count: f64) -> Result<(), String> {
    let old = shape.devices.iter().find(|it| is_gpu(it));
    let class = old.map_or("gpu", |it| &it.class).to_owned();
    shape.devices.retain(|it| !is_gpu(it));
    if count != 0.0 {
        let mut gpus = values::gpus(&count.to_string())?;
        gpus.class = class;
        shape.devices.push(want(&gpus));
    }
    Ok(())
}

/// The key of a job that goes beyond what the hook would make of it, unless an operator has set it.
/// Without this, a user could submit a job and then undo what the hook has changed.
pub(super) fn overridden(job: &JobSpec, hooked: &JobSpec) -> Option<&'static str> {
    let exceeds = |value: u64, max: u64| max > 0 && (value == 0 || value > max);
    let time = exceeds(job.time_limit_ms, hooked.time_limit_ms);
    let throttle = exceeds(job.throttle.into(), hooked.throttle.into());
    let ((partitions, qos), (allowed, set_qos)) =
        (partition_and_qos(job), partition_and_qos(hooked));
    let is_allowed = |name: &str| allowed.split(',').any(|it| it == name);
    let partition = !allowed.is_empty() && !partitions.split(',').all(is_allowed);
    let by_operator = job.decisions.unwrap_or_default();
    let priority = job.priority > hooked.priority;
    [
        ("time_limit_seconds", time && !by_operator.time_limit),
        ("throttle", throttle && !by_operator.throttle),
        ("priority", priority && !by_operator.priority),
        (
            "retries",
            job.retries > hooked.retries && !by_operator.retries,
        ),
        ("partition", partition && !by_operator.partition),
        (
            "qos",
            !set_qos.is_empty() && qos != set_qos && !by_operator.qos,
        ),
    ]
    .into_iter()
    .find_map(|(key, is_overridden)| is_overridden.then_some(key))
}
