//! Reads the machine's memory, NUMA nodes and huge page pools, and this process's memory limit.

use std::path::Path;

use super::cpu::{node_cpus, node_ids};
use super::files::Files;
use super::{DiscoverError, Memory, NumaNode, PagePool};
use crate::cgroup::{Controller, Hierarchies};

const MEMINFO: &str = "proc/meminfo";

/// v1 writes "no limit" as the largest number of whole pages.
const V1_UNLIMITED: u64 = i64::MAX as u64 / 2;

/// Reads the memory. `limited_by` is the procfs in which to find this process's cgroups, or `None`
/// for a fixture.
///
/// # Errors
/// `meminfo` is missing or names no total.
pub fn read(files: &Files, limited_by: Option<&Path>) -> Result<Memory, DiscoverError> {
    Ok(Memory {
        machine_bytes: machine_bytes(files)?,
        limit_bytes: limited_by.and_then(cgroup_limit),
        nodes: nodes(files),
        pages: pools(files),
    })
}

pub(super) fn machine_bytes(files: &Files) -> Result<u64, DiscoverError> {
    let text = files.read(MEMINFO);
    let text = text.map_err(|source| files.unreadable(MEMINFO, source))?;
    total(&text).ok_or_else(|| {
        let expected = "a line such as \"MemTotal: 16384 kB\"";
        files.invalid_content(MEMINFO, text.lines().next().unwrap_or_default(), expected)
    })
}

impl Memory {
    /// What this process may use: all ordinary memory, or what a limit of its cgroup leaves of it.
    #[must_use]
    pub fn usable_bytes(&self) -> u64 {
        let ordinary = self.ordinary_bytes();
        self.limit_bytes
            .map_or(ordinary, |limit| limit.min(ordinary))
    }

    /// The memory that is neither in huge page pools nor on a device, saturating at zero.
    #[must_use]
    pub fn ordinary_bytes(&self) -> u64 {
        let pooled = self.pages.iter().map(PagePool::bytes);
        let devices = self.nodes.iter().filter(|node| !self.is_ordinary(node));
        // Pages on devices are part of the device's memory.
        let on_devices =
            devices.map(|node| node.total_bytes.saturating_sub(self.pooled(node.node)));
        let on_devices = pooled.chain(on_devices).fold(0, u64::saturating_add);
        self.machine_bytes.saturating_sub(on_devices)
    }

    /// The ordinary memory of one NUMA node.
    #[must_use]
    pub fn ordinary_bytes_of(&self, node: &NumaNode) -> u64 {
        if self.is_ordinary(node) {
            node.total_bytes.saturating_sub(self.pooled(node.node))
        } else {
            0
        }
    }

    fn pooled(&self, node: u32) -> u64 {
        let pools = self.pages.iter().filter(|pool| pool.node == node);
        pools.map(PagePool::bytes).fold(0, u64::saturating_add)
    }

    /// Memory without CPUs belongs to a device, unless no CPU of the machine has any at all.
    fn is_ordinary(&self, node: &NumaNode) -> bool {
        let mut nodes = self.nodes.iter();
        node.has_cpus || !nodes.any(|node| node.has_cpus && node.total_bytes > 0)
    }
}

impl PagePool {
    fn bytes(&self) -> u64 {
        self.total.saturating_mul(self.size_bytes)
    }
}

/// The kB number after `MemTotal:`, in a machine's or in a node's meminfo, as bytes.
fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find(|line| line.contains("MemTotal:"))?;
    let (_, amount) = line.split_once("MemTotal:")?;
    let kilobytes: u64 = amount.split_whitespace().next()?.parse().ok()?;
    kilobytes.checked_mul(1024)
}

fn nodes(files: &Files) -> Vec<NumaNode> {
    let ids = node_ids(files).into_iter();
    ids.map(|node| {
        let directory = node_directory(node);
        let read = |file: &str| {
            files
                .read(&format!("{directory}/{file}"))
                .unwrap_or_default()
        };
        let distances = read("distance");
        let distances = distances.split_whitespace().map(str::parse);
        // A socket whose CPUs are all offline still has them, and its memory is like any other.
        let is_offline_cpu = |name: &String| {
            let number = name.strip_prefix("cpu").map(str::parse::<u32>);
            matches!(number, Some(Ok(_)))
                && files.read(&format!("{directory}/{name}/online")).is_ok()
        };
        NumaNode {
            node,
            has_cpus: !node_cpus(files, node).is_empty()
                || files.names(&directory).iter().any(is_offline_cpu),
            total_bytes: total(&read("meminfo")).unwrap_or(0),
            distances: distances.collect::<Result<_, _>>().unwrap_or_default(),
        }
    })
    .collect()
}

fn node_directory(node: u32) -> String {
    format!("sys/devices/system/node/node{node}")
}

/// Pools of huge pages: by NUMA node, or all on node 0 where the kernel names none.
pub(super) fn pools(files: &Files) -> Vec<PagePool> {
    let nodes = node_ids(files);
    let directories: Vec<(u32, String)> = if nodes.is_empty() {
        vec![(0, "sys/kernel/mm/hugepages".to_owned())]
    } else {
        let nodes = nodes.into_iter();
        nodes
            .map(|node| (node, format!("{}/hugepages", node_directory(node))))
            .collect()
    };
    let pools = directories.into_iter().flat_map(|(node, directory)| {
        let sizes = files.names(&directory).into_iter();
        sizes.filter_map(move |name| {
            let size = name.strip_prefix("hugepages-")?.strip_suffix("kB")?;
            let size: u64 = size.parse().ok()?;
            let number = |file: &str| files.number(&format!("{directory}/{name}/{file}"));
            let total: u64 = number("nr_hugepages")?;
            Some(PagePool {
                node,
                size_bytes: size.checked_mul(1024)?,
                total,
                free: number("free_hugepages").unwrap_or(total).min(total),
            })
        })
    });
    let mut pools: Vec<PagePool> = pools.collect();
    subtract_reserved(files, &mut pools);
    pools.sort_by_key(|pool| (pool.node, pool.size_bytes));
    pools
}

/// Subtracts reserved huge pages from the free ones. The kernel counts them as free until they are
/// touched, and does not say which node they come from.
fn subtract_reserved(files: &Files, pools: &mut [PagePool]) {
    pools.sort_by_key(|pool| (pool.size_bytes, std::cmp::Reverse(pool.free)));
    for of_size in pools.chunk_by_mut(|one, next| one.size_bytes == next.size_bytes) {
        let size = of_size.first().map_or(0, |pool| pool.size_bytes / 1024);
        let file = format!("sys/kernel/mm/hugepages/hugepages-{size}kB/resv_hugepages");
        let mut reserved: u64 = files.number(&file).unwrap_or(0);
        for pool in of_size {
            let part = reserved.min(pool.free);
            pool.free = pool.free.saturating_sub(part);
            reserved = reserved.saturating_sub(part);
        }
    }
}

/// The lowest memory limit on this process, from its own cgroup up to the mount.
fn cgroup_limit(procfs: &Path) -> Option<u64> {
    let found = Hierarchies::read(procfs, None).ok()?;
    let v1 = found.v1.get(&Controller::Memory);
    let (home, file) = match v1 {
        Some(home) => (home, "memory.limit_in_bytes"),
        None => (found.v2.as_ref()?, "memory.max"),
    };
    home.base
        .ancestors()
        .take_while(|at| at.starts_with(&home.mount))
        .filter_map(|at| std::fs::read_to_string(at.join(file)).ok())
        .filter_map(|text| text.trim().parse().ok())
        .filter(|limit| *limit < V1_UNLIMITED)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_meminfo_formats() {
        assert_eq!(
            total("MemTotal:       16 kB\nMemFree: 1 kB\n"),
            Some(16 * 1024)
        );
        assert_eq!(total("\nNode 0 MemTotal:       32 kB\n"), Some(32 * 1024));
        assert_eq!(total("MemTotal: many kB\n"), None);
        assert_eq!(total("MemTotal: 99999999999999999999 kB\n"), None);
    }
}
