//! Picks the topology domain (core, cache, NUMA node or socket) that holds a whole task.
//!
//! The search skips domains that have nothing the task needs and tries a bounded number of
//! combinations, so it stays fast on machines with dozens of NUMA nodes.

use std::collections::BTreeMap;

use super::cpus::{self, FreeCore, domain_id};
use super::{Miss, Rules, pick_devices, task};
use crate::cpu_set::CpuSet;
use crate::device::DeviceShare;
use crate::quantity::Bytes;
use crate::resources::Resources;
use crate::shape::Shape;
use crate::topology::{Level, Local, NodeMemory, Topology};

/// For a task that fits no single domain: the maximum starting points to try, and the maximum
/// domains per combination.
const MAX_SETS: usize = 64;

/// A search for one task's resources on one machine.
struct Search<'a> {
    rules: Rules,
    shape: &'a Shape,
    free: &'a Resources,
    topology: &'a Topology,
    /// The maximum exclusive CPUs that may come from the shared pool.
    max_shared: u32,
}

/// A topology domain, or a union of several.
#[derive(Clone, Debug, Default)]
struct Domain<'a> {
    free_cores: Vec<&'a FreeCore<'a>>,
    /// Its NUMA nodes, ascending.
    nodes: Vec<u32>,
    /// Only devices that are close to it count.
    near_devices_only: bool,
    /// Ordinary memory comes from its nodes.
    binds_memory: bool,
}

/// Picks the domain, and the task's resources in it.
pub(super) fn pick(
    rules: Rules,
    shape: &Shape,
    free: &Resources,
    topology: &Topology,
) -> Result<Resources, Miss> {
    let free_cores = cpus::free_cores(&free.cores, topology);
    let max_shared = super::shared_cpu(free, Some(topology))
        .saturating_sub(shape.cpu)
        .0
        / 1000;
    let search = Search {
        rules,
        shape,
        free,
        topology,
        max_shared: u32::try_from(max_shared).unwrap_or(u32::MAX),
    };
    // A shortage on the whole machine is not an alignment problem.
    let unaligned = search.within(&search.whole(&free_cores))?;
    let align = shape.layout.align;
    // Exclusive CPUs should be near the task's devices and huge pages.
    let is_mixed = shape.cores > 0 && !(shape.devices.is_empty() && shape.pages.is_empty());
    let level = match align {
        Some(align) => align.level,
        None if is_mixed && shape.layout.spread.is_none() => Level::Numa,
        None => return Ok(unaligned),
    };
    let is_required = align.is_some_and(|align| align.required);
    let is_known = |level| rules == Rules::Level2 || topology.knows(level);
    if is_required && !is_known(level) {
        let closest = Box::new(Miss::NO_DOMAIN);
        return Err(Miss::Apart { level, closest });
    }
    let domains = |level| {
        if is_known(level) {
            search.domains(level, &free_cores)
        } else {
            Vec::new()
        }
    };
    let candidates = domains(level);
    match search.best(&candidates) {
        Ok(found) => Ok(found),
        Err(closest) if is_required => Err(Miss::Apart {
            level,
            closest: Box::new(closest),
        }),
        Err(_) if level < Level::Numa => {
            let wider = domains(Level::Numa);
            let found = search.best(&wider).ok();
            Ok(found
                .or_else(|| search.best_union(&wider))
                .unwrap_or(unaligned))
        }
        Err(_) => Ok(search.best_union(&candidates).unwrap_or(unaligned)),
    }
}

impl<'a> Search<'a> {
    /// Picks all of the task's resources from one domain.
    fn within(&self, domain: &Domain<'_>) -> Result<Resources, Miss> {
        let (shape, free) = (self.shape, self.free);
        let cores = match shape.cores {
            0 => CpuSet::new(),
            count => cpus::pick(
                self.rules,
                count,
                &domain.free_cores,
                shape.layout,
                self.max_shared,
            )?,
        };
        let is_near = |device: &DeviceShare| {
            let nodes = self.topology.devices.get(&device.id);
            let nodes = nodes.filter(|nodes| domain.near_devices_only && !nodes.is_empty());
            nodes.is_none_or(|nodes| nodes.iter().any(|node| domain.nodes.contains(node)))
        };
        let devices = pick_devices(shape, free, &self.topology.links, is_near)?;
        let local = self.memory(domain, &cores)?;
        Ok(task(shape, free, cores, devices, local))
    }

    /// Memory and huge pages by NUMA node, those of the task's own CPUs first.
    fn memory(&self, domain: &Domain<'_>, cores: &CpuSet) -> Result<Local, Miss> {
        let shape = self.shape;
        if shape.pages.is_empty() && !domain.binds_memory {
            return Ok(Local::NONE);
        }
        let free_cores = domain.free_cores.iter().map(|free_core| free_core.core);
        let mut own: Vec<u32> = free_cores
            .filter(|core| core.threads.iter().any(|cpu| cores.contains(cpu)))
            .map(|core| core.node.unwrap_or(0))
            .collect();
        own.dedup();
        let mut taken = local_pages(shape, self.free, &domain.nodes, &own)?;
        if domain.binds_memory {
            let want = shape.memory;
            let of = NodeMemory::ordinary;
            let have = take(want.0, of, &domain.nodes, &own, self.free, &mut taken);
            if have < want.0 {
                let have = Bytes(have);
                return Err(Miss::Memory { want, have });
            }
        }
        Ok(taken.into_iter().collect())
    }

    /// Fits the task into the fullest domain that holds it, avoiding domains with devices that it
    /// does not need. Otherwise reports what is short in the closest domain.
    fn best(&self, domains: &[Domain<'_>]) -> Result<Resources, Miss> {
        let unwanted = self.unwanted_devices();
        let mut best: Option<((u32, u64), Resources)> = None;
        let mut closest: Option<(u64, Miss)> = None;
        for domain in domains {
            let left = self.free_in(domain);
            let devices = domain.nodes.iter().filter_map(|node| unwanted.get(node));
            let key = (
                devices.fold(0, |sum, count| count.saturating_add(sum)),
                left,
            );
            if best.as_ref().is_some_and(|(best_key, _)| key >= *best_key) {
                continue;
            }
            match self.within(domain) {
                Ok(found) => best = Some((key, found)),
                Err(miss)
                    if closest
                        .as_ref()
                        .is_none_or(|(max_free, _)| left > *max_free) =>
                {
                    closest = Some((left, miss));
                }
                Err(_) => {}
            }
        }
        let no_domain = || Miss::Cores {
            want: self.shape.cores,
            have: 0,
        };
        match best {
            Some((_, found)) => Ok(found),
            None => Err(closest.map_or_else(no_domain, |(_, miss)| miss)),
        }
    }

    /// A domain's free CPUs if the task needs exclusive cores, else its free memory.
    fn free_in(&self, domain: &Domain<'_>) -> u64 {
        if self.shape.cores > 0 {
            let widths = domain
                .free_cores
                .iter()
                .map(|free_core| u64::from(free_core.width));
            return widths.fold(0, u64::saturating_add);
        }
        let memory = |node: &u32| self.free.local.get(&NodeMemory::ordinary(*node));
        domain.nodes.iter().map(memory).fold(0, u64::saturating_add)
    }

    /// Free devices that the task does not want, by NUMA node.
    fn unwanted_devices(&self) -> BTreeMap<u32, u32> {
        let mut unwanted: BTreeMap<u32, u32> = BTreeMap::new();
        for device in &self.free.devices {
            let mut wants = self.shape.devices.iter();
            if wants.any(|want| device.class.is_within(&want.class)) {
                continue;
            }
            for node in self.topology.devices.get(&device.id).into_iter().flatten() {
                let count = unwanted.entry(*node).or_default();
                *count = count.saturating_add(1);
            }
        }
        unwanted
    }

    /// Fits the task into the smallest and closest union of domains.
    fn best_union(&self, domains: &[Domain<'_>]) -> Option<Resources> {
        let useful: Vec<&Domain<'_>> = domains
            .iter()
            .filter(|domain| self.is_useful(domain))
            .collect();
        let mut best: Option<(usize, u32, Resources)> = None;
        for seed in useful.iter().take(MAX_SETS) {
            let mut others: Vec<(u32, &Domain<'_>)> = useful
                .iter()
                .filter(|other| !std::ptr::eq(**other, *seed))
                .map(|other| (self.distance(seed, other), *other))
                .collect();
            // The sort is stable, so ties keep their order.
            others.sort_by_key(|(distance, _)| *distance);
            let mut set = (*seed).clone();
            let mut total_distance = 0_u32;
            for (size, (distance, other)) in (2_usize..=MAX_SETS).zip(others) {
                set.join(other);
                total_distance = total_distance.saturating_add(distance);
                let is_worse = |(best_size, best_distance, _): &(usize, u32, Resources)| {
                    (size, total_distance) >= (*best_size, *best_distance)
                };
                if best.as_ref().is_some_and(is_worse) {
                    break;
                }
                if let Ok(found) = self.within(&set) {
                    best = Some((size, total_distance, found));
                    break;
                }
            }
        }
        best.map(|(_, _, found)| found)
    }

    /// Whether a domain has any resource that the task needs.
    fn is_useful(&self, domain: &Domain<'_>) -> bool {
        let has = |of: NodeMemory| self.free.local.get(&of) > 0;
        let mut nodes = domain.nodes.iter().copied();
        let has_cpus = self.shape.cores > 0
            && domain
                .free_cores
                .iter()
                .any(|free_core| free_core.width > 0);
        has_cpus
            || nodes.any(|node| {
                let mut sizes = self.shape.pages.iter();
                let mut devices = self.topology.devices.iter();
                (domain.binds_memory && has(NodeMemory::ordinary(node)))
                    || sizes.any(|(size, _)| has(NodeMemory::pages(node, *size)))
                    || (!self.shape.devices.is_empty()
                        && devices.any(|(_, nodes)| nodes.contains(&node)))
            })
    }

    fn distance(&self, from: &Domain<'_>, to: &Domain<'_>) -> u32 {
        let (Some(from), Some(to)) = (from.nodes.first(), to.nodes.first()) else {
            return DEFAULT_DISTANCE;
        };
        distance(self.topology, *from, *to).unwrap_or(DEFAULT_DISTANCE)
    }

    /// The whole machine as one domain.
    fn whole(&self, free_cores: &'a [FreeCore<'a>]) -> Domain<'a> {
        Domain {
            free_cores: free_cores.iter().collect(),
            nodes: nodes_with_free_memory(self.free),
            near_devices_only: false,
            binds_memory: false,
        }
    }

    /// The domains of one level, in id order.
    fn domains(&self, level: Level, free_cores: &'a [FreeCore<'a>]) -> Vec<Domain<'a>> {
        let mut domains: BTreeMap<u32, Domain<'_>> = BTreeMap::new();
        let mut domain_of_node: BTreeMap<u32, u32> = BTreeMap::new();
        for free_core in free_cores {
            let number = domain_id(free_core.core, level);
            let domain = domains.entry(number).or_default();
            let node = free_core.core.node.unwrap_or(0);
            domain.free_cores.push(free_core);
            domain.nodes.push(node);
            domain_of_node.entry(node).or_insert(number);
        }
        let mut nodes = nodes_with_free_memory(self.free);
        nodes.extend(self.topology.devices.values().flatten());
        nodes.sort_unstable();
        nodes.dedup();
        for node in nodes
            .into_iter()
            .filter(|node| !domain_of_node.contains_key(node))
        {
            match level {
                // A node without CPUs is still a domain for tasks without exclusive cores.
                Level::Numa => domains.entry(node).or_default().nodes.push(node),
                // Part of the socket that is closest.
                Level::Socket => {
                    let distance_from = |cpu_node: &u32| {
                        distance(self.topology, *cpu_node, node).unwrap_or(DEFAULT_DISTANCE)
                    };
                    let closest = domain_of_node
                        .iter()
                        .min_by_key(|(cpu_node, _)| distance_from(cpu_node));
                    if let Some(domain) = closest.and_then(|(_, at)| domains.get_mut(at)) {
                        domain.nodes.push(node);
                    }
                }
                Level::Core | Level::Cache => {}
            }
        }
        let binds_memory = self.shape.layout.align.is_some() && self.topology.nodes.len() > 1;
        for domain in domains.values_mut() {
            domain.near_devices_only = true;
            domain.binds_memory = binds_memory;
            domain.nodes.sort_unstable();
            domain.nodes.dedup();
        }
        domains.into_values().collect()
    }
}

impl Domain<'_> {
    fn join(&mut self, other: &Self) {
        self.free_cores.extend(&other.free_cores);
        self.nodes.extend(&other.nodes);
        self.nodes.sort_unstable();
        self.nodes.dedup();
    }
}

/// The NUMA distance assumed when the kernel reports none: greater than any within a socket.
const DEFAULT_DISTANCE: u32 = 20;

fn distance(topology: &Topology, from: u32, to: u32) -> Option<u32> {
    let index = |id: u32| {
        topology
            .nodes
            .binary_search_by_key(&id, |node| node.id)
            .ok()
    };
    let distances = &topology.nodes.get(index(from)?)?.distances;
    distances.get(index(to)?).copied()
}

/// NUMA nodes with free memory or pages, ascending.
fn nodes_with_free_memory(free: &Resources) -> Vec<u32> {
    let mut nodes: Vec<u32> = free.local.iter().map(|(of, _)| of.node).collect();
    nodes.dedup();
    nodes
}

/// Huge pages from any NUMA node.
pub(super) fn pages_anywhere(shape: &Shape, free: &Resources) -> Result<Local, Miss> {
    if shape.pages.is_empty() {
        return Ok(Local::NONE);
    }
    let taken = local_pages(shape, free, &nodes_with_free_memory(free), &[])?;
    Ok(taken.into_iter().collect())
}

fn local_pages(
    shape: &Shape,
    free: &Resources,
    nodes: &[u32],
    own: &[u32],
) -> Result<Vec<(NodeMemory, u64)>, Miss> {
    let mut taken = Vec::new();
    for (size, want) in shape.pages.iter() {
        let size = *size;
        let of = |node| NodeMemory::pages(node, size);
        let have = take(want, of, nodes, own, free, &mut taken);
        if have < want {
            return Err(Miss::Pages { size, want, have });
        }
    }
    Ok(taken)
}

/// Takes up to `want` of one kind from as few nodes as possible. Returns the amount taken.
fn take(
    want: u64,
    of: impl Fn(u32) -> NodeMemory,
    nodes: &[u32],
    own: &[u32],
    free: &Resources,
    taken: &mut Vec<(NodeMemory, u64)>,
) -> u64 {
    let mut nodes: Vec<(u32, u64)> = nodes
        .iter()
        .map(|node| (*node, free.local.get(&of(*node))))
        .filter(|(_, have)| *have > 0)
        .collect();
    // Prefer a node that has the whole amount, then the task's own nodes, then the emptiest.
    nodes.sort_by_key(|(node, have)| {
        let is_own = own.contains(node);
        (
            !(is_own && *have >= want),
            *have < want,
            !is_own,
            u64::MAX.saturating_sub(*have),
        )
    });
    let mut found: u64 = 0;
    for (node, have) in nodes {
        let part = have.min(want.saturating_sub(found));
        if part == 0 {
            break;
        }
        taken.push((of(node), part));
        found = found.saturating_add(part);
    }
    found
}
