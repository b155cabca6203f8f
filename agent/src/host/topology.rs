//! Builds the topology that the agent reports: cores, NUMA nodes, device locality and memory per
//! node.
//!
//! An agent with a share of a machine describes only that share.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::topology::{Core, Link, Node};
use mete_model::{Bytes, CpuSet, DeviceId, Local, NodeMemory, Topology};

use crate::cpu_list::parse_list;
use crate::device::{LINK, Listed, RESOURCE};
use crate::discover::part::Part;
use crate::discover::{Inventory, NumaNode};

/// The attribute with a device's NUMA nodes, such as `0` or `0-1`.
const NODE_ATTRIBUTE: &str = "numa_node";

/// The topology, where `named` is the CPUs that can be granted exclusively. The tasks of a
/// fractional share may run on any CPU, so on a NUMA machine its topology is empty, which refuses
/// alignment.
pub(super) fn topology(
    part: &Part,
    machine: &Inventory,
    devices: &[Listed],
    named: &CpuSet,
) -> Option<Topology> {
    let cores = match part {
        Part::Whole => cores(machine, |_| true),
        Part::Set { cpus, .. } => cores(machine, |cpu| cpus.contains(&cpu)),
        Part::Share { .. } => return (machine.memory.nodes.len() > 1).then(Topology::default),
    };
    let is_whole = *part == Part::Whole;
    let own_nodes: BTreeSet<u32> = cores.iter().filter_map(|core| core.node).collect();
    let is_own = |node: &NumaNode| is_whole || own_nodes.contains(&node.node);
    let described: CpuSet = cores.iter().flat_map(|core| core.threads.iter()).collect();
    Some(Topology {
        nodes: nodes(machine, is_own),
        devices: device_nodes(machine, devices),
        links: links(devices),
        disks: machine.disks.clone(),
        reserved: if is_whole {
            described.difference(named)
        } else {
            CpuSet::new()
        },
        offline: if is_whole {
            machine.offline_cpus.iter().copied().collect()
        } else {
            CpuSet::new()
        },
        cores,
    })
}

/// Physical cores with the threads that are this agent's, by their lowest one.
fn cores(machine: &Inventory, is_ours: impl Fn(u32) -> bool) -> Vec<Core> {
    let mut cores: BTreeMap<u32, Core> = BTreeMap::new();
    for cpu in machine.cores.iter().filter(|core| is_ours(core.cpu)) {
        let threads = cpu.siblings.iter().copied().filter(|cpu| is_ours(*cpu));
        let threads: CpuSet = threads.collect();
        let lowest = threads.iter().next().unwrap_or(cpu.cpu);
        let core = cores.entry(lowest).or_insert_with(|| Core {
            threads,
            socket: cpu.package,
            die: cpu.die,
            core: cpu.core,
            cache: cpu.cache.unwrap_or(Core::UNKNOWN),
            node: cpu.numa_node,
            kind: cpu.kind,
            isolated: false,
        });
        // A core is isolated if any of its threads is, because a sibling would disturb it.
        core.isolated |= cpu.isolated;
    }
    cores.into_values().collect()
}

fn nodes(machine: &Inventory, is_own: impl Fn(&NumaNode) -> bool) -> Vec<Node> {
    let all = &machine.memory.nodes;
    let node = |node: &NumaNode| {
        let to = node.distances.iter().zip(all);
        Node {
            id: node.node,
            memory: Bytes(node.total_bytes),
            distances: to
                .filter(|(_, to)| is_own(to))
                .map(|(distance, _)| *distance)
                .collect(),
        }
    };
    all.iter().filter(|node| is_own(node)).map(node).collect()
}

/// The NUMA nodes of each device, from its plugin, its `numa_node` attribute or its PCI address.
fn device_nodes(machine: &Inventory, devices: &[Listed]) -> BTreeMap<DeviceId, Vec<u32>> {
    let locate = |Listed { device, nodes }: &Listed| {
        if !nodes.is_empty() {
            return Some((device.id.clone(), nodes.clone()));
        }
        let attribute = device.attributes.get(NODE_ATTRIBUTE);
        let attribute = attribute.and_then(|text| parse_list(text).ok());
        let nodes: Vec<u32> = match attribute {
            Some(nodes) => nodes.into_iter().collect(),
            None => {
                let address = device.id.as_str().to_ascii_lowercase();
                let mut found = machine.pci.iter();
                vec![found.find(|found| found.address == address)?.node?]
            }
        };
        (!nodes.is_empty()).then(|| (device.id.clone(), nodes))
    };
    devices.iter().filter_map(locate).collect()
}

/// Pairs up devices with the same top-level class, resource and link group.
fn links(devices: &[Listed]) -> Vec<Link> {
    let mut groups: BTreeMap<_, Vec<DeviceId>> = BTreeMap::new();
    for Listed { device, .. } in devices {
        if let Some(link) = device.attributes.get(LINK) {
            groups
                .entry((
                    device.class.as_str().split('/').next(),
                    device.attributes.get(RESOURCE),
                    link,
                ))
                .or_default()
                .push(device.id.clone());
        }
    }
    groups
        .values()
        .flat_map(|ids| ids.as_chunks().0)
        .cloned()
        .map(|pair| Link { pair, weight: 1 })
        .collect()
}

/// Divides `memory` bytes among this agent's NUMA nodes in proportion to their sizes. Empty if
/// there is only one node.
pub(super) fn memory(part: &Part, machine: &Inventory, memory: u64) -> Local {
    let is_own = |node: &&NumaNode| match part {
        Part::Whole => true,
        Part::Share { .. } => false,
        Part::Set { cpus, .. } => {
            let mut cores = machine.cores.iter().filter(|core| cpus.contains(&core.cpu));
            cores.any(|core| core.numa_node == Some(node.node))
        }
    };
    let nodes = machine.memory.nodes.iter().filter(is_own);
    let sizes: Vec<(u32, u64)> = nodes
        .map(|node| (node.node, machine.memory.ordinary_bytes_of(node)))
        .collect();
    if sizes.len() < 2 {
        return Local::NONE;
    }
    let all: u128 = sizes.iter().map(|(_, size)| u128::from(*size)).sum();
    let share = |size: u64| {
        let share = u128::from(size)
            .saturating_mul(u128::from(memory))
            .checked_div(all);
        u64::try_from(share.unwrap_or(0)).unwrap_or(u64::MAX)
    };
    let shares = sizes.into_iter();
    shares
        .map(|(node, size)| (NodeMemory::ordinary(node), share(size)))
        .collect()
}
