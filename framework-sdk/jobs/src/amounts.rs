//! The CPUs and memory of a Slurm job whose partitions have different defaults.

use std::collections::BTreeMap;

use mete_proto::batch::v1::{JobSpec, SlurmAmounts, SlurmRequest};

/// The key in `JobSpec::partition_amounts` of the amounts without any defaults.
pub const STATED: &str = "";

/// The amounts of a request.
#[must_use]
pub fn of(request: &SlurmRequest) -> SlurmAmounts {
    SlurmAmounts {
        cpus_per_task: request.cpus_per_task,
        cpus_per_gpu: request.cpus_per_gpu,
        min_cpus_per_node: request.min_cpus_per_node,
        memory_per_node_bytes: request.memory_per_node_bytes,
        memory_per_cpu_bytes: request.memory_per_cpu_bytes,
        memory_per_gpu_bytes: request.memory_per_gpu_bytes,
    }
}

/// A copy of the request with other amounts.
#[must_use]
pub fn with(request: &SlurmRequest, amounts: &SlurmAmounts) -> SlurmRequest {
    SlurmRequest {
        cpus_per_task: amounts.cpus_per_task,
        cpus_per_gpu: amounts.cpus_per_gpu,
        min_cpus_per_node: amounts.min_cpus_per_node,
        memory_per_node_bytes: amounts.memory_per_node_bytes,
        memory_per_cpu_bytes: amounts.memory_per_cpu_bytes,
        memory_per_gpu_bytes: amounts.memory_per_gpu_bytes,
        ..request.clone()
    }
}

/// The request in a partition, if it has other amounts there.
#[must_use]
pub fn request_in(
    request: Option<&SlurmRequest>,
    all: &BTreeMap<String, SlurmAmounts>,
    partition: &str,
) -> Option<SlurmRequest> {
    let (request, own) = (request?, all.get(partition)?);
    (partition != STATED && *own != of(request)).then(|| with(request, own))
}

/// Takes the defaults out of such a job, so that its next admission fills them in again.
pub fn remove_defaults(spec: &mut JobSpec) {
    if let Some(stated) = std::mem::take(&mut spec.partition_amounts).get(STATED) {
        spec.slurm = spec.slurm.as_ref().map(|it| with(it, stated));
    }
}
