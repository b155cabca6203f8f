//! Reads the CPU topology from sysfs. It enumerates every CPU and assumes no symmetry.
//! What the kernel does not describe is reported as unknown.

mod kind;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mete_model::topology::{self, CoreKind};

use super::files::Files;
use super::{Core, DiscoverError};
use crate::cgroup::{Controller, Hierarchies, own_threads};
use crate::cpu_list::{format_list, parse_list, parse_mask};

const DIRECTORY: &str = "sys/devices/system/cpu";

const ONLINE: &str = "sys/devices/system/cpu/online";

const NODES: &str = "sys/devices/system/node";

/// The names that kernels have for one set of CPUs, each as a list and as a mask.
type SetFiles = &'static [(&'static str, &'static str)];

const CORE_CPUS: SetFiles = &[
    ("thread_siblings_list", "thread_siblings"),
    ("core_cpus_list", "core_cpus"),
];
const PACKAGE_CPUS: SetFiles = &[
    ("core_siblings_list", "core_siblings"),
    ("package_cpus_list", "package_cpus"),
];
const CACHE_CPUS: SetFiles = &[("shared_cpu_list", "shared_cpu_map")];
const NODE_CPUS: SetFiles = &[("cpulist", "cpumap")];

/// The online CPUs of a machine and those of them that may be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cpus {
    /// All that there are, online or not.
    pub present: BTreeSet<u32>,
    /// All online.
    pub online: BTreeSet<u32>,
    /// Those in `allowed`, described.
    pub cores: Vec<Core>,
}

/// Reads the CPUs. `allowed` is this process's affinity mask, or `None` for a fixture.
///
/// # Errors
/// The list of online CPUs is missing or invalid, or none of them is allowed.
pub fn read(files: &Files, allowed: Option<&BTreeSet<u32>>) -> Result<Cpus, DiscoverError> {
    let online = online(files)?;
    // Some machines lack this file; online CPUs are always present.
    let mut present = optional_list(files, &format!("{DIRECTORY}/present"));
    present.extend(&online);
    let known = Known {
        isolated: optional_list(files, &format!("{DIRECTORY}/isolated")),
        nodes: numa_nodes(files),
        kinds: kind::read(files, &online),
        online,
    };
    let usable = |cpu: &&u32| allowed.is_none_or(|allowed| allowed.contains(cpu));
    let usable = known.online.iter().filter(usable);
    let mut cores: Vec<Core> = usable.map(|cpu| core(files, *cpu, &known)).collect();
    fill_caches(&mut cores);
    if cores.is_empty() {
        return Err(DiscoverError::NoCpu {
            online: format_list(&known.online),
            allowed: allowed.map_or_else(String::new, format_list),
        });
    }
    Ok(Cpus {
        present,
        online: known.online,
        cores,
    })
}

/// The machine-wide CPU lists.
struct Known {
    online: BTreeSet<u32>,
    isolated: BTreeSet<u32>,
    nodes: BTreeMap<u32, u32>,
    kinds: BTreeMap<u32, CoreKind>,
}

fn core(files: &Files, cpu: u32, known: &Known) -> Core {
    let directory = format!("{DIRECTORY}/cpu{cpu}");
    let number = |file: &str| files.number(&format!("{directory}/topology/{file}"));
    let set = |names| cpu_set(files, &format!("{directory}/topology"), names);
    // Some architectures have no package ids, and only list the CPUs of each package.
    let package = number("physical_package_id").or_else(|| set(PACKAGE_CPUS).first().copied());
    let mut siblings = set(CORE_CPUS);
    siblings.retain(|sibling| known.online.contains(sibling));
    siblings.insert(cpu);
    Core {
        cpu,
        numa_node: known.nodes.get(&cpu).copied(),
        package: package.unwrap_or(topology::Core::UNKNOWN),
        die: number("die_id").unwrap_or(0),
        // Without a core id each CPU is a core of its own.
        core: number("core_id").unwrap_or(cpu),
        siblings: siblings.into_iter().collect(),
        cache: last_cache(files, &directory),
        kind: known.kinds.get(&cpu).copied().unwrap_or_default(),
        isolated: known.isolated.contains(&cpu),
    }
}

/// The lowest CPU that shares the last-level cache.
fn last_cache(files: &Files, directory: &str) -> Option<u32> {
    let caches = files.names(&format!("{directory}/cache")).into_iter();
    let caches = caches.filter(|name| name.starts_with("index"));
    let level = |name: &String| {
        let level: u32 = files.number(&format!("{directory}/cache/{name}/level"))?;
        let kind = files.read(&format!("{directory}/cache/{name}/type")).ok()?;
        (kind.trim() != "Instruction").then_some(level)
    };
    let last = caches
        .filter_map(|name| Some((level(&name)?, name)))
        .max()?;
    let shared = cpu_set(files, &format!("{directory}/cache/{}", last.1), CACHE_CPUS);
    shared.first().copied()
}

/// Puts all threads of a core into one cache, even if sysfs omits some of them.
fn fill_caches(cores: &mut [Core]) {
    let mut by_core: BTreeMap<Vec<u32>, u32> = BTreeMap::new();
    for (core, cache) in cores.iter().filter_map(|core| Some((core, core.cache?))) {
        let lowest = by_core.entry(core.siblings.clone()).or_insert(cache);
        *lowest = cache.min(*lowest);
    }
    for core in cores {
        core.cache = by_core.get(&core.siblings).copied();
    }
}

/// CPU → NUMA node. Ids may have holes; nodes without CPUs are simply not in it.
fn numa_nodes(files: &Files) -> BTreeMap<u32, u32> {
    let mut nodes = BTreeMap::new();
    for node in node_ids(files) {
        for cpu in node_cpus(files, node) {
            // Faulty firmware and NUMA emulation put a CPU on several nodes.
            nodes.entry(cpu).or_insert(node);
        }
    }
    nodes
}

/// The online NUMA nodes, from the kernel's list or else from their folders.
pub(super) fn node_ids(files: &Files) -> BTreeSet<u32> {
    let listed = optional_list(files, &format!("{NODES}/online"));
    if listed.is_empty() {
        files.numbered(NODES, "node")
    } else {
        listed
    }
}

pub(super) fn node_cpus(files: &Files, node: u32) -> BTreeSet<u32> {
    cpu_set(files, &format!("{NODES}/node{node}"), NODE_CPUS)
}

/// The online CPUs, from the kernel's list or else from their folders.
pub(super) fn online(files: &Files) -> Result<BTreeSet<u32>, DiscoverError> {
    let expected = "a list of CPUs such as 0-3,8";
    match files.read(ONLINE) {
        Ok(text) => {
            parse_list(&text).map_err(|piece| files.invalid_content(ONLINE, &piece, expected))
        }
        Err(source) => {
            let mut cpus = files.numbered(DIRECTORY, "cpu");
            cpus.retain(|cpu| files.number(&format!("{DIRECTORY}/cpu{cpu}/online")) != Some(0_u8));
            if cpus.is_empty() {
                return Err(files.unreadable(ONLINE, source));
            }
            Ok(cpus)
        }
    }
}

/// Reads a set of CPUs from the first of these files that names any.
fn cpu_set(files: &Files, directory: &str, names: SetFiles) -> BTreeSet<u32> {
    let mut sets = names.iter().filter_map(|(list, mask)| {
        let listed = optional_list(files, &format!("{directory}/{list}"));
        if listed.is_empty() {
            parse_mask(&files.read(&format!("{directory}/{mask}")).ok()?)
        } else {
            Some(listed)
        }
    });
    sets.find(|cpus| !cpus.is_empty()).unwrap_or_default()
}

/// Reads a list, treating a missing or invalid file as empty.
fn optional_list(files: &Files, name: &str) -> BTreeSet<u32> {
    let text = files.read(name).ok();
    text.and_then(|text| parse_list(&text).ok())
        .unwrap_or_default()
}

/// The CPUs that this process may run on: its affinity mask, which its cpuset already cuts.
#[must_use]
pub fn allowed(files: &Files) -> Option<BTreeSet<u32>> {
    let mut allowed = own_threads::allowed()?;
    // The kernel keeps init, and so all its descendants, off isolated CPUs. Root may still use
    // those within its cpuset.
    if rustix::process::geteuid().is_root() {
        let isolated = optional_list(files, &format!("{DIRECTORY}/isolated"));
        let cpuset = own_cpuset().filter(|_| !isolated.is_empty());
        allowed.extend(isolated.intersection(&cpuset.unwrap_or_default()));
    }
    Some(allowed)
}

/// The CPUs of this process's own cgroup.
fn own_cpuset() -> Option<BTreeSet<u32>> {
    let found = Hierarchies::read(Path::new("/proc"), None).ok()?;
    let (home, file) = match found.v1.get(&Controller::Cpuset) {
        Some(home) => (home, "cpuset.effective_cpus"),
        None => (found.v2.as_ref()?, "cpuset.cpus.effective"),
    };
    // Not every cgroup has this file, so use the nearest ancestor that does.
    let mut groups = home.base.ancestors();
    let text = groups.find_map(|at| std::fs::read_to_string(at.join(file)).ok())?;
    parse_list(&text).ok()
}
