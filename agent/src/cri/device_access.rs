//! Makes a container's device nodes usable: adds the GPU driver's files and groups, lifts the
//! locked-memory limit for RDMA, and keeps NVIDIA's container runtime from adding other GPUs.

use std::path::Path;
use std::sync::Arc;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::api::{CdiDevice, ContainerConfig, KeyValue, Mount};
use super::run::{Halt, Run, at};
use super::runtime::Shared;
use crate::device::access::gpu_nodes::NVIDIA_CONTROL;
use crate::device::access::nvidia_plugin::MARKERS;
use crate::device::access::{DELEGATED_GPUS, driver_files, linker_cache, toolkit};
use crate::device::cdi::{Hook, SharedEdits};
use crate::runtime::edits::RDMA_DEVICES;
use crate::runtime::gpu_access::{NO_GPUS, NVIDIA_VISIBLE_DEVICES, has_prefix, required_group};
use crate::runtime::identity::ProcessStat;

/// Completes a configuration that already has all of its devices, mounts and variables. Returns the
/// hooks that the container needs.
pub(super) async fn complete(
    run: &mut Run,
    wanted: &mut ContainerConfig,
) -> Result<Vec<Hook>, Halt> {
    let linux = wanted.linux.get_or_insert_default();
    let security = linux.security_context.get_or_insert_default();
    let nodes = || wanted.devices.iter();
    let groups = nodes().filter_map(|it| required_group(it.host_path.as_ref()));
    security.supplemental_groups.extend(groups.map(i64::from));
    let has_nvidia = nodes().any(|it| it.container_path == NVIDIA_CONTROL);
    let has_rdma = nodes().any(|it| has_prefix(it.host_path.as_ref(), RDMA_DEVICES));

    // Device plugins and metrics exporters need all GPUs, and are granted none.
    let is_kubelets = |it: &Mount| Path::new(&it.container_path).starts_with("/var/lib/kubelet");
    let is_trusted = run.state.spec().confinement.is_none();
    let manages_node = security.privileged || is_trusted && wanted.mounts.iter().any(is_kubelets);
    if has_nvidia || !manages_node && Path::new("/proc/driver/nvidia").exists() {
        restrict_nvidia_runtime(wanted);
    }
    let mut hooks = Vec::new();
    if has_nvidia && !wanted.annotations.contains_key(DELEGATED_GPUS) {
        hooks = add_driver(run, wanted).await?;
    }
    if has_rdma {
        let cx = Arc::clone(&run.cx);
        let lifted = run.blocking(move || {
            let processes = cx.shared.isolation.processes(&cx.pod_cgroup.cgroup);
            lift_memlock(&processes.ok().flatten().unwrap_or_default());
        });
        lifted.await.ok_or(None)?;
    }
    Ok(hooks)
}

/// Overrides the device list of the image and of the task. CUDA images ask for `all`.
fn restrict_nvidia_runtime(wanted: &mut ContainerConfig) {
    let list = wanted.annotations.get(DELEGATED_GPUS);
    let list = list.map_or(NO_GPUS, String::as_str);
    wanted.mounts.retain(|mount| {
        let marker = Path::new(&mount.container_path).strip_prefix(MARKERS).ok();
        marker.is_none_or(|name| list.split(',').any(|own| name == Path::new(own)))
    });
    wanted.envs.retain(|it| it.key != NVIDIA_VISIBLE_DEVICES);
    wanted.envs.push(KeyValue {
        key: NVIDIA_VISIBLE_DEVICES.to_owned(),
        value: list.into(),
    });
}

/// Mounts the driver's files and returns its hooks, unless the runtime applies a CDI spec that has them.
async fn add_driver(run: &mut Run, wanted: &mut ContainerConfig) -> Result<Vec<Hook>, Halt> {
    let about = run.query(|cx| async move { cx.client.about().await });
    let about = about.await?;
    let is_nvidias = |it: &CdiDevice| it.name.contains("nvidia.com/");
    if about.has_cdi && wanted.cdi_devices.iter().any(is_nvidias) {
        return Ok(Vec::new());
    }
    // The hooks below replace those of the spec.
    wanted.cdi_devices.retain(|it| !is_nvidias(it));

    let (shared, mounts) = (Arc::clone(&run.cx.shared), wanted.mounts.clone());
    let takes_hooks = about.name == "containerd";
    let found = run.blocking(move || match takes_hooks {
        true => toolkits_driver(&shared, &mounts).or_else(|| hosts_driver(&shared, &mounts)),
        false => host_files(&mounts),
    });
    let missing = "libcuda.so.1 is not in the node's linker cache; install the NVIDIA driver's \
                   libraries and run ldconfig";
    let found = found.await.ok_or(None)?.ok_or(missing);
    let driver = found.map_err(at("add the GPU driver to the container"))?;
    wanted
        .mounts
        .extend(driver.mounts.into_iter().map(|mount| Mount {
            container_path: mount.task.display().to_string(),
            host_path: mount.host.display().to_string(),
            readonly: mount.read_only,
            ..Mount::default()
        }));
    let variables = driver.variables.iter().filter_map(|it| it.split_once('='));
    let variables = variables.map(|(key, value)| KeyValue {
        key: key.to_owned(),
        value: value.into(),
    });
    // The container's own variables win.
    wanted.envs.splice(..0, variables);
    Ok(driver.hooks)
}

fn is_covered(path: &Path, mounts: &[Mount]) -> bool {
    mounts.iter().any(|it| path.starts_with(&it.container_path))
}

/// The driver as NVIDIA's toolkit gives it, unless its hooks would write into one of the `mounts`.
fn toolkits_driver(shared: &Shared, mounts: &[Mount]) -> Option<SharedEdits> {
    let driver = toolkit::driver(shared.drivers.cdi_directories())?;
    let linker = ["/etc/ld.so.cache", "/etc/ld.so.conf.d"].map(Path::new);
    let files = driver.mounts.iter().map(|it| &*it.task);
    let conflicts = files.chain(linker).any(|it| is_covered(it, mounts));
    (!conflicts).then_some(driver)
}

/// The host's files, and the agent's own hook.
fn hosts_driver(shared: &Shared, mounts: &[Mount]) -> Option<SharedEdits> {
    let mut driver = host_files(mounts)?;
    // LD_LIBRARY_PATH precedes the cache, so the hook links the right library there instead.
    let directory = driver_files::CUDA_IMAGE_DIRECTORY;
    driver.mounts.retain(|it| !it.task.starts_with(directory));
    let own = driver.mounts.iter().map(|it| &*it.host);
    let mut files = own.chain(mounts.iter().map(|it| Path::new(&it.host_path)));
    let version = files.find_map(driver_files::version).unwrap_or_default();
    let hook = linker_cache::hook(&shared.shim, version);
    driver.hooks.push(hook);
    Some(driver)
}

/// `None` if neither the host nor one of the `mounts` has the driver.
fn host_files(mounts: &[Mount]) -> Option<SharedEdits> {
    let has_driver = |it: &Mount| driver_files::has_driver(it.host_path.as_ref());
    let mut files =
        driver_files::mounts().or_else(|| mounts.iter().any(has_driver).then(Vec::new))?;
    // A mount point must not be created in a directory of the host.
    files.retain(|it| !is_covered(&it.task, mounts));
    Some(SharedEdits {
        mounts: files,
        ..SharedEdits::default()
    })
}

/// CRI has no rlimits. A container inherits them from its sandbox's shim, the parent of the
/// sandbox's process, so the limit is raised there before the container exists.
fn lift_memlock(processes: &[u32]) {
    let stat = |pid| ProcessStat::read(Path::new("/proc"), pid);
    let shim = processes
        .iter()
        .filter_map(|pid| Some(stat(*pid)?.parent))
        .filter(|parent| !processes.contains(parent))
        .find(|parent| stat(*parent).is_some_and(|it| it.command == "containerd-shim"))
        .and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    let set = |maximum| {
        let current = maximum;
        prlimit(Some(shim?), Resource::Memlock, Rlimit { current, maximum }).ok()
    };
    if set(None).is_none() {
        let bytes = shim
            .and_then(hard_memlock)
            .filter(|it| set(Some(*it)).is_some());
        tracing::warn!(
            bytes,
            "a container's locked memory stays limited, which RDMA may exceed; raise the container \
             runtime's memlock limit"
        );
    }
}

/// A process's finite hard limit, which only `CAP_SYS_RESOURCE` can raise.
fn hard_memlock(pid: Pid) -> Option<u64> {
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", pid.as_raw_nonzero())).ok()?;
    let (_, values) = limits.split_once("Max locked memory")?;
    values.split_whitespace().nth(1)?.parse().ok()
}
