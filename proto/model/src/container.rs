//! Tasks that are containers: what the node's container runtime is to run, and how they hang
//! together.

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

/// Containers of one group, steps before the start included.
pub const MOST_CONTAINERS: usize = 64;

/// Mounts of one container, and volumes of a group.
pub const MOST_MOUNTS: usize = 1024;

/// Containers that share a network, the limits of their grant, and an end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ContainerGroup {
    /// One after another, each to exit code 0, before the others begin.
    pub init: Vec<Container>,
    /// Together, at least one. The first is the task: its input and output are the task's.
    pub containers: Vec<Container>,
    /// Where its ports are.
    pub network: GroupNetwork,
    /// When it ends.
    pub end: GroupEnd,
    /// Files that its containers see, by name.
    pub volumes: Vec<Volume>,
    /// Which processes and which shared memory its containers see.
    pub shared: Shared,
    /// Its own name, with a network of its own; empty = chosen by the container runtime.
    pub hostname: String,
    /// `None` = the node's.
    pub resolver: Option<Resolver>,
    /// All of `/etc/hosts`, where `{address}` stands for the group's address; with the node's
    /// network it comes behind the node's own file. Empty = the container runtime's.
    pub hosts: String,
    /// Settings of the kernel for this group alone.
    pub sysctls: BTreeMap<String, String>,
    /// Its volumes belong to this group of users, except those of the node.
    pub files_group: Option<u32>,
    /// Nothing runs before the framework has sent what belongs to it to the node itself.
    pub awaits_supplies: bool,
    /// The most memory it uses, also beyond its grant while the node has it; zero = whatever the
    /// node has; `None` = what it was granted.
    pub memory_limit: Option<Bytes>,
    /// Which of the container runtime's handlers runs it, by the name that its settings on the node
    /// give that one; empty = the usual one.
    pub handler: String,
    /// With a network of its own: ports of the node that lead to it.
    pub ports: Vec<HostPort>,
}

/// A port of a node that leads to a port of a group. The broker does not count them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The group's.
    pub port: u16,
    /// The node's.
    pub host_port: u16,
    /// Empty = all addresses of the node.
    pub host_address: String,
}

impl HostPort {
    fn can_be(&self) -> bool {
        let address = &self.host_address;
        ["TCP", "UDP", "SCTP"].contains(&self.protocol.as_str())
            && self.port > 0
            && self.host_port > 0
            && (address.is_empty() || address.parse::<core::net::IpAddr>().is_ok())
    }
}

/// When a group ends, and what becomes of one that cannot begin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GroupEnd {
    /// With its first container, whose exit is the task's. What cannot begin ends it.
    #[default]
    First,
    /// When all its containers have ended and none is to begin anew: with the first exit that is
    /// not 0, if any. What cannot begin is tried again, with growing pauses.
    All,
}

/// Which processes and which shared memory the containers of a group see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Shared {
    /// Processes of the node.
    pub node_processes: bool,
    /// Processes of all containers of the group.
    pub group_processes: bool,
    /// Shared memory and semaphores of the node.
    pub node_ipc: bool,
}

/// Who answers questions for names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resolver {
    /// Addresses.
    pub servers: Vec<String>,
    /// What is tried behind a short name.
    pub searches: Vec<String>,
    /// As in resolv.conf: `ndots:5`.
    pub options: Vec<String>,
}

/// The network of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GroupNetwork {
    /// The node's, as for every other task.
    #[default]
    Host,
    /// One of its own with an address of its own, made by the node's network plugin.
    Own,
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Container {
    /// Its own in the group: 1 to 63 of `a-z`, `0-9` and `-`, neither first nor last `-`.
    pub name: String,
    /// As the runtime knows it or can pull it, `registry/name:tag` or with a digest.
    pub image: String,
    /// When the image is pulled.
    pub pull: PullImage,
    /// In place of the image's entry point; empty = the image's.
    pub command: Vec<String>,
    /// After the command; empty = the image's, unless there is a command.
    pub arguments: Vec<String>,
    /// Over the spec's variables.
    pub environment: BTreeMap<String, String>,
    /// Empty = the image's.
    pub working_directory: String,
    /// Name, number or `user:group`; empty = the spec's, else the image's.
    pub user: String,
    /// Its weight against the others of the group; zero = all alike.
    pub cpu: MilliCpu,
    /// The most it may use, even when CPUs are idle; `None` = what is idle.
    pub cpu_limit: Option<MilliCpu>,
    /// A limit of its own within the group's; zero = the group's.
    pub memory: Bytes,
    /// How many of the group's cores are this one's alone; zero = it shares those that no other
    /// one has, or the node's shared CPUs where the grant has CPU beside its cores.
    pub cores: u32,
    /// Directories and files of the node.
    pub mounts: Vec<Mount>,
    /// What happens when it ends. A step before the start is tried again after a failure, or runs
    /// beside the others from then on and ends after them if it always begins anew.
    pub restart: Restart,
    /// As whom, and with which rights.
    pub security: Security,
    /// What is tried at it while it runs.
    pub probes: Probes,
    /// What is done at turns of its life.
    pub hooks: Hooks,
    /// Where it says why it has ended.
    pub last_word: LastWord,
    /// Its input stays open for who attaches; that of the first container is the task's.
    pub stdin: bool,
    /// Its input and output are a terminal.
    pub terminal: bool,
    /// The input ends with the first who attaches.
    pub stdin_once: bool,
    /// How soon the kernel ends it when the node has no memory left: 0 as everybody, 1000 first.
    pub oom_score: u32,
    /// Its own of the group's huge pages, by size. Where any container names some, each has only
    /// those that it names.
    pub pages: crate::Pages,
    /// Its own of the group's devices. Those that no container names are everybody's.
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

/// When a container begins anew in the same run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Restart {
    /// Not at all.
    #[default]
    Never,
    /// After an end other than exit code 0, with growing pauses.
    OnFailure,
    /// After every end, with growing pauses.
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

    /// All of them, steps before the start first.
    pub fn all(&self) -> impl Iterator<Item = &Container> {
        self.init.iter().chain(&self.containers)
    }

    /// Those that run side by side: its containers, then the steps that stay beside them.
    pub fn lasting(&self) -> impl Iterator<Item = &Container> + Clone {
        let stay = self
            .init
            .iter()
            .filter(|step| step.restart == Restart::Always);
        self.containers.iter().chain(stay)
    }

    /// What no node could run: the place and the rule that it breaks.
    #[must_use]
    pub fn faults(&self) -> Vec<(String, String)> {
        let mut faults = Vec::new();
        let mut add = |place: String, rule: &str| faults.push((place, rule.to_owned()));
        if self.containers.is_empty() {
            add("containers".into(), "must hold at least one container");
        }
        if self.all().count() > MOST_CONTAINERS {
            add("containers".into(), "are more than 64 with those of init");
        }
        let mut names = BTreeSet::new();
        let steps = self.init.iter().enumerate().map(|at| ("init", at));
        let others = self.containers.iter().enumerate();
        for (list, (index, container)) in steps.chain(others.map(|at| ("containers", at))) {
            for (field, rule) in container.faults() {
                add(format!("{list}[{index}].{field}"), rule);
            }
            if container.devices.len() > 16 {
                add(
                    format!("{list}[{index}].devices"),
                    "are of more than 16 classes",
                );
            }
            if !names.insert(container.name.as_str()) {
                let rule = "is the name of another container of the group";
                add(format!("{list}[{index}].name"), rule);
            }
            let volumes = container.mounts.iter().map(|mount| &mount.volume);
            let mut named = volumes.filter(|name| !name.is_empty());
            if named.any(|name| self.volume(name).is_none()) {
                let rule = "name a volume that the group does not have";
                add(format!("{list}[{index}].mounts"), rule);
            }
        }
        let task = self.containers.first();
        if self.end == GroupEnd::First && task.is_some_and(|task| task.restart != Restart::Never) {
            let rule = "is for the others: with the first container the task ends";
            add("containers[0].restart".into(), rule);
        }
        if self.ports.len() > 1024 || !self.ports.iter().all(HostPort::can_be) {
            add(
                "ports".into(),
                "must be at most 1024, of TCP, UDP or SCTP, 1 to 65535, at IP addresses",
            );
        }
        for (place, rule) in self.faults_of_volumes() {
            add(place, rule);
        }
        faults
    }

    fn faults_of_volumes(&self) -> Vec<(String, &'static str)> {
        let mut faults = Vec::new();
        let mut names = BTreeSet::new();
        if self.volumes.len() > MOST_MOUNTS {
            faults.push(("volumes".to_owned(), "are more than 1024"));
        }
        for (index, volume) in self.volumes.iter().enumerate() {
            if !is_name(&volume.name) || !names.insert(volume.name.as_str()) {
                let rule = "must be 1 to 63 of a-z, 0-9 and '-', and no other volume's";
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
    /// The length of all texts of its rights, probes and hooks.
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
            faults.push(("mounts", "are more than 1024"));
        }
        if self.oom_score > 1000 {
            faults.push(("oom_score", "is at most 1000"));
        }
        let wrong = self.mounts.iter().find_map(Mount::fault);
        faults.extend(wrong.map(|rule| ("mounts", rule)));
        let word = &self.last_word.path;
        if !word.is_empty() && !word.starts_with('/') {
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
    fn every_rule_that_a_group_breaks_is_named_with_its_place() {
        let good = ContainerGroup {
            init: vec![container("fetch")],
            containers: vec![container("main"), container("side")],
            network: GroupNetwork::Own,
            ..ContainerGroup::default()
        };
        assert_eq!(good.faults(), []);
        let places = |group: &ContainerGroup| -> Vec<String> {
            group.faults().into_iter().map(|(place, _)| place).collect()
        };
        assert_eq!(places(&ContainerGroup::default()), ["containers"]);

        let mut bad = good.clone();
        bad.containers[0].restart = Restart::OnFailure;
        bad.containers[1].name = "fetch".to_owned();
        bad.containers[1].image.clear();
        bad.containers[1].mounts = vec![Mount::default()];
        assert_eq!(
            places(&bad),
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
            places(&files),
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
        assert_eq!(places(&many), ["containers"]);
    }
}
