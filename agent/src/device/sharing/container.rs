//! Describes what a kubelet's container gets with its devices, as an `Allocate` reply or for CDI.

use mete_model::DeviceShare;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::device::access::gpu_nodes::NVIDIA_CONTROL;
use crate::device::access::{driver_files, nvidia_plugin};
use crate::device::{Devices, Edits};
use crate::kubelet::deviceplugin::{CdiDevice, ContainerAllocateResponse, DeviceSpec, Mount};
use crate::runtime::gpu_access::{NO_GPUS, NVIDIA_VISIBLE_DEVICES};

/// Calls the devices' plugins and resolves their nodes and files.
pub(super) async fn edits(
    devices: &Devices,
    shares: &[DeviceShare],
    until: Instant,
) -> Result<Edits, String> {
    let replies = devices
        .allocate(shares, Vec::new(), until)
        .await
        .map_err(|it| it.to_string())?;
    let mut edits = devices
        .edits(shares, &replies, until)
        .await
        .map_err(|it| it.to_string())?;
    let ids: Vec<_> = shares.iter().map(|it| it.id.as_str()).collect();
    edits
        .environment
        .insert("METE_DEVICES".to_owned(), ids.join(","));
    if !edits.slices.is_empty() {
        return Err("containers cannot use cache ways or memory bandwidth".to_owned());
    }
    spawn_blocking(|| with_nvidia_driver(edits))
        .await
        .map_err(|it| it.to_string())?
}

fn with_nvidia_driver(mut edits: Edits) -> Result<Edits, String> {
    if !edits.has_node(NVIDIA_CONTROL.as_ref()) {
        return match nvidia_plugin::unresolved(&edits) {
            Some(list) if !nvidia_plugin::has_runtime() => Err(nvidia_plugin::not_found(&list)),
            Some(_) | None => Ok(edits),
        };
    }
    edits
        .environment
        .insert(NVIDIA_VISIBLE_DEVICES.to_owned(), NO_GPUS.to_owned());
    edits
        .mounts
        .retain(|it| !it.task.starts_with(nvidia_plugin::MARKERS));
    if !edits
        .mounts
        .iter()
        .any(|it| driver_files::has_driver(&it.host))
    {
        let missing = "libcuda.so.1 is not in the node's linker cache";
        edits.mounts.extend(driver_files::mounts().ok_or(missing)?);
    }
    Ok(edits)
}

pub(super) fn reply(edits: Edits) -> ContainerAllocateResponse {
    let nodes = edits.nodes.into_iter().map(|it| DeviceSpec {
        container_path: it.task.display().to_string(),
        host_path: it.host.display().to_string(),
        permissions: it.access,
    });
    let mounts = edits.mounts.into_iter().map(|it| Mount {
        container_path: it.task.display().to_string(),
        host_path: it.host.display().to_string(),
        read_only: it.read_only,
    });
    ContainerAllocateResponse {
        envs: edits.environment,
        mounts: mounts.collect(),
        devices: nodes.collect(),
        annotations: edits.annotations,
        cdi_devices: edits
            .for_runtime
            .into_iter()
            .map(|name| CdiDevice { name })
            .collect(),
    }
}

/// The `containerEdits` of a CDI device.
pub(super) fn cdi_edits(reply: &ContainerAllocateResponse) -> Value {
    let variables = reply
        .envs
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let nodes = reply.devices.iter().map(|it| {
        json!({ "path": it.container_path, "hostPath": it.host_path, "permissions": it.permissions })
    });
    let mounts = reply.mounts.iter().map(|it| {
        let options = ["rbind", if it.read_only { "ro" } else { "rw" }];
        json!({ "containerPath": it.container_path, "hostPath": it.host_path, "options": options })
    });
    json!({
        "env": Value::from_iter(variables),
        "deviceNodes": Value::from_iter(nodes),
        "mounts": Value::from_iter(mounts),
    })
}
