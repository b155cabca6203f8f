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
const UVM_FLAGS: [&str; 2] = ["-u", "-c=0"];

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

/// Creates the nodes that these NVIDIA GPUs lack, and marks the GPUs for which that fails. CUDA would
/// create them on first use, which is too late for a task's device rules.
pub(crate) fn create_missing(gpus: &mut [Gpu]) {
    if gpus.is_empty() {
        return;
    }
    let uvm = create(NVIDIA_UVM.as_ref(), &UVM_FLAGS);
    for gpu in gpus {
        if let Err(why) = uvm.clone().and_then(|()| create_capabilities(gpu)) {
            gpu.obstacle.get_or_insert(why);
        }
    }
}

fn create_capabilities(gpu: &Gpu) -> Result<(), String> {
    let (Some((gi, ci)), [whole, gi_node, ci_node]) = (gpu.instance, &gpu.nodes[..]) else {
        return Ok(());
    };
    let minor = whole.to_string_lossy().replace("/dev/nvidia", "");
    let directory = format!("/proc/driver/nvidia/capabilities/gpu{minor}/mig/gi{gi}");
    create(gi_node, &["-f", &format!("{directory}/access")])?;
    create(ci_node, &["-f", &format!("{directory}/ci{ci}/access")])
}

/// Has NVIDIA's set-uid helper create a missing node: <https://github.com/NVIDIA/nvidia-modprobe>.
fn create(node: &Path, flags: &[&str]) -> Result<(), String> {
    if node.exists() {
        return Ok(());
    }
    let cause = match crate::tool::output(Command::new("nvidia-modprobe").args(flags)) {
        _ if node.exists() => return Ok(()),
        Ok(_) => format!("`nvidia-modprobe {}` did not create it", flags.join(" ")),
        Err(error) => format!("nvidia-modprobe, which creates it, cannot be run: {error}"),
    };
    Err(format!("{} is missing, and {cause}", node.display()))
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
    if path == Path::new(NVIDIA_UVM) {
        create(path, &UVM_FLAGS)?;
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
