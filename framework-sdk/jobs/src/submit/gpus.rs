//! Turns the acceptable GPU models and the minimum GPU memory into a job's device constraints.

use mete_proto::batch::v1::JobSpec;
use mete_proto::types::v1::DeviceWant;
use mete_sdk::model::device::WHOLE;

use super::flags::Needs;

/// Applies the flags once the GPU count is in `spec`. They replace the models and the memory that
/// a job file or an earlier directive has set.
pub(super) fn apply(needs: &Needs, spec: &mut JobSpec) {
    if let Some(gpus) = &needs.gpus {
        update_slurm_variables(gpus.count_and_milli().0, spec);
    }
    let names_class = needs.gpus.as_ref().is_some_and(|gpus| gpus.class != "gpu");
    let sets_model = names_class || needs.gpu_model.is_some();
    if let Some(constraints) = &mut spec.constraints {
        constraints.devices.retain(|test| {
            !(sets_model && test.starts_with("dev/gpu:model=")
                || needs.gpu_memory.is_some() && test.starts_with("dev/gpu:memory_mib>="))
        });
    }
    for test in needs.gpu_model.iter().chain(&needs.gpu_memory) {
        spec.constraints
            .get_or_insert_default()
            .devices
            .push(test.to_string());
        let devices = &mut spec.shape.get_or_insert_default().devices;
        let is_gpu = |want: &&mut DeviceWant| want.class.split('/').next() == Some("gpu");
        match devices.iter_mut().find(is_gpu) {
            Some(want) if sets_model && !names_class && needs.devices.is_empty() => {
                want.class = "gpu".to_owned();
            }
            Some(_) => {}
            None => devices.push(DeviceWant {
                class: "gpu".to_owned(),
                count: 1,
                milli: WHOLE,
            }),
        }
    }
}

/// Keeps the variables of a Slurm script true when a flag overrides its GPU count.
fn update_slurm_variables(count: u32, spec: &mut JobSpec) {
    const NAMES: [&str; 2] = ["SLURM_GPUS", "SLURM_GPUS_ON_NODE"];
    let [total, each] = NAMES.map(|name| spec.environment.get(name)?.parse::<u32>().ok());
    if let Some(nodes) = total
        .zip(each)
        .and_then(|(total, each)| total.checked_div(each))
    {
        for (name, value) in NAMES.into_iter().zip([count.saturating_mul(nodes), count]) {
            spec.environment.insert(name.to_owned(), value.to_string());
        }
    }
}
