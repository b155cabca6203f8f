//! A run's peak memory without the page cache.
//!
//! The cgroup's high-water mark includes cache that may be gone before any sample sees it, so it
//! only serves as an upper bound. The peak is the larger of two lower bounds: the largest sample of
//! the whole run, and the high-water mark of its largest process, which catches short spikes.

use super::process::ProcessMemory;
use crate::cgroup::{CgroupStats, Isolation, TaskCgroup};

const PAGE_BYTES: u64 = 4096;
/// The kernel counts resident pages in batches, so two readings may differ by this much.
const COUNTER_ERROR: u64 = 1 << 20;

/// The largest figures so far, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MemoryPeak {
    /// The anonymous and shared memory of all processes together.
    held: u64,
    /// The high-water mark of one process, less `mapped`.
    pub(crate) process: u64,
    /// The page cache that one process had mapped, which its high-water mark includes.
    pub(crate) mapped: u64,
}

impl MemoryPeak {
    /// Continues from recorded values of [`Self::bytes`] and `mapped`.
    pub(crate) fn resume(bytes: u64, mapped: u64) -> Self {
        Self {
            held: 0,
            process: bytes,
            mapped,
        }
    }

    pub(crate) fn bytes(self) -> u64 {
        self.held.max(self.process)
    }

    /// Samples a cgroup, without what a [`super::MemoryMeter`] does besides.
    pub(crate) fn sample(&mut self, isolation: &Isolation, cgroup: &TaskCgroup) {
        let pids = isolation.processes(cgroup).ok().flatten();
        let processes = ProcessMemory::of(&pids.unwrap_or_default());
        self.add(isolation.memory_held(cgroup).unwrap_or(0), &processes);
    }

    pub(super) fn add(&mut self, held: u64, processes: &[ProcessMemory]) {
        self.add_held(held);
        for process in processes {
            self.mapped = self.mapped.max(process.mapped);
            self.add_max_rss(process.max_rss);
        }
    }

    pub(crate) fn add_held(&mut self, bytes: u64) {
        self.held = self.held.max(bytes);
    }

    /// Adds the largest `ru_maxrss` of the children that `parent` has reaped, in bytes. A child
    /// has its parent's pages until it executes, so a figure that these explain says nothing.
    pub(crate) fn add_reaped(&mut self, max_rss: u64, parent: u32) {
        let inherited = ProcessMemory::read(parent).map_or(0, |it| it.max_rss);
        if max_rss > inherited + COUNTER_ERROR {
            self.add_max_rss(max_rss);
        }
    }

    fn add_max_rss(&mut self, bytes: u64) {
        self.process = self.process.max(bytes.saturating_sub(self.mapped));
    }

    /// Replaces the cgroup's high-water mark, if it has one, with the peak.
    pub(crate) fn apply(self, stats: &mut CgroupStats) {
        let process = match stats.memory_peak_bytes {
            0 => self.process,
            // Zero would mean unknown, although the run was only too short for a sample.
            mark => self.process.max(PAGE_BYTES).min(mark),
        };
        stats.memory_peak_bytes = self.held.max(process);
    }
}
