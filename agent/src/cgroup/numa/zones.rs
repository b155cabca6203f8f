//! Chooses the NUMA nodes from which each task may allocate, so that no node is overcommitted.
//!
//! The kernel limits a task's memory in total and the set of nodes that it comes from, but not the
//! amount per node. A task can thus take all of its memory from any one node in its set. To make
//! the per-node amounts in grants hold anyway, the nodes are partitioned into *zones*:
//!
//! - A *bound* task, whose grant names nodes, runs in the zone of those nodes. Grants that overlap
//!   share a zone. The nodes that no grant names form one more.
//! - An *unbound* task may use all nodes if every zone in use has room for all of it. Otherwise it
//!   is confined to one zone, preferably where its memory already is.
//! - If the tasks do not fit this way, zones are merged. That costs bound tasks their guarantee of
//!   locality, where keeping it could get a task killed within its limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::counts::Amounts;
use mete_model::{Bytes, Local};

pub(super) type Nodes = BTreeSet<u32>;

/// Huge pages by their size, and bytes of ordinary memory under `None`.
pub(super) type Memory = Amounts<Option<Bytes>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Demand {
    /// The nodes that the grant names; empty for an unbound task.
    pub(super) granted: Nodes,
    pub(super) memory: Memory,
    /// Bytes in use, by node.
    pub(super) resident: BTreeMap<u32, u64>,
    /// The nodes of its exclusive cores.
    pub(super) near: Nodes,
}

#[derive(Clone, Debug)]
struct Zone {
    nodes: Nodes,
    free: Memory,
    /// Tasks that cannot allocate outside it.
    confined: usize,
    is_overcommitted: bool,
}

impl Zone {
    /// A zone that holds the bound tasks of these nodes.
    fn new(nodes: Nodes, capacity: &Local, demands: &[Demand]) -> Self {
        let mut free = Memory::NONE;
        for (of, amount) in capacity.iter().filter(|(of, _)| nodes.contains(&of.node)) {
            free.add(&Memory::from_iter([(of.page, amount)]));
        }
        let bound = demands.iter().filter(|it| !it.granted.is_disjoint(&nodes));
        let (confined, needed) = (bound.clone().count(), sum(bound));
        let is_overcommitted = free.shortage(&needed).is_some();
        free.subtract(&needed);
        Self {
            nodes,
            free,
            confined,
            is_overcommitted,
        }
    }

    fn can_fit(&self, memory: &Memory) -> bool {
        self.free.shortage(memory).is_none()
    }

    /// Whether tasks that can also allocate elsewhere may take this much here.
    fn can_spare(&self, memory: &Memory) -> bool {
        self.confined == 0 || self.can_fit(memory)
    }
}

fn sum<'a>(demands: impl Iterator<Item = &'a Demand>) -> Memory {
    let mut sum = Memory::NONE;
    demands.for_each(|demand| sum.add(&demand.memory));
    sum
}

/// Returns the nodes for each demand, in order. An empty set means all nodes.
pub(super) fn assign(capacity: &Local, demands: &[Demand]) -> Vec<Nodes> {
    if capacity.is_empty() {
        return demands.iter().map(|it| it.granted.clone()).collect();
    }
    let zone = |nodes| Zone::new(nodes, capacity, demands);
    let mut zones: Vec<Zone> = partition(capacity, demands).into_iter().map(zone).collect();
    let confined = loop {
        if zones.len() < 2 {
            break BTreeMap::new();
        }
        if let Some(confined) = confine_unbound(&zones, demands) {
            break confined;
        }
        zones.sort_by_key(|zone| Reverse((zone.is_overcommitted, zone.free.get(&None))));
        let merged = zones.drain(..2).flat_map(|zone| zone.nodes).collect();
        zones.push(zone(merged));
    };
    let nodes_of = |(index, demand): (usize, &Demand)| {
        let mut sets = zones.iter().map(|zone| &zone.nodes);
        let bound = sets.find(|nodes| !nodes.is_disjoint(&demand.granted));
        bound.or(confined.get(&index)).cloned().unwrap_or_default()
    };
    demands.iter().enumerate().map(nodes_of).collect()
}

/// The finest partition in which no grant spans two sets.
fn partition(capacity: &Local, demands: &[Demand]) -> Vec<Nodes> {
    let mut sets: Vec<Nodes> = Vec::new();
    let mut rest: Nodes = capacity.iter().map(|(of, _)| of.node).collect();
    for Demand { granted, .. } in demands.iter().filter(|it| !it.granted.is_empty()) {
        let overlapping = sets.extract_if(.., |set| !set.is_disjoint(granted));
        let joined = overlapping.flatten().chain(granted.clone()).collect();
        sets.push(joined);
        rest.retain(|node| !granted.contains(node));
    }
    sets.extend((!rest.is_empty()).then_some(rest));
    sets
}

/// The nodes of the unbound tasks that must be confined, by index; `None` if they do not fit.
fn confine_unbound(zones: &[Zone], demands: &[Demand]) -> Option<BTreeMap<usize, Nodes>> {
    if zones.iter().any(|zone| zone.is_overcommitted) {
        return None;
    }
    let mut unbound: Vec<(usize, &Demand)> = demands.iter().enumerate().collect();
    unbound.retain(|(_, demand)| demand.granted.is_empty());
    let all = sum(unbound.iter().map(|(_, demand)| *demand));
    if zones.iter().all(|zone| zone.can_spare(&all)) {
        return Some(BTreeMap::new());
    }
    // First try to move little: tasks that already use memory choose before new ones.
    unbound.sort_by_key(|(_, it)| (it.resident.is_empty(), Reverse(it.memory.get(&None))));
    let by_locality = pack(zones.to_vec(), &unbound, |zone, demand| {
        let resident = zone.nodes.iter().filter_map(|it| demand.resident.get(it));
        let is_near = !zone.nodes.is_disjoint(&demand.near);
        (resident.sum::<u64>(), is_near, zone.free.get(&None))
    });
    by_locality.or_else(|| {
        // Best fit decreasing.
        unbound.sort_by_key(|(_, demand)| Reverse(demand.memory.get(&None)));
        pack(zones.to_vec(), &unbound, |zone, _| {
            Reverse(zone.free.get(&None))
        })
    })
}

/// Puts each task into the best-rated zone in which it fits. Then, last task first, unconfines
/// those for which all other zones have spare capacity.
fn pack<R: Ord>(
    mut zones: Vec<Zone>,
    unbound: &[(usize, &Demand)],
    rate: impl Fn(&Zone, &Demand) -> R,
) -> Option<BTreeMap<usize, Nodes>> {
    let mut confined = BTreeMap::new();
    for (index, demand) in unbound {
        let fitting = zones.iter_mut().filter(|it| it.can_fit(&demand.memory));
        let zone = fitting.max_by_key(|zone| rate(zone, demand))?;
        zone.free.subtract(&demand.memory);
        zone.confined = zone.confined.saturating_add(1);
        confined.insert(*index, zone.nodes.clone());
    }
    for (index, demand) in unbound.iter().rev() {
        let is_home = |zone: &Zone| confined.get(index) == Some(&zone.nodes);
        if (zones.iter()).all(|zone| is_home(zone) || zone.can_spare(&demand.memory)) {
            for zone in &mut zones {
                if is_home(zone) {
                    zone.confined = zone.confined.saturating_sub(1);
                } else {
                    zone.free.subtract(&demand.memory);
                }
            }
            confined.remove(index);
        }
    }
    Some(confined)
}

#[cfg(test)]
mod tests {
    use mete_model::NodeMemory;

    use super::*;
    use crate::cpu_list::format_list;

    const PAGE: Bytes = Bytes(2 << 20);

    /// Nodes with 100 bytes and 10 huge pages each.
    fn machine(nodes: u32) -> Local {
        let of = |node| {
            [
                (NodeMemory::ordinary(node), 100),
                (NodeMemory::pages(node, PAGE), 10),
            ]
        };
        (0..nodes).flat_map(of).collect()
    }

    fn task(granted: &[u32], bytes: u64, pages: u64) -> Demand {
        Demand {
            granted: granted.iter().copied().collect(),
            memory: Memory::from_iter([(None, bytes), (Some(PAGE), pages)]),
            ..Demand::default()
        }
    }

    fn resident_on(node: u32, bytes: u64) -> Demand {
        Demand {
            resident: [(node, bytes)].into(),
            ..task(&[], bytes, 0)
        }
    }

    fn assigned(nodes: u32, demands: &[Demand]) -> Vec<String> {
        let sets = assign(&machine(nodes), demands);
        sets.iter().map(format_list).collect()
    }

    #[test]
    fn unbound_tasks_use_all_safe_nodes() {
        assert_eq!(
            assigned(2, &[task(&[], 150, 0), task(&[], 50, 0)]),
            ["", ""]
        );
        let coexisting = [task(&[0], 60, 0), task(&[], 30, 0), task(&[], 10, 0)];
        assert_eq!(assigned(2, &coexisting), ["0", "", ""]);
    }

    #[test]
    fn unbound_task_avoids_overcommit() {
        let demands = [resident_on(0, 80), task(&[0], 60, 0), task(&[], 5, 0)];
        assert_eq!(assigned(2, &demands), ["1", "0", ""]);
        assert_eq!(assigned(3, &demands), ["1-2", "0", ""]);
    }

    #[test]
    fn confinement_prefers_locality() {
        let bound = [task(&[0], 10, 0), task(&[1], 20, 0)];
        let with = |unbound: &[Demand]| assigned(2, &[&bound, unbound].concat()).split_off(2);
        assert_eq!(with(&[resident_on(0, 60), task(&[], 70, 0)]), ["0", "1"]);
        assert_eq!(with(&[resident_on(0, 60), task(&[], 85, 0)]), ["1", "0"]);
        let pinned = Demand {
            near: [1].into(),
            ..task(&[], 70, 0)
        };
        assert_eq!(with(&[pinned, task(&[], 60, 0)]), ["1", "0"]);
    }

    #[test]
    fn bindings_widen_as_last_resort() {
        let split = [task(&[0], 60, 0), task(&[1], 60, 0), task(&[], 70, 0)];
        assert_eq!(assigned(2, &split), ["0-1", "0-1", ""]);
        assert_eq!(assigned(3, &split), ["0", "1", "2"]);
        let spanning = [task(&[0, 1], 0, 15), task(&[1], 0, 5), task(&[2], 0, 10)];
        assert_eq!(assigned(3, &spanning), ["0-1", "0-1", "2"]);
        let more_memory_than_its_node = [task(&[0], 150, 1), task(&[1], 90, 10)];
        assert_eq!(assigned(3, &more_memory_than_its_node), ["0,2", "1"]);
    }

    #[test]
    fn node_subsets_are_never_overcommitted() {
        let kinds = [
            task(&[], 15, 0),
            task(&[], 45, 0),
            resident_on(0, 70),
            task(&[], 130, 0),
            task(&[0], 50, 0),
            task(&[1], 20, 6),
            task(&[2], 90, 0),
            task(&[1, 2], 10, 12),
        ];
        for case in 0..kinds.len().pow(4) {
            let kind = |digit| kinds[case / kinds.len().pow(digit) % kinds.len()].clone();
            let demands: Vec<Demand> = (0..4).map(kind).collect();
            let sets = assign(&machine(3), &demands);
            for (set, demand) in sets.iter().zip(&demands) {
                assert!(set.is_superset(&demand.granted), "{demands:?}");
                if set.is_empty() || set.len() == 3 {
                    continue;
                }
                let reaches = |other: &Nodes| other.is_empty() || !other.is_disjoint(set);
                let competing = sets.iter().zip(&demands).filter(|(it, _)| reaches(it));
                let worst = sum(competing.map(|(_, demand)| demand));
                let nodes = set.len() as u64;
                assert!(
                    worst.get(&None) <= 100 * nodes && worst.get(&Some(PAGE)) <= 10 * nodes,
                    "{sets:?} for {demands:?}"
                );
            }
        }
    }
}
