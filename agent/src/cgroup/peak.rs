//! Estimates a run's peak memory without the page cache.
//!
//! The kernel's high-water mark includes the cache, and sampling misses short spikes. The estimate
//! is therefore the mark minus the largest cache sampled, but at least the largest usage sampled.

use super::{CgroupStats, Controller, Isolation, OutOfMemory, TaskCgroup};

const PAGE_BYTES: u64 = 4096;

/// The largest samples of a cgroup's memory, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MemoryPeak {
    /// Anonymous and shared memory.
    pub(crate) held: u64,
    /// The rest: the page cache and kernel memory, which is mostly caches too.
    pub(crate) cache: u64,
}

impl MemoryPeak {
    pub(crate) fn sample(&mut self, isolation: &Isolation, cgroup: &TaskCgroup) {
        let usage = || {
            let file = match cgroup.v1.get(&Controller::Memory) {
                Some(own) => own.directory.join("memory.usage_in_bytes"),
                None => cgroup.v2.as_ref()?.join("memory.current"),
            };
            isolation.files.read(&file).ok()?.trim().parse::<u64>().ok()
        };
        if let Some((usage, held)) = usage().zip(isolation.memory_held(cgroup)) {
            self.held = self.held.max(held);
            self.cache = self.cache.max(usage.saturating_sub(held));
        }
    }

    /// Replaces the kernel's mark with the estimate. Take a last sample first.
    pub(crate) fn apply(self, stats: &mut CgroupStats) {
        // Before it kills at a limit, the kernel has dropped the cache.
        let cache = match stats.out_of_memory() {
            Some(OutOfMemory::OwnLimit | OutOfMemory::GroupLimit) => 0,
            Some(OutOfMemory::Node) | None => self.cache,
        };
        // Zero would mean unknown, although a short run's whole mark can be cache.
        let mark = stats.memory_peak_bytes;
        let least = self.held.max(mark.min(PAGE_BYTES));
        stats.memory_peak_bytes = mark.saturating_sub(cache).max(least);
    }
}
