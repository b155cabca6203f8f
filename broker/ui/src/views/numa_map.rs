//! Draws a node's cores, memory and devices by NUMA node, each with its owner and its load.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use mete_cli::output::display;
use mete_cli::tasks;
use mete_cli::topology::{self, Machine, States};
use mete_model::topology::Core;
use mete_model::{Bytes, CpuSet, DeviceShare};
use mete_proto::admin::v1::{Node, Task};
use mete_proto::node::v1::{DeviceLoad, LoadResponse};

use crate::widgets::{badge, bar, legend};

/// What belongs to one NUMA node.
#[derive(Default)]
struct Domain<'a> {
    cores: Vec<&'a Core>,
    devices: Vec<&'a DeviceShare>,
}

pub(super) fn render(node: &Node, tasks: &[Task], load: &LoadResponse) -> Markup {
    let machine = Machine::of_node(node.clone(), tasks);
    let (topology, states) = (&machine.topology, States::of(&machine));
    let mut domains: BTreeMap<Option<u32>, Domain<'_>> = BTreeMap::new();
    for core in &topology.cores {
        domains.entry(core.node).or_default().cores.push(core);
    }
    let only = domains
        .keys()
        .next()
        .copied()
        .flatten()
        .filter(|_| domains.len() == 1);
    for device in &machine.total.devices {
        let numa = topology
            .devices
            .get(&device.id)
            .and_then(|it| it.first().copied());
        domains
            .entry(numa.or(only))
            .or_default()
            .devices
            .push(device);
    }
    html! {
        div.numa {
            @for (numa, domain) in &domains {
                div {
                    h3 { (heading(*numa, domain)) }
                    div.cores {
                        @for core in &domain.cores {
                            span {
                                @for cpu in core.threads.iter() {
                                    (thread(cpu, &machine, &states, load))
                                }
                            }
                        }
                    }
                    (owners(&machine, domain))
                    @let pools = machine.total.local.iter();
                    @for (pool, total) in pools.filter(|it| Some(it.0.node) == *numa) {
                        @let granted = total.saturating_sub(machine.free.local.get(pool));
                        small {
                            @if let Some(size) = pool.page {
                                "Pages of " (size) ": " (granted) " of " (total)
                            }
                            @else { "Memory bound here: " (Bytes(granted)) " of " (Bytes(total)) }
                        }
                    }
                    div.devices {
                        @for it in &domain.devices { (device(it, &machine, tasks, load)) }
                    }
                }
            }
        }
        @for it in node.devices.iter().filter(|it| !it.healthy) {
            p { (badge("unhealthy")) " " (it.class) " " (it.id) }
        }
        @if domains.is_empty() {
            p.empty { "This agent offers a share of a machine, without cores of its own." }
        }
        @else {
            (legend(&[
                ("granted", "granted to one task"), ("shared", "shared by the other tasks"),
                ("isolated", "isolated"), ("reserved", "reserved for the host"), ("used", "busy"),
            ]))
        }
    }
}

fn heading(numa: Option<u32>, domain: &Domain<'_>) -> String {
    let sockets: BTreeSet<u32> = domain.cores.iter().map(|it| it.socket).collect();
    match (
        numa,
        sockets
            .first()
            .filter(|it| sockets.len() == 1 && **it != Core::UNKNOWN),
    ) {
        (Some(numa), Some(socket)) => format!("NUMA {numa} · socket {socket}"),
        (Some(numa), None) => format!("NUMA {numa}"),
        (None, _) => "No NUMA information".to_owned(),
    }
}

fn thread(cpu: u32, machine: &Machine, states: &States, load: &LoadResponse) -> Markup {
    let state = states
        .all()
        .into_iter()
        .find(|it| it.2.contains(cpu))
        .map_or("", |it| it.1);
    let mut title = format!("CPU {cpu}: {state}");
    title.extend(
        machine
            .owners
            .iter()
            .find(|it| it.1.contains(cpu))
            .map(|it| format!(" to {}", it.0)),
    );
    let busy = load
        .cpus
        .iter()
        .find(|it| it.cpu == cpu)
        .map(|it| u64::from(it.busy_milli));
    title.extend(busy.map(|it| format!(", {}% busy", it / 10)));
    html! {
        span.cpu role="img" title=(title) {
            span class=(state) { (cpu) }
            @if let Some(busy) = busy { (bar(&[("used", busy)], 1000)) }
        }
    }
}

fn owners(machine: &Machine, domain: &Domain<'_>) -> Markup {
    let here: CpuSet = domain
        .cores
        .iter()
        .flat_map(|it| it.threads.iter())
        .collect();
    let owners = machine
        .owners
        .iter()
        .map(|(task, cpus)| (task, cpus.intersection(&here)));
    html! {
        @for (task, cpus) in owners.filter(|it| !it.1.is_empty()) { small { (cpus) ": " (task) } }
    }
}

fn device(device: &DeviceShare, machine: &Machine, tasks: &[Task], load: &LoadResponse) -> Markup {
    let (id, state) = (device.id.to_string(), topology::state(machine, device));
    let holds = |task: &&Task| {
        task.resources
            .iter()
            .flat_map(|it| &it.devices)
            .any(|it| it.id == id)
    };
    let owners: Vec<_> = tasks.iter().filter(holds).map(tasks::label).collect();
    html! {
        div.device.held[!owners.is_empty()] {
            b { (device.class) } small { (id) }
            (state) @if !owners.is_empty() { ": " (owners.join(", ")) }
            @if let Some(load) = load.devices.iter().find(|it| it.id == id) { (device_load(load)) }
        }
    }
}

pub(super) fn device_load(load: &DeviceLoad) -> Markup {
    html! {
        small {
            @if let Some(busy) = load.busy_percent {
                (bar(&[("used", busy.into())], 100)) (busy) "% busy, "
            }
            (display::memory_of(load.memory_bytes, load.capacity_bytes))
        }
    }
}
