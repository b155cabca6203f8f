//! Makes devices usable inside a task, beyond what their plugin, CDI spec or settings list.

mod common;
mod cuda_compat;
pub(crate) mod driver_files;
pub(crate) mod gpu_nodes;
pub(crate) mod linker_cache;
pub(crate) mod nvidia_plugin;
pub(crate) mod toolkit;

use mete_model::DeviceShare;
use mete_model::container::GroupEnd;

pub(crate) use self::common::hidden_interconnects;
use super::{Devices, Edits};
use crate::runtime::Launch;
use crate::runtime::gpu_access::GpuIsolation;

/// Marks a container whose GPUs only NVIDIA's container runtime can resolve. The value is their
/// list.
pub(crate) const DELEGATED_GPUS: &str = "mete/nvidia-visible-devices";

impl Devices {
    /// Adds what depends on the kind of task: the common devices and the GPU visibility.
    ///
    /// # Errors
    /// The task would start without a GPU that it was granted.
    pub(crate) fn finish_launch(
        &self,
        granted: &[DeviceShare],
        launch: &mut Launch,
    ) -> Result<(), String> {
        let gpus = self.gpus();
        let settings = &self.0.settings;
        let common = common::nodes(&settings.common, settings, &gpus);
        let add_auxiliary = |edits: &mut Edits| {
            if !edits.gpus.granted.is_empty() {
                let nodes = common::nodes(&settings.with_gpus, settings, &gpus);
                nodes.into_iter().for_each(|node| edits.add_node(node));
            }
        };
        let Some(group) = &launch.containers else {
            let edits = &mut launch.edits;
            if let Some(list) = nvidia_plugin::unresolved(edits)
                && edits.gpus.granted.is_empty()
            {
                return Err(nvidia_plugin::not_found(&list));
            }
            edits
                .mounts
                .retain(|it| !it.task.starts_with(nvidia_plugin::MARKERS));
            edits.common = common;
            add_auxiliary(edits);
            driver_files::add_soname_mounts(&mut edits.mounts);
            // A device that the agent knows only by name may be any of the GPUs.
            let is_gpu = |it: &DeviceShare| it.class.is_gpu();
            let is_opaque = edits.gpus.granted.is_empty() && granted.iter().any(is_gpu);
            if !gpus.is_empty() && !is_opaque {
                let offered = self.list().into_iter();
                let offered = offered.flat_map(|it| self.gpus_of(&it.device.id));
                edits.gpus.managed = offered.map(|gpu| gpu.vendor).collect();
            }
            return Ok(());
        };
        for container in group.all() {
            let edits = launch.edits.containers.entry(container.name.clone());
            let edits = edits.or_default();
            if let Some(list) = nvidia_plugin::unresolved(edits) {
                if !group.handler.is_empty() || nvidia_plugin::has_runtime() {
                    edits.annotations.insert(DELEGATED_GPUS.to_owned(), list);
                } else if edits.gpus.granted.is_empty() {
                    return Err(nvidia_plugin::not_found(&list));
                }
            }
            add_auxiliary(edits);
            // A device plugin's own /dev/shm is shared as well.
            let shm = launch.edits.shared_memory.as_ref().map(|it| it.shm());
            let shm = shm.filter(|shm| edits.mounts.iter().all(|it| it.task != shm.task));
            edits.mounts.extend(shm);
            let isolation = if container.security.privileged {
                GpuIsolation::None
            } else {
                GpuIsolation::Enforced
            };
            edits.environment.extend(edits.gpus.variables(isolation));
            // A pod gets only what a kubelet would give it.
            if group.end != GroupEnd::All {
                common.iter().cloned().for_each(|node| edits.add_node(node));
            }
        }
        Ok(())
    }
}
