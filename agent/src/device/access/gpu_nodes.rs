//! Adds the device nodes of granted GPUs and of their drivers to a task's edits.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Access, access};

use crate::device::gpu::{Gpu, Vendor};
use crate::device::{Edits, NodeEdit};
use crate::runtime::gpu_access::{GrantedGpu, has_prefix};

/// Every user of NVIDIA's driver opens this node.
pub(crate) const NVIDIA_CONTROL: &str = "/dev/nvidiactl";
const NVIDIA_UVM: &str = "/dev/nvidia-uvm";

fn shared_nodes(vendor: Vendor) -> &'static [&'static str] {
    match vendor {
        Vendor::Nvidia => &[
            NVIDIA_CONTROL,
            NVIDIA_UVM,
            "/dev/nvidia-uvm-tools",
            "/dev/nvidia-modeset",
        ],
        Vendor::Amd => &["/dev/kfd"],
    }
}

/// Adds the nodes of the `granted` GPUs, and of those on the `machine` that `edits` already name.
/// Blocks on the file system.
///
/// # Errors
/// A node that computing needs is missing or inaccessible.
pub(crate) fn add(edits: &mut Edits, mut granted: Vec<Gpu>, machine: &[Gpu]) -> Result<(), String> {
    // MIG instances go first, because their nodes include their parent's.
    let (instances, whole): (Vec<_>, Vec<_>) = machine.iter().partition(|it| it.parent.is_some());
    for gpu in instances.into_iter().chain(whole) {
        let own = match gpu.parent {
            Some(_) => gpu.nodes.last(),
            None => gpu.nodes.first(),
        };
        let is_new = |node| !granted.iter().any(|it| it.nodes.contains(node));
        if own.is_some_and(|node| edits.has_node(node) && is_new(node)) {
            granted.push(gpu.clone());
        }
    }
    // Time slicing can grant several replicas of one GPU.
    granted.sort_by_key(|gpu| (gpu.index, gpu.uuid.clone()));
    granted.dedup_by(|a, b| a.uuid == b.uuid);
    let uses_mps = edits.environment.contains_key("CUDA_MPS_PIPE_DIRECTORY");
    if granted.is_empty() {
        add_undiscovered(edits, uses_mps);
    }
    for gpu in granted {
        let own = gpu.nodes.iter().map(AsRef::as_ref);
        for path in own.chain(shared_nodes(gpu.vendor).iter().map(Path::new)) {
            add_node(edits, path).map_err(|why| format!("cannot use {}: {why}", gpu.uuid))?;
        }
        let is_nvidia = gpu.vendor == Vendor::Nvidia;
        edits.gpus.granted.push(GrantedGpu {
            vendor: gpu.vendor,
            needs_name: is_nvidia && (uses_mps || gpu.parent.is_some()),
            host_name: Some(if is_nvidia {
                gpu.uuid
            } else {
                gpu.index.to_string()
            }),
        });
    }
    Ok(())
}

/// Recognizes NVIDIA GPUs by their nodes where NVML is unavailable.
fn add_undiscovered(edits: &mut Edits, needs_name: bool) {
    let paths = edits.nodes.iter().filter_map(|node| node.task.to_str());
    let minors = paths.filter_map(|path| path.strip_prefix("/dev/nvidia")?.parse::<u8>().ok());
    let minors: BTreeSet<u8> = minors.collect();
    edits.gpus.granted.extend(minors.iter().map(|_| GrantedGpu {
        vendor: Vendor::Nvidia,
        host_name: None,
        needs_name,
    }));
    if !edits.gpus.granted.is_empty() {
        for path in shared_nodes(Vendor::Nvidia) {
            // The plugin or setting that listed the GPU's node decides which others are required.
            let _optional = add_node(edits, path.as_ref());
        }
    }
}

fn add_node(edits: &mut Edits, path: &Path) -> Result<(), String> {
    const OPTIONAL: &[&str] = &["/dev/nvidia-uvm-", "/dev/nvidia-modeset", "/dev/dri/card"];
    if edits.has_node(path) {
        return Ok(());
    }
    if path == Path::new(NVIDIA_UVM) && !path.exists() {
        // CUDA loads this module on first use, which is too late for the task's device rules.
        let _checked_below =
            crate::tool::output(Command::new("nvidia-modprobe").args(["-u", "-c=0"]));
    }
    let mut needed = Access::READ_OK;
    needed.set(Access::WRITE_OK, !path.starts_with("/dev/nvidia-caps"));
    match access(path, needed) {
        Ok(()) => edits.add_node(NodeEdit::read_write(path.to_owned())),
        Err(_) if has_prefix(path, OPTIONAL) => {}
        Err(error) => {
            return Err(format!(
                "{}: {error}; check that the GPU driver is loaded and that the agent's user may \
                 open its device nodes",
                path.display()
            ));
        }
    }
    Ok(())
}
