//! Binds the memory of tasks to the NUMA nodes that [`zones`] chooses, through `cpuset.mems`.
//!
//! The kernel migrates a task's pages when its nodes change, and the write returns when it is done.
//! That can take long, so this module has its own lock and never holds the registry's while it
//! writes.

mod zones;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mete_model::{Bytes, Inventory, Local, Topology};

use self::zones::{Demand, Memory, Nodes};
use super::cpuset::{self, MEMS};
use super::{Controller, IsolateError, Isolation, Limits, TaskCgroup, V1, V2};

const NODE_DIRECTORY: &str = "/sys/devices/system/node";

/// The NUMA nodes of the machine, and the outcome of the last placement.
#[derive(Debug, Default)]
pub(super) struct Numa {
    /// What the masters may grant; empty on a machine with one node.
    capacity: Local,
    /// Only one node is known. All huge pages are then charged to node 0, wherever they are.
    pub(super) is_uniform: bool,
    topology: Option<Arc<Topology>>,
    /// No cpuset is restricted, so an unbound task starts without a placement.
    is_idle: bool,
    /// Task cgroups that may allocate beyond the nodes of their grant, with all the nodes they may
    /// use.
    pub(super) widened: BTreeMap<String, Nodes>,
}

/// What was last read from and written to the kernel, so that a launch touches few files.
#[derive(Debug, Default)]
pub(super) struct Cache {
    resident: BTreeMap<String, BTreeMap<u32, u64>>,
    written: BTreeMap<PathBuf, Nodes>,
}

impl Isolation {
    /// Sets the memory and huge pages that each NUMA node offers. Takes effect at the next launch
    /// or [`Isolation::reconcile`].
    pub fn set_numa_nodes(&self, inventory: &Inventory) {
        let numa = &mut self.registry.lock().numa;
        let local = &inventory.total.local;
        numa.is_uniform = Nodes::from_iter(local.iter().map(|(of, _)| of.node)).len() < 2;
        numa.capacity = if numa.is_uniform {
            Local::NONE
        } else {
            local.clone()
        };
        numa.topology.clone_from(&inventory.topology);
    }

    fn memory_nodes(&self) -> Nodes {
        let v1 = self.v1.as_ref().and_then(V1::memory_nodes);
        let v2 = || self.v2.as_ref().map(V2::memory_nodes);
        v1.or_else(v2).unwrap_or_default()
    }

    /// These nodes and those without CPUs. On Grace such nodes are the GPUs' memory, which the driver
    /// allocates with `__GFP_THISNODE` and so only within the cpuset; see `os-interface.c` in
    /// <https://github.com/NVIDIA/open-gpu-kernel-modules>.
    fn with_device_nodes(&self, nodes: &Nodes) -> Nodes {
        if nodes.is_empty() {
            return Nodes::new();
        }
        let with_cpus = cpuset::read(&*self.files, NODE_DIRECTORY.as_ref(), "has_cpu");
        if with_cpus.is_empty() {
            return nodes.clone();
        }
        nodes | &(&self.memory_nodes() - &with_cpus)
    }

    pub(super) fn needs_placement(&self) -> bool {
        let registry = self.registry.lock();
        !registry.numa.capacity.is_empty()
            && (!registry.numa.is_idle || registry.has_bound_memory())
    }

    /// The nodes with which a new task cgroup is created. On v1, naming any gives it a cpuset of
    /// its own, which can be confined separately from the others.
    pub(super) fn initial_nodes(&self, limits: &Limits) -> Vec<u32> {
        if limits.mems.is_empty() && self.registry.lock().has_bound_memory() {
            Vec::from_iter(self.memory_nodes())
        } else {
            Vec::from_iter(self.with_device_nodes(&limits.mems.iter().copied().collect()))
        }
    }

    /// Places all memory again because a task cgroup is new or has new limits.
    ///
    /// # Errors
    /// The task cgroup cannot be confined, or its grant names nodes that others cannot be moved
    /// from.
    pub(super) fn rebalance_for(
        &self,
        cgroup: &TaskCgroup,
        limits: &Limits,
    ) -> Result<(), IsolateError> {
        if !self.needs_placement() {
            return Ok(());
        }
        let own = cpuset::directory(cgroup);
        let is_bound = !limits.mems.is_empty();
        let failures = self.rebalance_memory(|cache| {
            cache.written.retain(|at, _| Some(at) != own);
            if is_bound {
                cache.resident.clear();
            }
        });
        let mut failures = failures.into_iter();
        let failure = failures.find(|(at, _)| is_bound || Some(at) == own);
        failure.map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Writes the nodes of every cpuset, after `invalidate` has dropped what must be read again.
    /// Returns the cpusets that the kernel refused to change.
    pub(super) fn rebalance_memory(
        &self,
        invalidate: impl FnOnce(&mut Cache),
    ) -> Vec<(PathBuf, IsolateError)> {
        let mut cache = self.numa_cache.lock();
        invalidate(&mut cache);
        let registry = self.registry.lock();
        let (capacity, topology) = (
            registry.numa.capacity.clone(),
            registry.numa.topology.clone(),
        );
        let has_bound = registry.has_bound_memory();
        if (capacity.is_empty() && !has_bound) || self.serves(Controller::Cpuset).is_none() {
            return Vec::new();
        }
        let cgroups = registry.names().into_iter();
        let mut cgroups: Vec<_> =
            (cgroups.filter_map(|name| Some((registry.get(&name)?, name)))).collect();
        if has_bound || !registry.numa.is_idle {
            cgroups.extend(registry.kubelet.cgroups(&*self.files));
        }
        drop(registry);

        let mut demands: BTreeMap<PathBuf, Demand> = BTreeMap::new();
        // Even while it is empty, since the next task may join it.
        let shared = self.v1.as_ref().and_then(V1::shared_cpuset);
        demands.extend(shared.map(|at| (at, Demand::default())));
        for ((cgroup, limits), name) in &cgroups {
            let Some(at) = cpuset::directory(cgroup) else {
                continue;
            };
            let demand = demands.entry(at.clone()).or_default();
            if has_bound {
                let resident = cache.resident.entry(name.clone());
                let resident = resident.or_insert_with(|| self.resident(cgroup));
                add(demand, limits, resident, topology.as_deref());
            }
        }
        let (cpusets, demands): (Vec<_>, Vec<_>) = demands.into_iter().unzip();
        let assigned = zones::assign(&capacity, &demands);
        let assigned: BTreeMap<PathBuf, Nodes> = cpusets.into_iter().zip(assigned).collect();

        let mut failures = Vec::new();
        for (at, nodes) in &assigned {
            if cache.written.get(at) == Some(nodes) {
                continue;
            }
            match self.bind(at, nodes) {
                Ok(()) => drop(cache.written.insert(at.clone(), nodes.clone())),
                Err(error) => failures.push((at.clone(), error)),
            }
        }
        let widened = cgroups.into_iter().filter_map(|((cgroup, limits), name)| {
            let nodes = assigned.get(cpuset::directory(&cgroup)?)?;
            let is_widened = !limits.mems.is_empty() && nodes.len() > limits.mems.len();
            is_widened.then(|| (name, nodes.clone()))
        });
        let numa = &mut self.registry.lock().numa;
        numa.widened = widened.collect();
        numa.is_idle = !has_bound && failures.is_empty();
        failures
    }

    /// Restricts a cpuset and the containers in it to these nodes; an empty set means all.
    pub(super) fn bind(&self, at: &Path, nodes: &Nodes) -> Result<(), IsolateError> {
        let files = &*self.files;
        let inherits = |at: &Path| cpuset::read(files, at, MEMS).is_empty();
        if nodes.is_empty() && inherits(at) {
            return Ok(());
        }
        let nodes = if nodes.is_empty() {
            &self.memory_nodes()
        } else {
            &self.with_device_nodes(nodes)
        };
        let write = |at: &Path| {
            if cpuset::read(files, at, MEMS) == *nodes {
                return Ok(());
            }
            // v2 migrates from the nodes that it noted at the last change or attach. It has noted
            // none for processes that were cloned into the cgroup, so make it note them first.
            let before = cpuset::read(files, at, "cpuset.mems.effective");
            if !before.is_subset(nodes) {
                cpuset::write(files, at, MEMS, nodes)?;
                cpuset::write(files, at, MEMS, &(&before | nodes))?;
            }
            // v2 always migrates and lacks this file. Left on, it would slow every launch.
            let migrate = at.join("cpuset.memory_migrate");
            let _only_v1 = files.write(&migrate, "1");
            let written = cpuset::write(files, at, MEMS, nodes);
            let _only_v1 = files.write(&migrate, "0");
            written.map(drop)
        };
        let children = || {
            let all = cpuset::children(files, at).into_iter();
            all.map(|name| at.join(name)).filter(|at| !inherits(at))
        };
        if children().next().is_none() {
            return write(at);
        }
        let write_children = || children().try_for_each(|child| write(&child));
        cpuset::write_parent(files, at, MEMS, nodes, write_children).map(drop)
    }

    /// The bytes of a task cgroup that the kernel cannot drop, by node.
    fn resident(&self, cgroup: &TaskCgroup) -> BTreeMap<u32, u64> {
        let page = u64::try_from(rustix::param::page_size()).unwrap_or(4096);
        let (at, keys, unit) = match (cgroup.v1.get(&Controller::Memory), &cgroup.v2) {
            (Some(own), _) => {
                let keys = ["hierarchical_anon", "hierarchical_unevictable"];
                (&own.directory, keys, page)
            }
            (None, Some(own)) => (own, ["anon", "shmem"], 1),
            (None, None) => return BTreeMap::new(),
        };
        let text = self.files.read(&at.join("memory.numa_stat"));
        parse_numa_stat(&text.unwrap_or_default(), keys, unit)
    }
}

/// Adds a task to the demand of its cpuset. It counts with its grant, or with what it uses if that
/// is more, as it can be for a task whose limit is higher or absent.
fn add(
    demand: &mut Demand,
    limits: &Limits,
    resident: &BTreeMap<u32, u64>,
    topology: Option<&Topology>,
) {
    let granted = limits.memory_request.or(limits.memory_bytes).unwrap_or(0);
    let ordinary = (None, granted.max(resident.values().sum()));
    let pages = (limits.pages.iter()).map(|(size, count)| (Some(Bytes(*size)), *count));
    let memory: Memory = pages.chain([ordinary]).collect();
    demand.memory.add(&memory);
    demand.granted.extend(&limits.mems);
    for (node, bytes) in resident {
        let sum = demand.resident.entry(*node).or_default();
        *sum = sum.saturating_add(*bytes);
    }
    let cores = topology.iter().flat_map(|topology| &topology.cores);
    let own = cores.filter(|core| limits.cores.iter().any(|cpu| core.threads.contains(*cpu)));
    demand.near.extend(own.filter_map(|core| core.node));
}

/// Sums the lines with these keys, which look like `anon N0=1 N1=2` or `anon=3 N0=1 N1=2`.
fn parse_numa_stat(text: &str, keys: [&str; 2], unit: u64) -> BTreeMap<u32, u64> {
    let is_wanted = |line: &&str| {
        let key = line.split([' ', '=']).next();
        key.is_some_and(|key| keys.contains(&key))
    };
    let parse = |word: &str| -> Option<(u32, u64)> {
        let (node, amount) = word.strip_prefix('N')?.split_once('=')?;
        Some((node.parse().ok()?, amount.parse().ok()?))
    };
    let words = text.lines().filter(is_wanted).flat_map(|it| it.split(' '));
    let mut bytes: BTreeMap<u32, u64> = BTreeMap::new();
    for (node, amount) in words.filter_map(parse).filter(|(_, amount)| *amount > 0) {
        let sum = bytes.entry(node).or_default();
        *sum = sum.saturating_add(amount.saturating_mul(unit));
    }
    bytes
}
