//! Converts container groups.

use mete_model::container::{
    GroupEnd, GroupNetwork, HostPort, LastWord, PullImage, Resolver, Restart, Shared,
};
use mete_model::{Bytes, Container, ContainerGroup, MilliCpu};

use super::device::{read_want, write_want};
use super::faults::{At, Faults};
use super::quantity::{read_amount, read_cpu};
use super::task::{has_no_nul, read_directory, read_environment, read_user};
use super::topology::{read_pages, write_pages};
use crate::types::v1 as wire;

mod life;
mod volume;

/// Reads the containers of a task and names every rule that they break.
pub fn read_group(
    group: wire::ContainerGroup,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<ContainerGroup> {
    let network = match group.network() {
        wire::GroupNetwork::Host => Some(GroupNetwork::Host),
        wire::GroupNetwork::Own => Some(GroupNetwork::Own),
        wire::GroupNetwork::Unspecified => unset(
            group.network,
            GroupNetwork::Host,
            at.field("network"),
            faults,
        ),
    };
    let end = match group.end() {
        wire::GroupEnd::First => Some(GroupEnd::First),
        wire::GroupEnd::All => Some(GroupEnd::All),
        wire::GroupEnd::Unspecified => unset(group.end, GroupEnd::First, at.field("end"), faults),
    };
    let init = read_list(group.init, at.field("init"), faults, read_container);
    let containers = at.field("containers");
    let containers = read_list(group.containers, containers, faults, read_container);
    let volumes = at.field("volumes");
    let volumes = read_list(group.volumes, volumes, faults, volume::read_volume);
    let sysctls = read_environment(group.sysctls, at.field("sysctls"), faults);
    let memory_limit = match group.memory_limit_bytes {
        Some(limit) => read_amount(limit, at.field("memory_limit_bytes"), faults).map(Some),
        None => Some(None),
    };
    let memory_limit = memory_limit.map(|limit| limit.map(Bytes));
    let shared = group.shared.unwrap_or_default();
    let group = ContainerGroup {
        init: init?,
        containers: containers?,
        network: network?,
        end: end?,
        volumes: volumes?,
        shared: Shared {
            node_processes: shared.node_processes,
            group_processes: shared.group_processes,
            node_ipc: shared.node_ipc,
        },
        hostname: group.hostname,
        resolver: group.resolver.map(|resolver| Resolver {
            servers: resolver.servers,
            searches: resolver.searches,
            options: resolver.options,
        }),
        hosts: group.hosts,
        sysctls: sysctls?,
        files_group: group.files_group,
        awaits_supplies: group.awaits_supplies,
        memory_limit: memory_limit?,
        handler: group.handler,
        ports: group.ports.into_iter().map(read_port).collect(),
    };
    let violations = group.faults();
    for (field, rule) in &violations {
        faults.add(at.field(field), rule);
    }
    violations.is_empty().then_some(group)
}

/// A number that is too large becomes 0, which the group refuses.
fn read_port(port: wire::HostPort) -> HostPort {
    HostPort {
        protocol: port.protocol,
        port: port.port.try_into().unwrap_or(0),
        host_port: port.host_port.try_into().unwrap_or(0),
        host_address: port.host_address,
    }
}

fn write_port(port: &HostPort) -> wire::HostPort {
    wire::HostPort {
        protocol: port.protocol.clone(),
        port: port.port.into(),
        host_port: port.host_port.into(),
        host_address: port.host_address.clone(),
    }
}

/// Zero is the default; a value of a newer release must not be read as it.
fn unset<T>(number: i32, default: T, at: At<'_>, faults: &mut Faults) -> Option<T> {
    if number == 0 {
        return Some(default);
    }
    faults.add(at, format_args!("{number} is not known to this release"));
    None
}

fn read_list<W, T>(
    list: Vec<W>,
    at: At<'_>,
    faults: &mut Faults,
    read: fn(W, At<'_>, &mut Faults) -> Option<T>,
) -> Option<Vec<T>> {
    let read: Vec<_> = list
        .into_iter()
        .enumerate()
        .map(|(index, one)| read(one, at.index(index), faults))
        .collect();
    read.into_iter().collect()
}

/// Checks that the command and arguments are valid for `execve`.
fn check_argv(container: &wire::Container, at: At<'_>, faults: &mut Faults) -> bool {
    let mut is_valid = true;
    for (name, list) in [
        ("command", &container.command),
        ("arguments", &container.arguments),
    ] {
        let list_at = at.field(name);
        for (index, word) in list.iter().enumerate() {
            is_valid &= has_no_nul(word, list_at.index(index), faults);
        }
    }
    is_valid
}

fn read_pull(container: &wire::Container, at: At<'_>, faults: &mut Faults) -> Option<PullImage> {
    match container.pull() {
        wire::PullImage::Missing => Some(PullImage::Missing),
        wire::PullImage::Always => Some(PullImage::Always),
        wire::PullImage::Never => Some(PullImage::Never),
        wire::PullImage::Unspecified => {
            unset(container.pull, PullImage::Missing, at.field("pull"), faults)
        }
    }
}

fn read_restart(container: &wire::Container, at: At<'_>, faults: &mut Faults) -> Option<Restart> {
    match container.restart() {
        wire::Restart::Never => Some(Restart::Never),
        wire::Restart::OnFailure => Some(Restart::OnFailure),
        wire::Restart::Always => Some(Restart::Always),
        wire::Restart::Unspecified => unset(
            container.restart,
            Restart::Never,
            at.field("restart"),
            faults,
        ),
    }
}

fn read_container(
    container: wire::Container,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Container> {
    let pull = read_pull(&container, at, faults);
    let restart = read_restart(&container, at, faults);
    let is_valid = check_argv(&container, at, faults);
    let environment = read_environment(container.environment, at.field("environment"), faults);
    let directory = at.field("working_directory");
    let working_directory = read_directory(container.working_directory, directory, faults);
    let user = read_user(container.user, at.field("user"), faults);
    let cpu = read_cpu(container.cpu_milli, at.field("cpu_milli"), faults);
    let cpu_limit = read_cpu(
        container.cpu_limit_milli,
        at.field("cpu_limit_milli"),
        faults,
    );
    let memory = read_amount(container.memory_bytes, at.field("memory_bytes"), faults);
    let mounts = read_list(
        container.mounts,
        at.field("mounts"),
        faults,
        volume::read_mount,
    );
    let probes = container.probes.unwrap_or_default();
    let probes = life::read_probes(probes, at.field("probes"), faults);
    let hooks = container.hooks.unwrap_or_default();
    let hooks = life::read_hooks(hooks, at.field("hooks"), faults);
    let last_word = container.last_word.unwrap_or_default();
    is_valid.then_some(Container {
        name: container.name,
        image: container.image,
        pull: pull?,
        command: container.command,
        arguments: container.arguments,
        environment: environment?,
        working_directory: working_directory?,
        user: user?,
        cpu: cpu?,
        cpu_limit: cpu_limit.map(|limit| (limit.0 > 0).then_some(limit))?,
        memory: Bytes(memory?),
        cores: container.cores,
        mounts: mounts?,
        restart: restart?,
        security: life::read_security(container.security.unwrap_or_default()),
        probes: probes?,
        hooks: hooks?,
        last_word: LastWord {
            path: last_word.path,
            or_output: last_word.or_output,
        },
        stdin: container.stdin,
        terminal: container.terminal,
        stdin_once: container.stdin_once,
        oom_score: container.oom_score,
        pages: read_pages(&container.pages, at.field("pages"), faults)?,
        devices: read_list(
            container.devices,
            at.field("devices"),
            faults,
            |want, at, faults| read_want(&want, at, faults),
        )?,
    })
}

/// Writes a container group.
#[must_use]
pub fn write_group(group: &ContainerGroup) -> wire::ContainerGroup {
    let network = match group.network {
        GroupNetwork::Host => wire::GroupNetwork::Unspecified,
        GroupNetwork::Own => wire::GroupNetwork::Own,
    };
    let end = match group.end {
        GroupEnd::First => wire::GroupEnd::Unspecified,
        GroupEnd::All => wire::GroupEnd::All,
    };
    wire::ContainerGroup {
        init: group.init.iter().map(write_container).collect(),
        containers: group.containers.iter().map(write_container).collect(),
        network: network.into(),
        end: end.into(),
        volumes: group.volumes.iter().map(volume::write_volume).collect(),
        shared: (group.shared != Shared::default()).then_some(wire::Shared {
            node_processes: group.shared.node_processes,
            group_processes: group.shared.group_processes,
            node_ipc: group.shared.node_ipc,
        }),
        hostname: group.hostname.clone(),
        resolver: group.resolver.as_ref().map(|resolver| wire::Resolver {
            servers: resolver.servers.clone(),
            searches: resolver.searches.clone(),
            options: resolver.options.clone(),
        }),
        hosts: group.hosts.clone(),
        sysctls: group.sysctls.clone(),
        files_group: group.files_group,
        awaits_supplies: group.awaits_supplies,
        memory_limit_bytes: group.memory_limit.map(|limit| limit.0),
        handler: group.handler.clone(),
        ports: group.ports.iter().map(write_port).collect(),
    }
}

/// Writes a container.
#[must_use]
pub fn write_container(container: &Container) -> wire::Container {
    let pull = match container.pull {
        PullImage::Missing => wire::PullImage::Unspecified,
        PullImage::Always => wire::PullImage::Always,
        PullImage::Never => wire::PullImage::Never,
    };
    let restart = match container.restart {
        Restart::Never => wire::Restart::Unspecified,
        Restart::OnFailure => wire::Restart::OnFailure,
        Restart::Always => wire::Restart::Always,
    };
    wire::Container {
        name: container.name.clone(),
        image: container.image.clone(),
        pull: pull.into(),
        command: container.command.clone(),
        arguments: container.arguments.clone(),
        environment: container.environment.clone(),
        working_directory: container.working_directory.clone(),
        user: container.user.clone(),
        cpu_milli: container.cpu.0,
        cpu_limit_milli: container.cpu_limit.unwrap_or(MilliCpu::ZERO).0,
        memory_bytes: container.memory.0,
        cores: container.cores,
        mounts: container.mounts.iter().map(volume::write_mount).collect(),
        restart: restart.into(),
        security: life::write_security(&container.security),
        probes: life::write_probes(&container.probes),
        hooks: life::write_hooks(&container.hooks),
        last_word: life::write_last_word(&container.last_word),
        stdin: container.stdin,
        terminal: container.terminal,
        stdin_once: container.stdin_once,
        oom_score: container.oom_score,
        pages: write_pages(&container.pages),
        devices: container.devices.iter().map(write_want).collect(),
    }
}
