//! Container groups: tasks that a CRI runtime runs. The types follow the Kubernetes pod spec.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::quantity::{Bytes, MilliCpu};

mod devices;
mod life;
mod volume;

pub use self::life::{Action, Hooks, HttpGet, LastWord, Probe, Probes, Security};
pub use self::volume::{HostKind, Mount, Propagation, Source, Volume, is_inside};

/// The label of a node with a container runtime; its value is the runtime's name.
pub const RUNTIME: &str = "container-runtime";

/// The runtime handler of a group that stands for a pod which the node's kubelet runs.
pub const KUBELET_HANDLER: &str = "mete-kubelet";

/// Maximum containers in a group, including init containers.
pub const MOST_CONTAINERS: usize = 64;

/// Maximum mounts per container and volumes per group.
pub const MOST_MOUNTS: usize = 1024;

/// Containers that share a network, a grant and a lifetime, like a Kubernetes pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ContainerGroup {
    /// Init containers. They run in order, each to exit code 0, before the others start.
    pub init: Vec<Container>,
    /// The main containers, at least one. The first one's input and output are the task's.
    pub containers: Vec<Container>,
    /// The network namespace.
    pub network: GroupNetwork,
    /// When the group ends.
    pub end: GroupEnd,
    /// Volumes that the containers can mount by name.
    pub volumes: Vec<Volume>,
    /// Which PID and IPC namespaces the containers share.
    pub shared: Shared,
    /// The host name, if the group has its own network; empty = the runtime chooses.
    pub hostname: String,
    /// DNS settings; `None` = the node's.
    pub resolver: Option<Resolver>,
    /// The content of `/etc/hosts`, with `{address}` standing for the group's address. On the
    /// node's network it is appended to the node's file. Empty = the runtime's default.
    pub hosts: String,
    /// Sysctls for this group only.
    pub sysctls: BTreeMap<String, String>,
    /// The group id that owns the volumes, except host paths (Kubernetes' `fsGroup`).
    pub files_group: Option<u32>,
    /// If set, nothing starts until the framework has sent the run's secrets and files to the
    /// agent.
    pub awaits_supplies: bool,
    /// The memory limit, which may exceed the grant; zero = unlimited, `None` = the granted amount.
    pub memory_limit: Option<Bytes>,
    /// The CRI runtime handler; empty = the default handler.
    pub handler: String,
    /// Node ports forwarded to the group, if it has its own network.
    pub ports: Vec<HostPort>,
}

/// A node port forwarded to a group's port. The masters do not track these ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port in the group.
    pub port: u16,
    /// The port on the node.
    pub host_port: u16,
    /// Empty = all addresses of the node.
    pub host_address: String,
}

impl HostPort {
    fn is_valid(&self) -> bool {
        let address = &self.host_address;
        ["TCP", "UDP", "SCTP"].contains(&self.protocol.as_str())
            && self.port > 0
            && self.host_port > 0
            && (address.is_empty() || address.parse::<core::net::IpAddr>().is_ok())
    }
}

/// When a group ends, and what happens if a container cannot start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GroupEnd {
    /// The group ends with its first container and takes its exit status. A failed start ends it.
    #[default]
    First,
    /// The group ends when all containers have ended and none will restart. It takes the first
    /// non-zero exit status, if any. A failed start is retried with backoff.
    All,
}

/// The PID and IPC namespaces of a group's containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Shared {
    /// Use the node's PID namespace.
    pub node_processes: bool,
    /// Share one PID namespace within the group.
    pub group_processes: bool,
    /// Use the node's IPC namespace.
    pub node_ipc: bool,
}

/// DNS settings, as in `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resolver {
    /// Name server addresses.
    pub servers: Vec<String>,
    /// Search domains.
    pub searches: Vec<String>,
    /// As in resolv.conf: `ndots:5`.
    pub options: Vec<String>,
}

/// The network of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GroupNetwork {
    /// The node's network, as for process tasks.
    #[default]
    Host,
    /// A separate namespace and address, set up by the node's CNI plugin.
    Own,
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Container {
    /// Unique in the group: 1 to 63 of `a-z`, `0-9` and `-`, with no `-` at either end.
    pub name: String,
    /// The image reference, such as `registry/name:tag` or one with a digest.
    pub image: String,
    /// When the image is pulled.
    pub pull: PullImage,
    /// Replaces the image's entry point; empty = the image's.
    pub command: Vec<String>,
    /// After the command; empty = the image's, unless there is a command.
    pub arguments: Vec<String>,
    /// Overrides the spec's environment.
    pub environment: BTreeMap<String, String>,
    /// Empty = the image's.
    pub working_directory: String,
    /// Name, number or `user:group`; empty = the spec's, else the image's.
    pub user: String,
    /// The CPU weight relative to the group's other containers; zero = equal weights.
    pub cpu: MilliCpu,
    /// A hard CPU limit; `None` = it may use idle CPU.
    pub cpu_limit: Option<MilliCpu>,
    /// A memory limit within the group's; zero = the group's.
    pub memory: Bytes,
    /// How many of the group's cores it has exclusively. With zero it shares the remaining ones, or
    /// the node's shared CPUs if the grant includes shared CPU.
    pub cores: u32,
    /// Mounted volumes and host paths.
    pub mounts: Vec<Mount>,
    /// The restart policy. An init container may be retried after a failure; one that always
    /// restarts is a sidecar, which runs alongside the main containers and stops after them.
    pub restart: Restart,
    /// User, groups and privileges.
    pub security: Security,
    /// Startup, liveness and readiness probes.
    pub probes: Probes,
    /// Lifecycle hooks.
    pub hooks: Hooks,
    /// Where it writes its termination message.
    pub last_word: LastWord,
    /// Keeps stdin open for attaching. The first container's stdin is the task's.
    pub stdin: bool,
    /// Its input and output are a terminal.
    pub terminal: bool,
    /// Closes stdin when the first attached client leaves.
    pub stdin_once: bool,
    /// The OOM score adjustment, from 0 (normal) to 1000 (killed first).
    pub oom_score: u32,
    /// Its part of the group's huge pages, by size. If any container lists some, each gets only
    /// what it lists.
    pub pages: crate::Pages,
    /// Its part of the group's devices. All containers share the devices that none lists.
    pub devices: Vec<crate::DeviceWant>,
}

/// When an image is pulled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PullImage {
    /// When the node does not have it.
    #[default]
    Missing,
    /// Before every start.
    Always,
    /// Never: a node without it cannot run the task.
    Never,
}

/// When a container restarts within the same run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Restart {
    /// Not at all.
    #[default]
    Never,
    /// After anything but exit code 0, with backoff.
    OnFailure,
    /// After every exit, with backoff.
    Always,
}

impl ContainerGroup {
    /// One container, which is the task.
    #[must_use]
    pub fn single(container: Container) -> Self {
        Self {
            containers: vec![container],
            ..Self::default()
        }
    }

    /// Gives the containers that the group has so far a shared `/dev/shm` of this size, instead of
    /// the runtime's 64 MiB. Its contents count as the task's memory.
    ///
    /// ```
    /// use mete_model::{Bytes, Container, ContainerGroup};
    ///
    /// let group = ContainerGroup::single(Container::default()).with_shm_size(Bytes(8 << 30));
    /// assert_eq!(group.containers[0].mounts[0].target, "/dev/shm");
    /// ```
    #[must_use]
    pub fn with_shm_size(mut self, size: Bytes) -> Self {
        let mount = Mount {
            target: "/dev/shm".to_owned(),
            volume: "dev-shm".to_owned(),
            ..Mount::default()
        };
        for container in self.init.iter_mut().chain(&mut self.containers) {
            container.mounts.retain(|it| it.target != mount.target);
            container.mounts.push(mount.clone());
        }
        self.volumes.retain(|it| it.name != mount.volume);
        self.volumes.push(Volume {
            name: mount.volume,
            source: Source::Empty {
                memory: true,
                size,
                page: Bytes(0),
            },
        });
        self
    }

    /// All containers, init containers first.
    pub fn all(&self) -> impl Iterator<Item = &Container> {
        self.init.iter().chain(&self.containers)
    }

    /// The containers that run concurrently: the main containers, then the sidecars.
    pub fn lasting(&self) -> impl Iterator<Item = &Container> + Clone {
        let sidecars = self
            .init
            .iter()
            .filter(|step| step.restart == Restart::Always);
        self.containers.iter().chain(sidecars)
    }

    /// Validates the group. Returns the field path and the violated rule for each error.
    #[must_use]
    pub fn faults(&self) -> Vec<(String, String)> {
        let mut faults = Vec::new();
        let mut add = |field_path: String, rule: &str| faults.push((field_path, rule.to_owned()));
        if self.containers.is_empty() {
            add("containers".into(), "must hold at least one container");
        }
        if self.all().count() > MOST_CONTAINERS {
            add(
                "containers".into(),
                "must have at most 64 entries, including init containers",
            );
        }
        let mut names = BTreeSet::new();
        let init = self.init.iter().enumerate().map(|at| ("init", at));
        let others = self.containers.iter().enumerate();
        for (list, (index, container)) in init.chain(others.map(|at| ("containers", at))) {
            for (field, rule) in container.faults() {
                add(format!("{list}[{index}].{field}"), rule);
            }
            if container.devices.len() > 16 {
                add(
                    format!("{list}[{index}].devices"),
                    "must have at most 16 classes",
                );
            }
            if !names.insert(container.name.as_str()) {
                let rule = "is the name of another container of the group";
                add(format!("{list}[{index}].name"), rule);
            }
            let volumes = container.mounts.iter().map(|mount| &mount.volume);
            let mut named = volumes.filter(|name| !name.is_empty());
            if named.any(|name| self.volume(name).is_none()) {
                let rule = "refer to a volume that the group does not have";
                add(format!("{list}[{index}].mounts"), rule);
            }
        }
        let task = self.containers.first();
        if self.end == GroupEnd::First && task.is_some_and(|task| task.restart != Restart::Never) {
            let rule = "is not allowed on the first container, whose exit ends the task";
            add("containers[0].restart".into(), rule);
        }
        if self.ports.len() > 1024 || !self.ports.iter().all(HostPort::is_valid) {
            add(
                "ports".into(),
                "must have at most 1024 entries, each with protocol TCP, UDP or SCTP, ports 1 to 65535 and \
                 a valid IP address",
            );
        }
        for (field_path, rule) in self.volume_faults() {
            add(field_path, rule);
        }
        faults
    }

    fn volume_faults(&self) -> Vec<(String, &'static str)> {
        let mut faults = Vec::new();
        let mut names = BTreeSet::new();
        if self.volumes.len() > MOST_MOUNTS {
            faults.push(("volumes".to_owned(), "must have at most 1024 entries"));
        }
        for (index, volume) in self.volumes.iter().enumerate() {
            if !is_name(&volume.name) || !names.insert(volume.name.as_str()) {
                let rule = "must be 1 to 63 of a-z, 0-9 and '-', and unique in the group";
                faults.push((format!("volumes[{index}].name"), rule));
            }
            if let Some(rule) = volume.fault() {
                faults.push((format!("volumes[{index}].source"), rule));
            }
        }
        if !self.handler.is_empty() && !is_name(&self.handler) {
            let rule = "must be 1 to 63 of a-z, 0-9 and '-', with no '-' at either end";
            faults.push(("handler".to_owned(), rule));
        }
        let is_hostname = |name: &str| {
            let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.';
            name.len() <= 64 && name.bytes().all(plain)
        };
        if !is_hostname(&self.hostname) {
            let rule = "must be at most 64 letters, digits, '-' and '.'";
            faults.push(("hostname".to_owned(), rule));
        }
        faults
    }

    /// One of its volumes.
    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }
}

impl Container {
    /// The total length of the strings in its security settings, probes and hooks.
    #[must_use]
    pub fn bytes_of_life(&self) -> usize {
        let probes = [
            &self.probes.startup,
            &self.probes.liveness,
            &self.probes.readiness,
        ];
        let probes = probes.into_iter().flatten().map(|probe| &probe.action);
        let hooks = [&self.hooks.post_start, &self.hooks.pre_stop];
        let actions = probes.chain(hooks.into_iter().flatten()).map(Action::bytes);
        actions.fold(self.security.bytes(), usize::saturating_add)
    }

    fn faults(&self) -> Vec<(&'static str, &'static str)> {
        let mut faults = Vec::new();
        if !is_name(&self.name) {
            let rule = "must be 1 to 63 of a-z, 0-9 and '-', with no '-' at either end";
            faults.push(("name", rule));
        }
        if self.image.is_empty() || !crate::text::is_printable(&self.image, 1024) {
            faults.push(("image", "must be 1 to 1024 bytes without white space"));
        }
        if self.mounts.len() > MOST_MOUNTS {
            faults.push(("mounts", "must have at most 1024 entries"));
        }
        if self.oom_score > 1000 {
            faults.push(("oom_score", "must be at most 1000"));
        }
        let mount_fault = self.mounts.iter().find_map(Mount::fault);
        faults.extend(mount_fault.map(|rule| ("mounts", rule)));
        let message_path = &self.last_word.path;
        if !message_path.is_empty() && !message_path.starts_with('/') {
            faults.push(("last_word.path", "must be absolute"));
        }
        faults.extend(self.security.fault());
        faults.extend(self.probes.faults());
        faults.extend(self.hooks.faults());
        faults
    }
}

fn is_name(name: &str) -> bool {
    let fits = (1..=63).contains(&name.len()) && !name.starts_with('-') && !name.ends_with('-');
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    fits && name.bytes().all(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(name: &str) -> Container {
        Container {
            name: name.to_owned(),
            image: "example/image:1".to_owned(),
            ..Container::default()
        }
    }

    #[test]
    fn faults_name_their_fields() {
        let good = ContainerGroup {
            init: vec![container("fetch")],
            containers: vec![container("main"), container("side")],
            network: GroupNetwork::Own,
            ..ContainerGroup::default()
        };
        assert_eq!(good.faults(), []);
        let fault_paths = |group: &ContainerGroup| -> Vec<String> {
            group
                .faults()
                .into_iter()
                .map(|(field_path, _)| field_path)
                .collect()
        };
        assert_eq!(fault_paths(&ContainerGroup::default()), ["containers"]);

        let mut bad = good.clone();
        bad.containers[0].restart = Restart::OnFailure;
        bad.containers[1].name = "fetch".to_owned();
        bad.containers[1].image.clear();
        bad.containers[1].mounts = vec![Mount::default()];
        assert_eq!(
            fault_paths(&bad),
            [
                "containers[1].image",
                "containers[1].mounts",
                "containers[1].name",
                "containers[0].restart",
            ]
        );
        let mut files = good.clone();
        files.end = GroupEnd::All;
        files.containers[0].restart = Restart::Always;
        let volume = |name: &str, source| Volume {
            name: name.to_owned(),
            source,
        };
        files.volumes = vec![volume("keys", Source::Supplied)];
        let mount = |volume: &str, path: &str| Mount {
            target: "/keys".to_owned(),
            volume: volume.to_owned(),
            path: path.to_owned(),
            ..Mount::default()
        };
        files.containers[0].mounts = vec![mount("keys", "a/b")];
        assert_eq!(files.faults(), []);
        files.containers[0].mounts = vec![mount("keys", "../b"), mount("others", "")];
        let (path, kind) = ("etc".to_owned(), HostKind::Any);
        files
            .volumes
            .push(volume("keys", Source::Host { path, kind }));
        files.containers[1].probes.liveness = Some(Probe::new(Action::Exec(Vec::new())));
        files.containers[1].security.seccomp = "localhost/".to_owned();
        assert_eq!(
            fault_paths(&files),
            [
                "containers[0].mounts",
                "containers[0].mounts",
                "containers[1].security.seccomp",
                "containers[1].probes.liveness",
                "volumes[1].name",
                "volumes[1].source",
            ]
        );
        for name in ["", "-a", "a-", "A", "a_b", "a.b", &"a".repeat(64)] {
            assert_eq!(container(name).faults().len(), 1, "{name:?}");
        }
        let many = ContainerGroup {
            containers: (0..65).map(|n| container(&format!("c{n}"))).collect(),
            ..ContainerGroup::default()
        };
        assert_eq!(fault_paths(&many), ["containers"]);
    }
}
