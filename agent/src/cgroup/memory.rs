//! Watches the memory of a run or a job step: its peak, the cause of a kill, and its limit where no
//! controller enforces that.

mod oom;
mod peak;
mod process;

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::oom::OomClues;
use self::oom::OomWatch;
pub(crate) use self::peak::MemoryPeak;
use self::process::ProcessMemory;
use super::{CgroupStats, Isolation, OutOfMemory, TaskCgroup};

/// The interval between samples is a quarter of the run's age, within these bounds. So a short run
/// is sampled often, and a start not at all.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// The upper bound if only the samples enforce the limit.
const MAX_ENFORCING_INTERVAL: Duration = Duration::from_millis(500);
/// An interval is at least this many times the CPU time of the last sample.
const COST_FACTOR: u32 = 20;
/// The kernel charges pages in batches, so it may kill this far below a limit.
const LIMIT_SLACK: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct MemoryMeter {
    pub(crate) limit: Option<u64>,
    pub(crate) peak: MemoryPeak,
    /// A sample has found more than the limit.
    pub(crate) has_exceeded: bool,
    /// When to take the next sample.
    pub(crate) due: Instant,
    began: Instant,
    oom: OomWatch,
}

impl MemoryMeter {
    pub(crate) fn new(limit: Option<u64>) -> Self {
        let began = Instant::now();
        Self {
            limit,
            peak: MemoryPeak::default(),
            has_exceeded: false,
            due: began + MIN_INTERVAL,
            began,
            oom: OomWatch::default(),
        }
    }

    /// Counts the run's age from now, when its command starts.
    pub(crate) fn begin(&mut self) {
        self.began = Instant::now();
        self.due = self.began + MIN_INTERVAL;
    }

    /// Takes a sample. `untracked` lists the processes if no cgroup does.
    ///
    /// Returns true if they exceed a limit that no controller enforces: the caller must kill them.
    #[must_use]
    pub(crate) fn sample(
        &mut self,
        isolation: &Isolation,
        cgroup: &TaskCgroup,
        untracked: impl FnOnce() -> Vec<u32>,
    ) -> bool {
        let cpu_before = thread_cpu_time();
        let pids = isolation.processes(cgroup).ok().flatten();
        let processes = ProcessMemory::of(&pids.unwrap_or_else(untracked));
        let counted = isolation.memory_held(cgroup);
        let held = counted.unwrap_or_else(|| self.measure(&processes));
        self.peak.add(held, &processes);
        self.oom.sample(isolation, cgroup, counted.is_some());

        let enforced = self.limit.filter(|_| counted.is_none());
        let longest = enforced.map_or(MAX_INTERVAL, |_| MAX_ENFORCING_INTERVAL);
        let interval = (self.began.elapsed() / 4).clamp(MIN_INTERVAL, longest);
        let cost = thread_cpu_time().saturating_sub(cpu_before);
        self.due = Instant::now() + interval.max(cost * COST_FACTOR);

        let is_over = enforced.is_some_and(|limit| held > limit);
        self.has_exceeded |= is_over;
        is_over
    }

    /// What the processes hold together, or 0 if that can neither raise the peak nor exceed the
    /// limit. This spares most samples a walk through the page tables.
    fn measure(&self, processes: &[ProcessMemory]) -> u64 {
        let limit = self.limit.unwrap_or(u64::MAX);
        if processes.iter().map(|it| it.held).sum::<u64>() <= self.peak.bytes().min(limit) {
            return 0;
        }
        match process::held_together(processes) {
            // A process that maps shared memory during the walk gets a share that the ones before
            // it have not given up, so a kill needs a second opinion.
            first if first > limit => first.min(process::held_together(processes)),
            first => first,
        }
    }

    /// Corrects a cgroup's counters: adds the kills that they miss, and takes the page cache out of
    /// the limit hits and the peak.
    pub(crate) fn correct(&mut self, stats: &mut CgroupStats, clues: OomClues) {
        self.oom.attribute(stats, clues);
        if self.has_exceeded {
            stats.oom_kills = stats.oom_kills.max(1);
            stats.memory_limit_hits = stats.memory_limit_hits.max(1);
        }
        let mark = stats.memory_peak_bytes;
        let is_full = |limit: u64| mark > 0 && mark.saturating_add(LIMIT_SLACK) >= limit;
        // Before it kills at a limit, the kernel has dropped the cache, so its mark is right.
        if stats.out_of_memory() != Some(OutOfMemory::OwnLimit) || !self.limit.is_some_and(is_full)
        {
            self.peak.apply(stats);
        }
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
