//! Interprets the variables and marker mounts with which NVIDIA's device plugin instructs NVIDIA's
//! container runtime, so that tasks do not need that runtime.

use std::path::Path;

use super::common::expand;
use crate::device::gpu::{Gpu, Vendor};
use crate::device::{Edits, NodeEdit};
use crate::runtime::gpu_access::{NO_GPUS, NVIDIA_VISIBLE_DEVICES};

/// In `volume-mounts` mode, each mount below this directory names a device.
pub(crate) const MARKERS: &str = "/var/run/nvidia-container-devices";

/// The nodes that each variable asks for when it is `enabled`.
const FEATURES: [(&str, &str); 4] = [
    ("NVIDIA_GDRCOPY", "/dev/gdrdrv"),
    ("NVIDIA_GDS", "/dev/nvidia-fs*"),
    ("NVIDIA_MOFED", "/dev/infiniband/uverbs*"),
    ("NVIDIA_MOFED", "/dev/infiniband/rdma_cm"),
];

fn markers(edits: &Edits) -> impl Iterator<Item = &str> {
    let mounts = edits.mounts.iter();
    mounts.filter_map(|mount| mount.task.strip_prefix(MARKERS).ok()?.to_str())
}

fn items<'a>(edits: &'a Edits, variable: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let value = edits.environment.get(variable).into_iter();
    value
        .flat_map(|list| list.split(','))
        .filter(|item| !["", "none", NO_GPUS, MARKERS].contains(item))
}

fn gpu_names(edits: &Edits) -> Vec<&str> {
    let marked = markers(edits).filter(|name| !name.starts_with("imex/"));
    items(edits, NVIDIA_VISIBLE_DEVICES).chain(marked).collect()
}

/// The GPUs that the reply names, or none unless the `machine` has them all.
pub(crate) fn named_gpus(edits: &Edits, machine: &[Gpu]) -> Vec<Gpu> {
    let find = |name| {
        let mut nvidia = machine.iter().filter(|gpu| gpu.vendor == Vendor::Nvidia);
        nvidia.find(|gpu| gpu.is_named(name)).cloned()
    };
    let found: Option<Vec<Gpu>> = gpu_names(edits).into_iter().map(find).collect();
    found.unwrap_or_default()
}

/// Once the GPUs are resolved, adds the other nodes that the reply asks for.
pub(crate) fn apply(edits: &mut Edits) {
    if edits.gpus.granted.is_empty() {
        return;
    }
    let marked = markers(edits).filter_map(|name| name.strip_prefix("imex/"));
    let channels = items(edits, "NVIDIA_IMEX_CHANNELS").chain(marked);
    let channels = channels.map(|id| format!("/dev/nvidia-caps-imex-channels/channel{id}").into());
    let features = FEATURES
        .iter()
        .filter(|(variable, _)| items(edits, variable).eq(["enabled"]))
        .flat_map(|(_, pattern)| expand(Path::new(pattern)));
    for path in features.chain(channels).collect::<Vec<_>>() {
        edits.add_node(NodeEdit::read_write(path));
    }
}

/// The reply's device list, if it names GPUs that the agent could not find through NVML.
pub(crate) fn unresolved(edits: &Edits) -> Option<String> {
    let names = gpu_names(edits);
    let is_known = edits.gpus.granted.iter().any(|it| it.host_name.is_some());
    (!is_known && !names.is_empty()).then(|| names.join(","))
}

pub(crate) fn not_found(list: &str) -> String {
    format!(
        "the device plugin returned no device nodes for GPU {list}, and NVML does not list it; \
         make libnvidia-ml.so.1 available to the agent, or run the plugin with \
         --device-list-strategy=cdi-cri"
    )
}

/// Whether NVIDIA's container runtime is installed, by its package or by the GPU Operator.
pub(crate) fn has_runtime() -> bool {
    ["/usr/bin", "/usr/local/nvidia/toolkit"]
        .iter()
        .any(|it| Path::new(it).join("nvidia-container-runtime").exists())
}
