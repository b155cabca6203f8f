//! Keeps a Slurm script's request and variables true when mete's flags override its directives.

use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::types::v1::Shape;
use mete_sdk::model::Code;
use mete_sdk::model::device::WHOLE;
use prost::Message;

use crate::array::read_indices;
use crate::submit::{Outcome, SubmitError};

/// Call this after all flags have been applied. A job with a Slurm request is left without a shape.
pub(crate) fn apply_overrides(spec: &mut JobSpec) -> Outcome {
    let Some(slurm) = &mut spec.slurm else {
        update_variables(spec);
        return Ok(());
    };
    for (flag, directive) in [
        (&spec.partition, &mut slurm.partition),
        (&spec.qos, &mut slurm.qos),
    ] {
        if !flag.is_empty() {
            directive.clone_from(flag);
        }
    }
    let shape = spec.shape.take().unwrap_or_default();
    if !shape.devices.is_empty() {
        spec.environment.retain(|name, _| {
            !name.ends_with("_VISIBLE_DEVICES") && !name.starts_with("SLURM_GPUS")
        });
    }
    merge(shape, slurm).map_err(|flag| {
        let message = format!("this value of {flag} cannot be combined with the script's layout");
        SubmitError::new(Code::Usage, message).next(
            "mete slurm sbatch OPTIONS SCRIPT",
            "override it with Slurm's options",
        )
    })
}

/// The flags' amounts are per node. The error names the flag that does not fit.
fn merge(mut shape: Shape, slurm: &mut SlurmRequest) -> Result<(), &'static str> {
    let milli = shape.cpu_milli + u64::from(shape.cores) * 1000;
    if milli > 0 {
        let tasks = match slurm.tasks_per_node {
            0 => slurm.tasks.div_ceil(slurm.min_nodes.max(1)).max(1),
            tasks => tasks,
        };
        let unit = u64::from(tasks) * 1000;
        let each = u32::try_from(milli / unit)
            .ok()
            .filter(|_| milli.is_multiple_of(unit));
        (slurm.cpus_per_task, slurm.cpus_per_gpu) = (each.ok_or("--cpus or --cores")?, 0);
    }
    if shape.memory_bytes > 0 {
        slurm.memory_per_node_bytes = Some(shape.memory_bytes);
        (slurm.memory_per_cpu_bytes, slurm.memory_per_gpu_bytes) = (0, 0);
    }
    let extra = slurm.extra.get_or_insert_default();
    let is_gpu = |class: &str| class.split('/').next() == Some("gpu");
    if let Some(at) = shape.devices.iter().position(|it| is_gpu(&it.class)) {
        let gpus = shape.devices.remove(at);
        if gpus.milli != WHOLE {
            return Err("--gpus");
        }
        (slurm.gpus, slurm.gpus_per_task, slurm.gpus_per_node) = (0, 0, gpus.count);
        slurm.gpu_type = gpus
            .class
            .strip_prefix("gpu/")
            .unwrap_or_default()
            .to_owned();
        extra.devices.retain(|it| !is_gpu(&it.class));
    }
    extra
        .devices
        .retain(|old| shape.devices.iter().all(|new| new.class != old.class));
    extra
        .counted
        .retain(|old| shape.counted.iter().all(|new| new.kind != old.kind));
    extra.merge(&*shape.encode_to_vec()).map_err(|_| "a flag")
}

/// Recomputes those variables that the directives have set.
fn update_variables(spec: &mut JobSpec) -> Option<()> {
    let shape = spec.shape.as_ref().filter(|_| spec.slurm_names)?;
    let tasks = spec.environment.get("SLURM_TASKS_PER_NODE")?;
    let tasks: u64 = tasks.split('(').next()?.parse().ok()?;
    let nodes = if spec.gang {
        read_indices(&spec.array).ok()?.len() as u64
    } else {
        1
    };
    let cpus = u64::from(shape.cores) + shape.cpu_milli.div_ceil(1000);
    let memory = shape.memory_bytes >> 20;
    for (name, value) in [
        ("SLURM_CPUS_ON_NODE", cpus.to_string()),
        (
            "SLURM_CPUS_PER_TASK",
            cpus.checked_div(tasks)?.max(1).to_string(),
        ),
        ("SLURM_JOB_CPUS_PER_NODE", per_node(cpus, nodes)),
        ("SLURM_JOB_PARTITION", spec.partition.clone()),
        ("SLURM_JOB_QOS", spec.qos.clone()),
        ("SLURM_MEM_PER_CPU", memory.checked_div(cpus)?.to_string()),
        ("SLURM_MEM_PER_NODE", memory.to_string()),
        ("SLURM_NPROCS", tasks.saturating_mul(nodes).to_string()),
        ("SLURM_NTASKS", tasks.saturating_mul(nodes).to_string()),
        ("SLURM_TASKS_PER_NODE", per_node(tasks, nodes)),
    ] {
        if let Some(old) = spec.environment.get_mut(name).filter(|_| !value.is_empty()) {
            *old = value;
        }
    }
    Some(())
}

/// `4`, or `4(x2)` for two nodes.
pub fn per_node(count: u64, nodes: u64) -> String {
    match nodes {
        0 | 1 => count.to_string(),
        nodes => format!("{count}(x{nodes})"),
    }
}
