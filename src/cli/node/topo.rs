//! `mete node topo`: draws a machine's sockets, NUMA nodes and hardware threads, and their owners.

use std::collections::BTreeMap;

use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::display::count;
use mete_cli::output::{Format, View, view};
use mete_cli::topology::{Machine, States, state};
use mete_model::topology::{BlockDevice, Core, CoreKind, Level, Node};
use mete_model::{Bytes, CpuSet, DeviceShare, NodeMemory};

use super::machine::{self, MachineSource};

/// Columns that the cores of one NUMA node may take.
const WIDTH: usize = 84;

/// Runs the command.
///
/// # Errors
/// There is no such node or machine.
pub(super) async fn run(globals: &Globals, source: &MachineSource) -> Outcome {
    let machine = machine::load(globals, source).await?;
    let style = globals.style();
    let states = States::of(&machine);
    let mut text = diagram(&machine, &states);
    if style.format == Format::Wide {
        text += &core_table(&machine);
    }
    NodeTopologyView::new(&machine, &states).print(&style, machine.revision, &text)
}

fn diagram(machine: &Machine, states: &States) -> String {
    let topology = &machine.topology;
    let mut sockets: BTreeMap<u32, BTreeMap<Option<u32>, Vec<&Core>>> = BTreeMap::new();
    for core in &topology.cores {
        let nodes = sockets.entry(core.socket).or_default();
        nodes.entry(core.node).or_default().push(core);
    }
    let threads: u32 = topology.cores.iter().map(|core| core.threads.len()).sum();
    let mut text = format!(
        "{}   {}   {}   {}   {} online\n",
        machine.name,
        count(sockets.len(), "socket"),
        count(topology.nodes.len().max(1), "NUMA node"),
        count(topology.cores.len(), "core"),
        count(threads, "CPU"),
    );
    let unknown = Level::ALL
        .into_iter()
        .filter(|level| !topology.knows(*level));
    let unknown: Vec<&str> = unknown.map(Level::word).collect();
    if !unknown.is_empty() {
        text += &format!("unknown topology: {}\n", unknown.join(", "));
    }
    for (socket, nodes) in &sockets {
        text += &format!("socket {}\n", domain(*socket));
        for (node, cores) in nodes {
            let head = node.map_or("  all".to_owned(), |node| format!("  NUMA {node}"));
            let mut lines = signs(cores, states).into_iter();
            text += &format!("{head:<11}{}\n", lines.next().unwrap_or_default());
            text.extend(lines.map(|line| format!("{:11}{line}\n", "")));
            text += &node_details(machine, node.unwrap_or(0));
        }
    }
    text += &without_cpus(machine);
    text.extend(topology.disks.iter().map(disk_line));
    text + &legend(machine, states)
}

fn disk_line(disk: &BlockDevice) -> String {
    let medium = if disk.rotational {
        "rotational"
    } else {
        "solid state"
    };
    let node = disk
        .node
        .map(|node| format!(", NUMA {node}"))
        .unwrap_or_default();
    format!("disk {} {}, {medium}{node}\n", disk.name, disk.size)
}

/// Draws one symbol per thread, with a bar between caches.
fn signs(cores: &[&Core], states: &States) -> Vec<String> {
    let is_threaded = cores.iter().any(|core| core.threads.len() > 1);
    let mut lines = vec![String::new()];
    let mut cache = None;
    for core in cores {
        let is_next = cache.is_some_and(|cache| cache != core.cache);
        cache = Some(core.cache);
        let signs: String = core.threads.iter().map(|cpu| states.sign(cpu)).collect();
        let before = match (is_next, is_threaded) {
            (true, _) => " | ",
            (false, true) => " ",
            (false, false) => "",
        };
        let Some(line) = lines.last_mut() else { break };
        if line.is_empty() {
            *line += &signs;
        } else if line.len() + before.len() + signs.len() <= WIDTH {
            *line += &format!("{before}{signs}");
        } else {
            *line += before.trim_end();
            lines.push(signs);
        }
    }
    lines
}

/// Memory, pages and devices of one NUMA node.
fn node_details(machine: &Machine, node: u32) -> String {
    let is_only = machine.topology.nodes.len() < 2;
    let of = |of: &NodeMemory| (machine.free.local.get(of), machine.total.local.get(of));
    let (free, total) = if is_only {
        (machine.free.memory.0, machine.total.memory.0)
    } else {
        of(&NodeMemory::ordinary(node))
    };
    let mut words = Vec::new();
    if total > 0 {
        let (free, total) = (Bytes(free), Bytes(total));
        words.push(format!("memory {free} of {total} free"));
    }
    for (here, total) in machine.total.local.iter().filter(|(of, _)| of.node == node) {
        if let Some(size) = here.page {
            let free = of(here).0;
            words.push(format!("pages of {size}: {free} of {total} free"));
        }
    }
    for device in &machine.total.devices {
        let nodes = machine.topology.devices.get(&device.id);
        if nodes.map_or(is_only, |nodes| nodes.contains(&node)) {
            words.push(device_line(machine, device));
        }
    }
    let lines = words.iter().map(|word| format!("{:11}{word}\n", ""));
    lines.collect()
}

fn device_line(machine: &Machine, device: &DeviceShare) -> String {
    format!("{} {} {}", device.class, device.id, state(machine, device))
}

/// Describes NUMA nodes without CPUs, such as GPU memory, and devices with no known NUMA node.
fn without_cpus(machine: &Machine) -> String {
    let topology = &machine.topology;
    let has_cpus = |node: &Node| topology.cores.iter().any(|core| core.node == Some(node.id));
    let bare = || topology.nodes.iter().filter(|node| !has_cpus(node));
    let mut text = String::new();
    if bare().next().is_some() {
        let ids: CpuSet = bare().map(|node| node.id).collect();
        let memory = bare().map(|node| node.memory.0);
        let memory = Bytes(memory.fold(0, u64::saturating_add));
        text += &format!("NUMA {ids} without CPUs online, {memory} in total\n");
    }
    for device in &machine.total.devices {
        if topology.nodes.len() > 1 && !topology.devices.contains_key(&device.id) {
            text += &format!("{}\n", device_line(machine, device));
        }
    }
    text
}

fn legend(machine: &Machine, states: &States) -> String {
    let mut text = String::new();
    for (sign, name, cpus) in states.all() {
        if !cpus.is_empty() {
            text += &format!("{sign} {name:<8}{:>5}   {cpus}\n", cpus.len());
        }
    }
    for (task, cores) in &machine.owners {
        text += &format!("  {task} has {cores}\n");
    }
    if let Some((node, free)) = most_free(machine) {
        text += &format!("most free exclusive CPUs on one NUMA node: {free} on {node}\n");
    }
    text
}

/// The NUMA node with the most CPUs available for exclusive grants, and their number.
fn most_free(machine: &Machine) -> Option<(u32, u32)> {
    let mut free: BTreeMap<u32, u32> = BTreeMap::new();
    for core in &machine.topology.cores {
        let here = core.threads.intersection(&machine.free.cores).len();
        let sum = free.entry(core.node?).or_default();
        *sum = sum.saturating_add(here);
    }
    // Ties go to the first node.
    let best = free.into_iter().rev().max_by_key(|(_, free)| *free);
    best.filter(|_| machine.topology.nodes.len() > 1)
}

fn core_table(machine: &Machine) -> String {
    let mut text = "\nCPUS          SOCKET  DIE  CORE  CACHE  NUMA  KIND\n".to_owned();
    for core in &machine.topology.cores {
        let node = domain(core.node.unwrap_or(Core::UNKNOWN));
        text += &format!(
            "{:<12}  {:<6}  {:<3}  {:<4}  {:<5}  {node:<4}  {}\n",
            core.threads.to_string(),
            domain(core.socket),
            core.die,
            core.core,
            domain(core.cache),
            kind(core).to_lowercase()
        );
    }
    text
}

fn domain(id: u32) -> String {
    if id == Core::UNKNOWN {
        "-".to_owned()
    } else {
        id.to_string()
    }
}

fn kind(core: &Core) -> &'static str {
    match core.kind {
        CoreKind::Plain => "PLAIN",
        CoreKind::Performance => "PERFORMANCE",
        CoreKind::Efficient => "EFFICIENT",
    }
}

view! {
    struct NodeTopologyView(machine: &Machine, states: &States) as "NodeTopology"
    where topology = &machine.topology;
    {
        name: String,
        memory_bytes: u64 = machine.total.memory.0,
        free_memory_bytes: u64 = machine.free.memory.0,
        cores: Vec<CoreView> = topology.cores.iter().map(CoreView::new).collect(),
        nodes: Vec<NumaNodeView> =
            topology.nodes.iter().map(|node| NumaNodeView::new(node, machine)).collect(),
        hugepages: Vec<PagePoolView> = page_pools(machine),
        devices: Vec<PlacedDeviceView> =
            machine.total.devices.iter().map(|it| PlacedDeviceView::new(it, machine)).collect(),
        disks: Vec<BlockDeviceView> = topology.disks.iter().map(BlockDeviceView::new).collect(),
        owners: Vec<CpuOwnerView> = machine.owners.iter()
            .map(|(task, cpus)| CpuOwnerView::new(task, cpus.to_string()))
            .collect(),
        granted: String = states.granted.to_string(),
        shared: String = states.shared.to_string(),
        isolated: String = states.isolated.to_string(),
        reserved: String = states.reserved.to_string(),
        offline: String = states.offline.to_string(),
    }
    struct CoreView(core: &Core) {
        cpus: String = core.threads.to_string(),
        socket: u32,
        die: u32,
        core: u32,
        cache: u32,
        numa: Option<u32> = core.node,
        kind: &'static str = kind(core),
        isolated: bool,
    }
    struct NumaNodeView(node: &Node, machine: &Machine) {
        numa: u32 = node.id,
        memory_bytes: u64 = node.memory.0,
        offered_bytes: u64 = machine.total.local.get(&NodeMemory::ordinary(node.id)),
        free_bytes: u64 = machine.free.local.get(&NodeMemory::ordinary(node.id)),
        distances: Vec<u32>,
    }
    struct PagePoolView { numa: u32, size_bytes: u64, total: u64, free: u64 }
    struct PlacedDeviceView(device: &DeviceShare, machine: &Machine) {
        id: String = device.id.to_string(),
        class: String = device.class.to_string(),
        numa: Vec<u32> = machine.topology.devices.get(&device.id).cloned().unwrap_or_default(),
        state: String = state(machine, device).to_uppercase(),
    }
    struct BlockDeviceView(disk: &BlockDevice) {
        name: String,
        size_bytes: u64 = disk.size.0,
        rotational: bool,
        numa: Option<u32> = disk.node,
    }
    struct CpuOwnerView { task: String, cpus: String }
}

fn page_pools(machine: &Machine) -> Vec<PagePoolView> {
    let pools = machine.total.local.iter().filter_map(|(of, total)| {
        let free = machine.free.local.get(of);
        Some(PagePoolView::new(of.node, of.page?.0, total, free))
    });
    pools.collect()
}
