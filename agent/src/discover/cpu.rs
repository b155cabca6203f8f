//! Reads the CPU topology from sysfs. It enumerates every CPU and assumes no symmetry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mete_model::topology::CoreKind;

use super::files::Files;
use super::{Core, DiscoverError};
use crate::cgroup::{Controller, Hierarchies, own_threads};
use crate::cpu_list::{format_list, parse_list};

const FOLDER: &str = "sys/devices/system/cpu";

pub(super) const ONLINE: &str = "sys/devices/system/cpu/online";

pub(super) const NODES: &str = "sys/devices/system/node/online";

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
    let online = required_list(files, ONLINE)?;
    // Some machines lack this file; online CPUs are always present.
    let mut present = optional_list(files, &format!("{FOLDER}/present"));
    present.extend(&online);
    let known = Known {
        isolated: optional_list(files, &format!("{FOLDER}/isolated")),
        nodes: numa_nodes(files),
        performance: optional_list(files, "sys/devices/cpu_core/cpus"),
        efficient: ["cpu_atom", "cpu_lowpower"]
            .iter()
            .flat_map(|kind| optional_list(files, &format!("sys/devices/{kind}/cpus")))
            .collect(),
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
    performance: BTreeSet<u32>,
    efficient: BTreeSet<u32>,
}

fn core(files: &Files, cpu: u32, known: &Known) -> Core {
    let folder = format!("{FOLDER}/cpu{cpu}");
    let number = |file: &str| files.number(&format!("{folder}/topology/{file}"));
    let list = |file: &str| optional_list(files, &format!("{folder}/topology/{file}"));
    let mut siblings = list("thread_siblings_list");
    if siblings.is_empty() {
        siblings = list("core_cpus_list");
    }
    siblings.retain(|sibling| known.online.contains(sibling));
    siblings.insert(cpu);
    Core {
        cpu,
        numa_node: known.nodes.get(&cpu).copied(),
        package: number("physical_package_id").unwrap_or(0),
        die: number("die_id").unwrap_or(0),
        // Without a core id each CPU is a core of its own.
        core: number("core_id").unwrap_or(cpu),
        siblings: siblings.into_iter().collect(),
        cache: last_cache(files, &folder),
        kind: match (
            known.performance.contains(&cpu),
            known.efficient.contains(&cpu),
        ) {
            (true, _) => CoreKind::Performance,
            (false, true) => CoreKind::Efficient,
            (false, false) => CoreKind::Plain,
        },
        isolated: known.isolated.contains(&cpu),
    }
}

/// The lowest CPU that shares the last-level cache.
fn last_cache(files: &Files, folder: &str) -> Option<u32> {
    let caches = files.names(&format!("{folder}/cache")).into_iter();
    let caches = caches.filter(|name| name.starts_with("index"));
    let level = |name: &String| {
        let level: u32 = files.number(&format!("{folder}/cache/{name}/level"))?;
        let kind = files.read(&format!("{folder}/cache/{name}/type")).ok()?;
        (kind.trim() != "Instruction").then_some(level)
    };
    let last = caches
        .filter_map(|name| Some((level(&name)?, name)))
        .max()?;
    let shared = optional_list(files, &format!("{folder}/cache/{}/shared_cpu_list", last.1));
    shared.first().copied()
}

/// Fills gaps in the cache data: the threads of a core share a cache, and where sysfs lists no
/// cache, a die shares one.
fn fill_caches(cores: &mut [Core]) {
    let mut by_core: BTreeMap<Vec<u32>, u32> = BTreeMap::new();
    let mut by_die: BTreeMap<(u32, u32), u32> = BTreeMap::new();
    for core in cores.iter() {
        let die = by_die.entry((core.package, core.die)).or_insert(core.cpu);
        let cache = core.cache.unwrap_or(*die);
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
    for node in optional_list(files, NODES) {
        for cpu in optional_list(
            files,
            &format!("sys/devices/system/node/node{node}/cpulist"),
        ) {
            nodes.insert(cpu, node);
        }
    }
    nodes
}

fn required_list(files: &Files, name: &str) -> Result<BTreeSet<u32>, DiscoverError> {
    let text = files.read(name);
    let text = text.map_err(|source| files.unreadable(name, source))?;
    let expected = "a list of CPUs such as 0-3,8";
    parse_list(&text).map_err(|piece| files.strange(name, &piece, expected))
}

/// Reads a list, treating a missing or invalid file as empty.
pub(super) fn optional_list(files: &Files, name: &str) -> BTreeSet<u32> {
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
        let isolated = optional_list(files, &format!("{FOLDER}/isolated"));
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
