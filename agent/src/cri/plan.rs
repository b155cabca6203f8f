//! Translates a launch into CRI configs: one sandbox and its containers.
//!
//! Apart from checking host paths, it does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use mete_model::container::{GroupNetwork, HostPort, Propagation, PullImage, Restart};
use mete_model::{Container, ContainerGroup, GroupSize, MilliCpu, PortSet};
use mete_proto::convert::{At, read_group, whole, write_group};
use mete_proto::internal::v1::{
    CheckpointRun, ContainerPull, ContainerRestart, ContainerRun, ContainerStep,
};
use prost::Message;

use super::api::port_mapping::Protocol;
use super::api::security_profile::ProfileType;
use super::api::{
    Capability, CdiDevice, ContainerConfig, ContainerMetadata, Device, DnsConfig, Int64Value,
    KeyValue, LinuxContainerConfig, LinuxContainerResources, LinuxContainerSecurityContext,
    LinuxPodSandboxConfig, LinuxSandboxSecurityContext, Mount, NamespaceMode, NamespaceOption,
    PodSandboxConfig, PodSandboxMetadata, PortMapping, SecurityProfile,
};
use super::pod::Pod;
use super::record::pod_cgroup;
use super::volumes::cri_mount;
use crate::cgroup::Limits;
use crate::cpu_list::{format_list, parse_list};
use crate::device::Edits;
use crate::runtime::cores::{Cores, also_shares, divide};
use crate::runtime::launch::GRANT_FILE;
use crate::runtime::leftovers::RUN_VARIABLE;
use crate::runtime::records::limits_to_wire;
use crate::runtime::{Gate, Launch, RunName, contact, logs, notices};

/// Label: the owning agent's name, which is unique on the machine.
pub(super) const AGENT: &str = "mete/agent";
/// Label: the run's name.
pub(super) const RUN: &str = "mete/run";

/// The namespace of sandboxes that are not pods.
const NAMESPACE: &str = "mete";
/// The path of the grant file in a container.
const GRANT: &str = "/run/mete/grant.json";
/// The directory of the notice files in a container.
const NOTICES: &str = "/run/mete/notices";
/// The period of CPU time, microseconds.
const PERIOD: u64 = 100_000;

/// Kernel files that are hidden from unprivileged containers.
const MASKED: [&str; 11] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// The labels of all sandboxes and containers of an agent.
pub(super) fn labels_of_agent(agent: &str) -> BTreeMap<String, String> {
    [(AGENT.to_owned(), agent.to_owned())].into()
}

/// The labels of a run's sandbox and containers.
pub(super) fn labels_of_run(agent: &str, run: &str) -> BTreeMap<String, String> {
    let mut labels = labels_of_agent(agent);
    labels.insert(RUN.to_owned(), run.to_owned());
    labels
}

/// Builds a run's spec, except for its cgroups.
///
/// # Errors
/// The group is invalid or a host path is missing.
pub(super) fn plan(
    agent: &str,
    boot_id: &str,
    launch: &Launch,
    group: &ContainerGroup,
    dns: Option<DnsConfig>,
    booted_ms: u64,
) -> Result<ContainerRun, String> {
    if let Some((field, rule)) = group.faults().first() {
        return Err(format!("{field} {rule}"));
    }
    if group
        .all()
        .any(|it| !launch.edits.of(&it.name).slices.is_empty())
    {
        return Err("cache ways are supported only for process tasks".to_owned());
    }
    let cores = divide(&launch.cores, launch.limits.cpu_milli, group, &Cores::new())?;
    let sandbox = sandbox(agent, launch, group, dns);

    let first = group.containers.first().map(|first| &first.name);
    let step = |container: &Container| {
        let is_task = Some(&container.name) == first;
        step(agent, launch, container, (&own(&cores, container), is_task))
    };
    let init = group.init.iter().map(step);
    let others = group.containers.iter().map(step);
    Ok(ContainerRun {
        version: 1,
        run: launch.run.as_str().to_owned(),
        reference: launch.reference.clone().into(),
        boot_id: boot_id.to_owned(),
        cgroups: None,
        cgroup_parent: String::new(),
        held: None,
        sandbox: sandbox.encode_to_vec().into(),
        init: init.collect::<Result<_, _>>()?,
        containers: others.collect::<Result<_, _>>()?,
        go_at_once: launch.gate == Gate::Open,
        ready_by_ms: booted_ms
            .saturating_add(contact::now().0)
            .saturating_add(launch.prepare_timeout_ms),
        time_limit_ms: launch.time_limit_ms,
        deadline_file: notices::deadline_file(launch),
        stop_if_silent_ms: launch.stop_if_silent_ms,
        rest_grace_ms: launch.rest_grace_ms,
        log_directory: text(&launch.log_directory),
        log_file_bytes: launch.log_file_bytes,
        log_files: launch.log_files,
        kill_grace_ms: launch.kill_grace_ms,
        socket: String::new(),
        group: Some(write_group(group)),
        volume_directory: String::new(),
        contact_file: String::new(),
        booted_ms,
        guests: Vec::new(),
        secure: launch.secure,
        uid: launch.user.as_ref().map(|user| user.uid),
        confinement: launch.confinement.clone(),
    })
}

fn step(
    agent: &str,
    launch: &Launch,
    container: &Container,
    (cores, is_task): (&[u32], bool),
) -> Result<ContainerStep, String> {
    let config = config(agent, launch, container, (cores, is_task))?;
    Ok(ContainerStep {
        name: container.name.clone(),
        image: container.image.clone(),
        pull: match container.pull {
            PullImage::Missing => ContainerPull::Missing,
            PullImage::Always => ContainerPull::Always,
            PullImage::Never => ContainerPull::Never,
        }
        .into(),
        restart: match container.restart {
            Restart::Never => ContainerRestart::Unspecified,
            Restart::OnFailure => ContainerRestart::OnFailure,
            Restart::Always => ContainerRestart::Always,
        }
        .into(),
        config: config.encode_to_vec().into(),
        beside: String::new(),
    })
}

/// Plans an ephemeral container. It shares the run's limits and gets none of its devices.
///
/// # Errors
/// A host path is missing.
pub(super) fn ephemeral_step(
    agent: &str,
    (run, spec): (&RunName, &ContainerRun),
    group: &ContainerGroup,
    container: &Container,
) -> Result<ContainerStep, String> {
    let mut launch = Launch::with_defaults(run.clone(), Vec::new(), Path::new(""));
    launch.limits = pod_cgroup(spec).1;
    launch.containers = Some(Arc::new(group.clone()));
    let cores = launch.limits.cores.clone();
    step(agent, &launch, container, (&cores, false))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The limits of the pod cgroup.
pub(super) fn held(launch: &Launch, group: &ContainerGroup) -> Limits {
    let mut held = launch.limits.clone();
    // The runtime restricts the devices of each container.
    held.devices.clear();
    held.also_shares = also_shares(&held.cores, held.cpu_milli, group);
    if let Some(limit) = group.memory_limit {
        let granted = held.memory_bytes.unwrap_or(0);
        held.memory_request = Some(granted);
        held.memory_bytes = (!limit.is_zero()).then(|| limit.0.max(granted));
    }
    held
}

/// The limits that a container is made with.
pub(super) fn resources_of(step: &ContainerStep) -> LinuxContainerResources {
    let config = ContainerConfig::decode(step.config.clone()).unwrap_or_default();
    config
        .linux
        .and_then(|linux| linux.resources)
        .unwrap_or_default()
}

/// The cores that a container is made with.
pub(super) fn cores_of(step: &ContainerStep) -> BTreeSet<u32> {
    parse_list(&resources_of(step).cpuset_cpus).unwrap_or_default()
}

/// The run's spec with the resources of `launch`.
///
/// # Errors
/// The recorded group is invalid, or the grant has too few cores.
pub(super) fn resized(spec: &ContainerRun, launch: &Launch) -> Result<ContainerRun, String> {
    let wire = spec.group.clone().unwrap_or_default();
    let group = whole(|faults| read_group(wire, At::root("group"), faults));
    // The recorded group includes ephemeral containers, which the launch lacks.
    let mut group = group.map_err(|faults| faults.to_string())?;
    if let Some(sized) = &launch.containers {
        GroupSize::of(sized).apply(&mut group);
    }
    let mut now = spec.clone();
    let steps = now.init.iter_mut().chain(&mut now.containers);
    let steps: Vec<&mut ContainerStep> = steps.chain(&mut now.guests).collect();
    let before = steps.iter().map(|step| (step.name.clone(), cores_of(step)));
    let cores = divide(
        &launch.cores,
        launch.limits.cpu_milli,
        &group,
        &before.collect(),
    )?;
    for step in steps {
        let container = group.all().find(|container| container.name == step.name);
        let mut config = ContainerConfig::decode(step.config.clone()).unwrap_or_default();
        config.linux.get_or_insert_default().resources =
            container.map(|it| resources(launch, it, &own(&cores, it)));
        step.config = config.encode_to_vec().into();
    }
    now.reference = launch.reference.clone().into();
    now.held = Some(limits_to_wire(&held(launch, &group)));
    now.group = Some(write_group(&group));
    Ok(now)
}

fn own(cores: &Cores, container: &Container) -> Vec<u32> {
    cores
        .get(&container.name)
        .into_iter()
        .flatten()
        .copied()
        .collect()
}

fn sandbox(
    agent: &str,
    launch: &Launch,
    group: &ContainerGroup,
    dns_config: Option<DnsConfig>,
) -> PodSandboxConfig {
    let run = launch.run.as_str();
    let (metadata, annotations) = Pod::of(launch)
        .map(|pod| (pod.metadata, pod.annotations))
        .unzip();
    PodSandboxConfig {
        annotations: annotations.unwrap_or_default(),
        // The runtime detects a repeated call by name, uid and attempt.
        metadata: Some(metadata.unwrap_or_else(|| PodSandboxMetadata {
            name: run.to_owned(),
            uid: agent.to_owned(),
            namespace: NAMESPACE.to_owned(),
            attempt: 0,
        })),
        // With the node's network the name is the node's too.
        hostname: match group.network {
            GroupNetwork::Host => String::new(),
            GroupNetwork::Own => group.hostname.clone(),
        },
        log_directory: text(&launch.log_directory),
        dns_config,
        port_mappings: group
            .ports
            .iter()
            .chain(&granted_ports(launch, group))
            .map(port)
            .collect(),
        labels: labels_of_run(agent, run),
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: String::new(),
            security_context: Some(LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(group)),
                privileged: group.all().any(|container| container.security.privileged),
                // A container that sees the pause process can ptrace it and so bypass its own
                // filter. Without a shared PID namespace a filter would only slow the start.
                seccomp: profile("runtime/default").filter(|_| group.shared.group_processes),
            }),
            sysctls: group.sysctls.clone(),
        }),
    }
}

/// Forwards the granted ports to a group with its own network, unless it maps them itself.
fn granted_ports(launch: &Launch, group: &ContainerGroup) -> Vec<HostPort> {
    if group.network == GroupNetwork::Host {
        return Vec::new();
    }
    let run = CheckpointRun::decode(&*launch.reference).unwrap_or_default();
    let granted: PortSet = run
        .resources
        .unwrap_or_default()
        .ports
        .parse()
        .unwrap_or_default();
    let mapped = group.ports.iter().map(|it| it.host_port).collect();
    let forward = |port| {
        ["TCP", "UDP"].map(|protocol| HostPort {
            protocol: protocol.to_owned(),
            port,
            host_port: port,
            host_address: String::new(),
        })
    };
    granted
        .difference(&mapped)
        .iter()
        .flat_map(forward)
        .collect()
}

fn port(port: &HostPort) -> PortMapping {
    PortMapping {
        protocol: Protocol::from_str_name(&port.protocol)
            .unwrap_or_default()
            .into(),
        container_port: port.port.into(),
        host_port: port.host_port.into(),
        host_ip: port.host_address.clone(),
    }
}

fn namespaces(group: &ContainerGroup) -> NamespaceOption {
    let network = match group.network {
        GroupNetwork::Host => NamespaceMode::Node,
        GroupNetwork::Own => NamespaceMode::Pod,
    };
    let shared = group.shared;
    let pid = match (shared.node_processes, shared.group_processes) {
        (true, _) => NamespaceMode::Node,
        (false, true) => NamespaceMode::Pod,
        (false, false) => NamespaceMode::Container,
    };
    let ipc = if shared.node_ipc {
        NamespaceMode::Node
    } else {
        NamespaceMode::Pod
    };
    NamespaceOption {
        network: network.into(),
        pid: pid.into(),
        ipc: ipc.into(),
        target_id: String::new(),
    }
}

fn config(
    agent: &str,
    launch: &Launch,
    container: &Container,
    (cores, is_task): (&[u32], bool),
) -> Result<ContainerConfig, String> {
    // The first one's log is the task's; the others have directories of their own below it.
    let log = match is_task {
        true => logs::CURRENT.to_owned(),
        false => format!("{}/{}/{}", logs::CONTAINERS, container.name, logs::CURRENT),
    };
    let has_stdin = container.stdin || (is_task && launch.stdin);
    let is_terminal = container.terminal || (is_task && launch.terminal);
    // Closing the attached stream then closes stdin. A terminal has no EOF.
    let ends_with_first = is_task && launch.stdin && !launch.terminal;
    let edits = launch.edits.of(&container.name);
    Ok(ContainerConfig {
        metadata: Some(ContainerMetadata {
            name: container.name.clone(),
            attempt: 0,
        }),
        image: None,
        command: container.command.clone(),
        args: container.arguments.clone(),
        working_dir: container.working_directory.clone(),
        envs: environment(launch, container),
        mounts: mounts(launch, container)?,
        devices: devices(edits),
        cdi_devices: cdi_devices(edits),
        annotations: edits.annotations.clone(),
        labels: labels_of_run(agent, launch.run.as_str()),
        log_path: log,
        stdin: has_stdin,
        stdin_once: has_stdin && (container.stdin_once || ends_with_first),
        tty: is_terminal,
        linux: Some(LinuxContainerConfig {
            resources: Some(resources(launch, container, cores)),
            security_context: Some(security(launch, container)),
        }),
    })
}

fn resources(launch: &Launch, container: &Container, cores: &[u32]) -> LinuxContainerResources {
    let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    // A container without limits inherits its pod's, because programs size themselves by their own
    // cgroup.
    let pod = launch
        .containers
        .as_ref()
        .filter(|group| group.awaits_supplies);
    let inherited = pod.and(launch.limits.cpu_limit_milli).map(MilliCpu);
    let memory = pod
        .and_then(|pod| pod.memory_limit)
        .filter(|_| container.memory.is_zero());
    // Exclusive cores get no CFS quota.
    let limit = container
        .cpu_limit
        .or(inherited)
        .filter(|_| cores.is_empty());
    // v1 refuses more than the whole group has.
    let limit = limit.map(|own| own.0.min(launch.limits.cpu_limit_milli.unwrap_or(u64::MAX)));
    let weight = container.cpu.0.saturating_mul(1024) / 1000;
    LinuxContainerResources {
        cpu_period: limit.map_or(0, |_| number(PERIOD)),
        cpu_quota: limit.map_or(0, |limit| {
            number(limit.max(10).saturating_mul(PERIOD / 1000))
        }),
        cpu_shares: match container.cpu.0 {
            0 => 1024,
            _ => number(weight.clamp(2, 262_144)),
        },
        memory_limit_in_bytes: number(memory.unwrap_or(container.memory).0),
        oom_score_adj: match container.oom_score {
            0 => crate::runtime::launch::oom_score(&launch.limits, 0).into(),
            stated => stated.into(),
        },
        cpuset_cpus: format_list(cores),
        // Inherited from the run's cgroup, where they can change.
        cpuset_mems: String::new(),
    }
}

/// The container's security context.
fn security(launch: &Launch, container: &Container) -> LinuxContainerSecurityContext {
    let group = launch.containers.as_deref().cloned().unwrap_or_default();
    let requested = &container.security;
    let mut security = user(launch, container);
    let groups = requested.groups.iter().chain(&group.files_group);
    security
        .supplemental_groups
        .extend(groups.map(|group| i64::from(*group)));
    if let Some(group) = requested.group {
        let value = group.into();
        security.run_as_group = Some(Int64Value { value });
    }
    let names = |names: &[String]| -> Vec<String> {
        let plain = |name: &String| name.strip_prefix("CAP_").unwrap_or(name).to_owned();
        names.iter().map(plain).collect()
    };
    let hides = !requested.unmasked && !requested.privileged;
    let paths = |paths: &[&str]| -> Vec<String> {
        let hidden = paths.iter().filter(|_| hides);
        hidden.map(|path| (*path).to_owned()).collect()
    };
    LinuxContainerSecurityContext {
        namespace_options: Some(namespaces(&group)),
        masked_paths: paths(&MASKED),
        readonly_paths: paths(&READ_ONLY),
        capabilities: Some(Capability {
            add_capabilities: names(&requested.add_capabilities),
            drop_capabilities: names(&requested.drop_capabilities),
        }),
        privileged: requested.privileged,
        readonly_rootfs: requested.read_only_root,
        no_new_privs: requested.no_new_privileges,
        seccomp: profile(&requested.seccomp),
        apparmor: profile(&requested.apparmor),
        ..security
    }
}

fn profile(name: &str) -> Option<SecurityProfile> {
    let (kind, of_node) = match name {
        "" => return None,
        "runtime/default" => (ProfileType::RuntimeDefault, ""),
        "unconfined" => (ProfileType::Unconfined, ""),
        name => (
            ProfileType::Localhost,
            name.trim_start_matches("localhost/"),
        ),
    };
    Some(SecurityProfile {
        profile_type: kind.into(),
        localhost_ref: of_node.to_owned(),
    })
}

/// The container's own user, else the spec's, else the image's.
fn user(launch: &Launch, container: &Container) -> LinuxContainerSecurityContext {
    let mut security = LinuxContainerSecurityContext::default();
    if !container.user.is_empty() {
        match container.user.parse() {
            Ok(value) => security.run_as_user = Some(Int64Value { value }),
            // The runtime resolves "user" or "user:group" in the image.
            Err(_) => security.run_as_username.clone_from(&container.user),
        }
    } else if let Some(user) = &launch.user {
        let value = |id: u32| Some(Int64Value { value: id.into() });
        (security.run_as_user, security.run_as_group) = (value(user.uid), value(user.gid));
        security.supplemental_groups = user.groups.iter().map(|group| i64::from(*group)).collect();
    }
    security
}

fn environment(launch: &Launch, container: &Container) -> Vec<KeyValue> {
    let mut all = launch.edits.of(&container.name).environment.clone();
    all.extend(launch.environment.clone());
    all.extend(container.environment.clone());
    if launch.grant.is_some() {
        all.insert(GRANT_FILE.to_owned(), GRANT.to_owned());
        all.extend(notices::variables(Path::new(NOTICES)));
    }
    all.insert(RUN_VARIABLE.to_owned(), launch.run.as_str().to_owned());
    let pair = |(key, value): (String, String)| KeyValue {
        key,
        value: value.into_bytes(),
    };
    all.into_iter().map(pair).collect()
}

/// The mounts that are known at launch. Volumes are added when the container is created.
fn mounts(launch: &Launch, container: &Container) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    let mut add = |host_path: String, target: String, read_only: bool, through: Propagation| {
        if !Path::new(&host_path).exists() {
            // The runtime would make an empty directory of that name on the node.
            return Err(format!(
                "container {} cannot mount {host_path}: the path is not on this node",
                container.name
            ));
        }
        mounts.push(cri_mount(host_path, target, read_only, through));
        Ok(())
    };
    let none = Propagation::None;
    for mount in &launch.edits.of(&container.name).mounts {
        add(text(&mount.host), text(&mount.task), mount.read_only, none)?;
    }
    // An unprivileged container's host paths are added with its volumes.
    let is_trusted = launch.confinement.is_none();
    for mount in container
        .mounts
        .iter()
        .filter(|it| is_trusted && it.volume.is_empty())
    {
        let (source, target) = (mount.source.clone(), mount.target.clone());
        add(source, target, mount.read_only, mount.propagation)?;
    }
    if let Some(grant) = &launch.grant {
        add(text(&grant.path), GRANT.to_owned(), true, none)?;
    }
    if let Some(directory) = notices::directory(launch) {
        add(text(&directory), NOTICES.to_owned(), true, none)?;
    }
    Ok(mounts)
}

pub(super) fn cdi_devices(edits: &Edits) -> Vec<CdiDevice> {
    edits
        .for_runtime
        .iter()
        .cloned()
        .map(|name| CdiDevice { name })
        .collect()
}

pub(super) fn devices(edits: &Edits) -> Vec<Device> {
    let nodes = edits.nodes.iter().map(|node| Device {
        container_path: text(&node.task),
        host_path: text(&node.host),
        permissions: node.access.clone(),
    });
    nodes.collect()
}

/// Whether an init container is a sidecar.
pub(super) fn is_sidecar(step: &ContainerStep) -> bool {
    step.restart() == ContainerRestart::Always
}
