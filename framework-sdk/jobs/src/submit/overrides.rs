//! Keeps a Slurm script's request true when mete's flags override its directives.

use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::types::v1::Shape;
use mete_sdk::model::Code;
use mete_sdk::model::device::WHOLE;
use prost::Message;

use crate::allocation::is_excluded_by;
use crate::submit::{Outcome, SubmitError};

const REMEDY: &str = "write #BATCH lines instead, with --slurm-names for Slurm's variables";

/// Call this after all flags have been applied. A job with a Slurm request is left without a shape.
pub(crate) fn apply_overrides(spec: &mut JobSpec) -> Outcome {
    if spec.slurm.is_some() && is_excluded_by(spec) {
        let message = "a script with #SBATCH lines cannot take --image, --gang or --reuse";
        return Err(SubmitError::new(Code::Usage, message).detail(REMEDY));
    }
    if !spec.components.is_empty() {
        spec.slurm = None;
        if spec.shape.take().unwrap_or_default() != Shape::default() {
            let message = "a heterogeneous job takes its amounts from its #SBATCH lines";
            return Err(SubmitError::new(Code::Usage, message));
        }
    }
    let Some(slurm) = &mut spec.slurm else {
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
        let message = format!("a script with #SBATCH lines cannot take this value of {flag}");
        SubmitError::new(Code::Usage, message).detail(REMEDY)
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
