//! Translates a pod's spec into the task to launch. The task holds no secrets and nothing that is
//! known only later; the framework sends those directly to the agent.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container as PodContainer, Pod, PodSpec};
use mete_sdk::TaskSpec;
use mete_sdk::model::container::{GroupEnd, GroupNetwork, LastWord, PullImage, Restart, Shared};
use mete_sdk::model::task::LAUNCH_TIMEOUT;
use mete_sdk::model::task::PodDetails;
use mete_sdk::model::{Bytes, Container, ContainerGroup, MilliCpu, Span};

use super::pinning::{annotation, exclusive_cores};
use super::resources::{
    AmountKind, Qos, devices_of, is_sidecar, of_container, of_pod, pages_of, qos_of,
};
use super::{NodeInfo, Obstacle, network, probes, security, sysctls, volumes};
use crate::error::Refusal;

/// Kubernetes' default termination grace period.
const DEFAULT_GRACE_SECONDS: u64 = 30;
/// A year, since a launch timeout cannot be turned off.
const NO_TIMEOUT: Span = Span::minutes(365 * 24 * 60);
const TERMINATION_LOG: &str = "/dev/termination-log";

/// A pod's invalid or unsupported fields.
pub(super) type Obstacles = Vec<Obstacle>;

/// Translates a pod into the task to launch on a node.
///
/// # Errors
/// All invalid or unsupported fields.
pub fn task_of(pod: &Pod, node: &NodeInfo) -> Result<TaskSpec, Vec<Obstacle>> {
    let Some(spec) = &pod.spec else {
        return Err(vec![Obstacle::new("spec", "is missing")]);
    };
    let mut obstacles = obstacles_of(spec);
    let qos = qos_of(pod);
    let mut group = group(pod, spec, node, qos, &mut obstacles);
    let own = exclusive_cores(pod, spec)
        .map_err(|obstacle| obstacles.push(obstacle))
        .unwrap_or_default();
    for container in group.init.iter_mut().chain(&mut group.containers) {
        container.cores = own.get(&container.name).copied().unwrap_or(0);
    }
    let cpu_limit = cpu_limit(spec);
    if cpu_limit.is_some()
        && !own.is_empty()
        && group
            .lasting()
            .any(|it| it.cores == 0 && it.cpu_limit.is_none())
    {
        let why = "is not enforced beside exclusive cores; give each container a CPU limit";
        obstacles.push(Obstacle::new("spec.resources.limits.cpu", why));
    }
    if !obstacles.is_empty() {
        return Err(obstacles);
    }
    let metadata = &pod.metadata;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let (namespace, name) = (text(&metadata.namespace), text(&metadata.name));
    let mut task = TaskSpec::containers(&name, group);
    let seconds = |seconds: i64| Span::seconds(u64::try_from(seconds).unwrap_or(0));
    let grace = spec.termination_grace_period_seconds;
    task.run.kill_grace = Some(grace.map_or(Span::seconds(DEFAULT_GRACE_SECONDS), seconds));
    task.run.time_limit = spec.active_deadline_seconds.map(seconds);
    // A pod waits for its sandbox for as long as it may live.
    let limit = task.run.time_limit.unwrap_or(NO_TIMEOUT);
    task.run.launch_timeout = Some(limit.max(LAUNCH_TIMEOUT));
    task.run.cpu_limit = cpu_limit;
    set_name(&mut task.run, &namespace, &name);
    task.run.pod.dns = network::dns_policy(spec, node);
    let copy = |key: &str| Some((key.to_owned(), annotation(pod, key)?.to_owned()));
    task.run.pod.annotations = PodDetails::ANNOTATIONS
        .into_iter()
        .filter_map(copy)
        .collect();
    Ok(task)
}

/// Labels of a run that name its pod.
pub(crate) const NAMESPACE: &str = "namespace";
pub(crate) const POD: &str = "pod";

/// Names a task's pod for its agent, and in the labels by which it is searched for.
pub(crate) fn set_name(task: &mut mete_sdk::model::TaskSpec, namespace: &str, name: &str) {
    task.pod.namespace = Some(namespace.to_owned());
    task.pod.name = Some(name.to_owned());
    let labels = [(NAMESPACE, namespace), (POD, name)];
    task.labels
        .extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
}

/// The pod-level CPU limit, with the pod's overhead.
fn cpu_limit(spec: &PodSpec) -> Option<MilliCpu> {
    spec.resources.as_ref()?.limits.as_ref()?.get("cpu")?;
    of_pod(spec, AmountKind::Limits)
        .remove("cpu")
        .filter(|it| *it > 0)
        .map(MilliCpu)
}

/// Why no virtual node can run a pod, regardless of free resources.
pub(crate) fn unsupported(pod: &Pod) -> Option<Refusal> {
    task_of(pod, &NodeInfo::default()).err().map(refusal)
}

/// Joins obstacles into one refusal.
pub(crate) fn refusal(obstacles: Obstacles) -> Refusal {
    let all: Vec<String> = obstacles.iter().map(ToString::to_string).collect();
    Refusal::new(mete_sdk::Code::Unsupported, all.join("; "))
}

/// The unsupported pod-level fields.
fn obstacles_of(spec: &PodSpec) -> Obstacles {
    let set = |is_set: bool, field: &str, why: &str| {
        is_set.then(|| Obstacle::new(format!("spec.{field}"), why))
    };
    let has_rules = |container: &PodContainer| {
        let rules = container.restart_policy_rules.as_ref();
        rules.is_some_and(|rules| !rules.is_empty())
    };
    let all = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let all = all.collect::<Vec<_>>();
    let windows = spec.os.as_ref().is_some_and(|os| os.name != "linux");
    [
        set(
            spec.host_users == Some(false),
            "hostUsers",
            "user namespaces are not supported",
        ),
        set(windows, "os", "only Linux is supported"),
        set(
            all.iter().any(|container| has_rules(container)),
            "containers.restartPolicyRules",
            "restart rules are not supported; use restartPolicy",
        ),
        set(
            all.iter()
                .any(|it| it.volume_devices.as_ref().is_some_and(|it| !it.is_empty())),
            "containers.volumeDevices",
            "raw block volumes are not supported",
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn init_containers(
    spec: &PodSpec,
    about: (&NodeInfo, Qos),
    obstacles: &mut Obstacles,
) -> Vec<Container> {
    let init_containers = spec.init_containers.iter().flatten().enumerate();
    let translated = init_containers.map(|(index, init_container)| {
        let at = format!("spec.initContainers[{index}]");
        let restart = match (is_sidecar(init_container), spec.restart_policy.as_deref()) {
            (true, _) => Restart::Always,
            (false, Some("Never")) => Restart::Never,
            (false, _) => Restart::OnFailure,
        };
        let translated = container(&at, spec, init_container, about, obstacles);
        Container {
            restart,
            ..translated
        }
    });
    translated.collect()
}

pub(super) fn group(
    pod: &Pod,
    spec: &PodSpec,
    node: &NodeInfo,
    qos: Qos,
    obstacles: &mut Obstacles,
) -> ContainerGroup {
    let on_host = spec.host_network == Some(true);
    let init = init_containers(spec, (node, qos), obstacles);
    let containers = spec.containers.iter().enumerate().map(|(index, source)| {
        let at = format!("spec.containers[{index}]");
        let policy = source
            .restart_policy
            .as_ref()
            .or(spec.restart_policy.as_ref());
        let restart = match policy.map(String::as_str) {
            Some("Never") => Restart::Never,
            Some("OnFailure") => Restart::OnFailure,
            Some(_) | None => Restart::Always,
        };
        let translated = container(&at, spec, source, (node, qos), obstacles);
        Container {
            restart,
            ..translated
        }
    });
    let containers = containers.collect();
    let hostname = network::hostname(pod, spec, node);
    let pod_security = spec.security_context.as_ref();
    ContainerGroup {
        init,
        containers,
        network: if on_host {
            GroupNetwork::Host
        } else {
            GroupNetwork::Own
        },
        end: GroupEnd::All,
        volumes: volumes::volumes(spec, obstacles),
        shared: Shared {
            node_processes: spec.host_pid == Some(true),
            group_processes: spec.share_process_namespace == Some(true),
            node_ipc: spec.host_ipc == Some(true),
        },
        hosts: network::hosts(spec, &hostname),
        hostname: hostname.short,
        resolver: network::resolver(pod, spec, node),
        sysctls: sysctls::of(spec)
            .map(|source| (sysctls::dotted(&source.name), source.value.clone()))
            .collect(),
        files_group: pod_security
            .and_then(|pod_security| pod_security.fs_group)
            .and_then(|group| u32::try_from(group).ok()),
        awaits_supplies: true,
        ports: network::ports(spec),
        memory_limit: Some(memory_limit(spec)),
        // The caller fills this in from the RuntimeClass.
        handler: String::new(),
    }
}

/// The pod-level memory limit or the containers' sum; zero if a container is unlimited.
fn memory_limit(spec: &PodSpec) -> Bytes {
    let limit =
        |container: &PodContainer| of_container(container, AmountKind::Limits).remove("memory");
    let init_containers = spec.init_containers.iter().flatten();
    let mut all = spec.containers.iter().chain(init_containers);
    let of_all = of_pod(spec, AmountKind::Limits).remove("memory");
    let has_pod_limit = spec.resources.as_ref().and_then(|all| all.limits.as_ref());
    let has_pod_limit = has_pod_limit.is_some_and(|limits| limits.contains_key("memory"));
    match of_all {
        Some(limit) if has_pod_limit => Bytes(limit),
        Some(sum) if all.all(|container| limit(container).is_some()) => Bytes(sum),
        Some(_) | None => Bytes::ZERO,
    }
}

/// The kubelet's `oom_score_adj`: the smaller the memory request, the earlier the kill.
fn oom_score(requests: u64, node: &NodeInfo, qos: Qos) -> u32 {
    match qos {
        Qos::Guaranteed => 0,
        Qos::BestEffort => 1000,
        Qos::Burstable => {
            let part = requests.saturating_mul(1000).checked_div(node.memory_bytes);
            let part = u32::try_from(part.unwrap_or(0)).unwrap_or(1000);
            1000_u32.saturating_sub(part).clamp(3, 999)
        }
    }
}

pub(super) fn container(
    at: &str,
    spec: &PodSpec,
    source: &PodContainer,
    (node, qos): (&NodeInfo, Qos),
    obstacles: &mut Obstacles,
) -> Container {
    let requests = of_container(source, AmountKind::Requests);
    let limits = of_container(source, AmountKind::Limits);
    let of = |amounts: &super::resources::Amounts, name| amounts.get(name).copied().unwrap_or(0);
    let image = source.image.clone().unwrap_or_default();
    let is_latest = image.rsplit('/').next().is_some_and(|last| {
        let tag = last.split('@').next().unwrap_or_default();
        !last.contains('@') && (!tag.contains(':') || tag.ends_with(":latest"))
    });
    let (user, settings) = security::settings(at, spec, source, obstacles);
    Container {
        name: source.name.clone(),
        pull: match source.image_pull_policy.as_deref() {
            Some("Always") => PullImage::Always,
            Some("Never") => PullImage::Never,
            None if is_latest => PullImage::Always,
            Some(_) | None => PullImage::Missing,
        },
        image,
        // Arguments with variables are expanded later and sent directly to the agent.
        command: source.command.clone().unwrap_or_default(),
        arguments: source.args.clone().unwrap_or_default(),
        environment: BTreeMap::new(),
        working_directory: source.working_dir.clone().unwrap_or_default(),
        user,
        cpu: MilliCpu(of(&requests, "cpu").max(2)),
        cpu_limit: limits.get("cpu").map(|cpu| MilliCpu(*cpu)),
        memory: Bytes(of(&limits, "memory")),
        cores: 0,
        pages: pages_of(&requests),
        // Invalid devices are reported for the whole pod.
        devices: devices_of(&requests).unwrap_or_default(),
        mounts: volumes::mounts(at, source, obstacles),
        restart: Restart::Never,
        security: settings,
        probes: probes::probes(at, source, obstacles),
        hooks: probes::hooks(at, source, obstacles),
        last_word: LastWord {
            path: match &source.termination_message_path {
                Some(path) if !path.is_empty() => path.clone(),
                Some(_) | None => TERMINATION_LOG.to_owned(),
            },
            or_output: source.termination_message_policy.as_deref()
                == Some("FallbackToLogsOnError"),
        },
        stdin: source.stdin == Some(true),
        terminal: source.tty == Some(true),
        stdin_once: source.stdin_once == Some(true),
        oom_score: oom_score(of(&requests, "memory"), node, qos),
    }
}
