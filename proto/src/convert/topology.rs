//! Converts machine topologies, layouts, huge pages and per-NUMA-node memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::text::BadText;
use mete_model::topology::{BlockDevice, Core, CoreKind, Link, Node};
use mete_model::{Bytes, CpuSet, DeviceId, Layout, Local, NodeMemory, Pages, Topology};

use super::device::MOST_DEVICES;
use super::faults::{At, Faults};
use super::quantity::{read_amount, read_bytes};
use super::text::read_text;
use crate::types::v1 as wire;

/// Maximum NUMA nodes per machine, as in the kernel.
const MAX_NODES: usize = 1024;

/// Maximum huge page sizes per machine. Architectures have up to eight.
const MAX_SIZES: usize = 16;

const MAX_CORES: usize = mete_model::cpu_set::LARGEST_CPU as usize + 1;

fn is_too_long(count: usize, max: usize, at: At<'_>, faults: &mut Faults) -> bool {
    if count > max {
        faults.add(
            at,
            format_args!("has {count} entries; the maximum is {max}"),
        );
    }
    count > max
}

/// Records a parse error.
fn parsed<T>(read: Result<T, BadText>, at: At<'_>, faults: &mut Faults) -> Option<T> {
    read.map_err(|error| faults.add(at, error)).ok()
}

/// Reads memory by NUMA node: each node and size once, with an amount above zero.
pub(super) fn read_local(
    amounts: &[wire::LocalAmount],
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Local> {
    if is_too_long(amounts.len(), MAX_NODES * MAX_SIZES, at, faults) {
        return None;
    }
    let mut read: BTreeMap<NodeMemory, u64> = BTreeMap::new();
    for (index, local) in amounts.iter().enumerate() {
        let item_at = at.index(index);
        let of = NodeMemory {
            node: local.node,
            page: (local.page_bytes > 0).then_some(Bytes(local.page_bytes)),
        };
        let Some(amount) = read_amount(local.amount, item_at.field("amount"), faults) else {
            continue;
        };
        if amount == 0 || read.insert(of, amount).is_some() {
            faults.add(
                item_at,
                "must have an amount above 0 and must not repeat a NUMA node and page size",
            );
        }
    }
    (read.len() == amounts.len()).then(|| read.into_iter().collect())
}

pub(super) fn write_local(local: &Local) -> Vec<wire::LocalAmount> {
    let write = |(of, amount): (&NodeMemory, u64)| wire::LocalAmount {
        node: of.node,
        page_bytes: of.page.map_or(0, |size| size.0),
        amount,
    };
    local.iter().map(write).collect()
}

/// Reads huge pages: each size once, a power of two, with a count above zero.
pub(super) fn read_pages(pages: &[wire::Pages], at: At<'_>, faults: &mut Faults) -> Option<Pages> {
    if is_too_long(pages.len(), MAX_SIZES, at, faults) {
        return None;
    }
    let mut read: BTreeMap<Bytes, u64> = BTreeMap::new();
    for (index, of) in pages.iter().enumerate() {
        let item_at = at.index(index);
        let count = read_amount(of.count, item_at.field("count"), faults)?;
        let size = read_bytes(of.size_bytes, item_at.field("size_bytes"), faults)?;
        if !size.0.is_power_of_two() {
            faults.add(item_at.field("size_bytes"), "must be a power of two");
        } else if count == 0 || read.insert(size, count).is_some() {
            faults.add(
                item_at,
                "must have a count of at least 1 and must not repeat a page size",
            );
        }
    }
    (read.len() == pages.len()).then(|| read.into_iter().collect())
}

pub(super) fn write_pages(pages: &Pages) -> Vec<wire::Pages> {
    let write = |(size, count): (&Bytes, u64)| wire::Pages {
        size_bytes: size.0,
        count,
    };
    pages.iter().map(write).collect()
}

/// Reads a layout. An absent message means no requirements.
pub(super) fn read_layout(
    layout: Option<wire::Layout>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Layout> {
    let Some(layout) = layout else {
        return Some(Layout::default());
    };
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let align =
        non_empty(&layout.align).map(|text| parsed(text.parse(), at.field("align"), faults));
    let spread =
        non_empty(&layout.spread).map(|text| parsed(text.parse(), at.field("spread"), faults));
    Some(Layout {
        whole_cores: layout.whole_cores,
        align: align.map_or(Some(None), |align| align.map(Some))?,
        spread: spread.map_or(Some(None), |level| level.map(Some))?,
    })
}

pub(super) fn write_layout(layout: Layout) -> Option<wire::Layout> {
    (!layout.is_any()).then(|| wire::Layout {
        whole_cores: layout.whole_cores,
        align: layout
            .align
            .map_or_else(String::new, |align| align.to_string()),
        spread: layout
            .spread
            .map_or_else(String::new, |level| level.to_string()),
    })
}

/// Reads a machine's topology, which may be absent.
pub fn read_topology(
    topology: Option<wire::Topology>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<Arc<Topology>>> {
    let Some(topology) = topology else {
        return Some(None);
    };
    let weight = |link: &wire::DeviceLink| link.weight.max(1) as usize;
    let total_weight = topology.links.iter().map(weight).sum();
    let lists = [
        (topology.cores.len(), MAX_CORES, "cores"),
        (topology.nodes.len(), MAX_NODES, "nodes"),
        (topology.devices.len(), MOST_DEVICES, "devices"),
        (total_weight, 2 * MOST_DEVICES, "links"),
        (topology.disks.len(), MOST_DEVICES, "disks"),
    ];
    for (count, max, name) in lists {
        if is_too_long(count, max, at.field(name), faults) {
            return None;
        }
    }
    let list = at.field("cores");
    let cores = topology.cores.iter().enumerate();
    let cores: Option<Vec<Core>> = cores
        .map(|(index, core)| read_core(core, list.index(index), faults))
        .collect();
    let list = at.field("nodes");
    let nodes = topology.nodes.into_iter().enumerate();
    let nodes: Option<Vec<Node>> = nodes
        .map(|(index, node)| read_node(node, list.index(index), faults))
        .collect();
    let list = at.field("devices");
    let mut devices: BTreeMap<DeviceId, Vec<u32>> = BTreeMap::new();
    for (index, device) in topology.devices.into_iter().enumerate() {
        let item_at = list.index(index);
        let id = parsed(DeviceId::new(&device.id), item_at.field("id"), faults)?;
        if is_too_long(
            device.nodes.len(),
            MAX_NODES,
            item_at.field("nodes"),
            faults,
        ) {
            return None;
        }
        devices.insert(id, device.nodes);
    }
    let mut id = |id: &str| parsed(DeviceId::new(id), at.field("links"), faults);
    let links = topology.links.iter();
    let links: Option<Vec<_>> = links
        .map(|it| {
            let (pair, weight) = ([id(&it.one)?, id(&it.other)?], weight(it));
            Some(Link { pair, weight })
        })
        .collect();
    let disk = |disk| read_disk(disk, at.field("disks"), faults);
    let disks: Option<_> = topology.disks.into_iter().map(disk).collect();
    Some(Some(Arc::new(Topology {
        links: links?,
        disks: disks?,
        cores: cores?,
        nodes: nodes?,
        devices,
        reserved: parsed(topology.reserved.parse(), at.field("reserved"), faults)?,
        offline: parsed(topology.offline.parse(), at.field("offline"), faults)?,
    })))
}

fn read_disk(disk: wire::BlockDevice, at: At<'_>, faults: &mut Faults) -> Option<BlockDevice> {
    Some(BlockDevice {
        name: read_text(disk.name, 255, at.field("name"), faults)?,
        size: Bytes(disk.size_bytes),
        rotational: disk.rotational,
        node: disk.node,
    })
}

fn read_core(core: &wire::Core, at: At<'_>, faults: &mut Faults) -> Option<Core> {
    let threads: CpuSet = parsed(core.threads.parse(), at.field("threads"), faults)?;
    if threads.is_empty() {
        faults.add(at.field("threads"), "must name at least one CPU");
        return None;
    }
    let kind = wire::CoreKind::try_from(core.kind).unwrap_or(wire::CoreKind::Unspecified);
    Some(Core {
        threads,
        socket: core.socket,
        die: core.die,
        core: core.core,
        cache: core.cache,
        node: core.node,
        kind: match kind {
            wire::CoreKind::Unspecified => CoreKind::Plain,
            wire::CoreKind::Performance => CoreKind::Performance,
            wire::CoreKind::Efficient => CoreKind::Efficient,
        },
        isolated: core.isolated,
    })
}

fn read_node(node: wire::NumaNode, at: At<'_>, faults: &mut Faults) -> Option<Node> {
    if is_too_long(
        node.distances.len(),
        MAX_NODES,
        at.field("distances"),
        faults,
    ) {
        return None;
    }
    Some(Node {
        id: node.id,
        memory: read_bytes(node.memory_bytes, at.field("memory_bytes"), faults)?,
        distances: node.distances,
    })
}

/// Writes a machine's topology.
#[must_use]
pub fn write_topology(topology: &Topology) -> wire::Topology {
    let core = |core: &Core| wire::Core {
        threads: core.threads.to_string(),
        socket: core.socket,
        die: core.die,
        core: core.core,
        cache: core.cache,
        node: core.node,
        kind: match core.kind {
            CoreKind::Plain => wire::CoreKind::Unspecified,
            CoreKind::Performance => wire::CoreKind::Performance,
            CoreKind::Efficient => wire::CoreKind::Efficient,
        }
        .into(),
        isolated: core.isolated,
    };
    let node = |node: &Node| wire::NumaNode {
        id: node.id,
        memory_bytes: node.memory.0,
        distances: node.distances.clone(),
    };
    let device = |(id, nodes): (&DeviceId, &Vec<u32>)| wire::DevicePlace {
        id: id.as_str().to_owned(),
        nodes: nodes.clone(),
    };
    let link = |link: &Link| wire::DeviceLink {
        one: link.pair[0].to_string(),
        other: link.pair[1].to_string(),
        weight: u32::try_from(link.weight)
            .ok()
            .filter(|it| *it > 1)
            .unwrap_or(0),
    };
    let disk = |disk: &BlockDevice| wire::BlockDevice {
        name: disk.name.clone(),
        size_bytes: disk.size.0,
        rotational: disk.rotational,
        node: disk.node,
    };
    wire::Topology {
        links: topology.links.iter().map(link).collect(),
        disks: topology.disks.iter().map(disk).collect(),
        cores: topology.cores.iter().map(core).collect(),
        nodes: topology.nodes.iter().map(node).collect(),
        devices: topology.devices.iter().map(device).collect(),
        reserved: topology.reserved.to_string(),
        offline: topology.offline.to_string(),
    }
}
