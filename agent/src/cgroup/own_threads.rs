//! Keeps the agent's own threads off exclusive cores with `sched_setaffinity`.
//!
//! Otherwise the kernel would run them there when every other CPU is busy. [`allowed`] still
//! includes the avoided cores, so they remain in the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

type Cpus = BTreeSet<u32>;

/// The cores of tasks, by agent: several may be in one process.
static AVOIDED: Mutex<BTreeMap<u64, Cpus>> = Mutex::new(BTreeMap::new());
static AGENTS: AtomicU64 = AtomicU64::new(0);

/// One agent's exclusive cores. Dropping it lets the process use them again.
#[derive(Debug)]
pub struct OwnThreads(u64);

impl OwnThreads {
    /// Starts without exclusive cores.
    #[must_use]
    pub fn new() -> Self {
        Self(AGENTS.fetch_add(1, Ordering::Relaxed))
    }

    /// Moves all threads off `cores`, and lets them use the cores that were avoided before.
    pub(super) fn avoid(&self, cores: Cpus) {
        let mut left = AVOIDED.lock();
        if left.get(&self.0).is_none_or(Cpus::is_empty) && cores.is_empty() {
            return;
        }
        let Some(all) = with(&left) else {
            return;
        };
        left.insert(self.0, cores);
        let taken: Cpus = left.values().flatten().copied().collect();
        let own: Cpus = all.difference(&taken).copied().collect();
        // Use all CPUs if none would remain.
        let own = set(if own.is_empty() { &all } else { &own });
        // A thread that starts meanwhile inherits its creator's mask.
        for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten() {
            let name = thread
                .ok()
                .and_then(|thread| thread.file_name().into_string().ok());
            let thread = name.and_then(|name| Pid::from_raw(name.parse().ok()?));
            if let Some(thread) = thread {
                let _has_ended = sched_setaffinity(Some(thread), &own);
            }
        }
    }
}

impl Default for OwnThreads {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for OwnThreads {
    fn drop(&mut self) {
        self.avoid(Cpus::new());
        AVOIDED.lock().remove(&self.0);
    }
}

/// The CPUs that this process may use, including those that it avoids.
pub(crate) fn allowed() -> Option<Cpus> {
    with(&AVOIDED.lock())
}

/// Sets another process's affinity to all allowed CPUs.
pub(crate) fn share_with(process: u32) {
    let process = i32::try_from(process).ok().and_then(Pid::from_raw);
    if let (Some(process), Some(all)) = (process, allowed()) {
        let _has_ended = sched_setaffinity(Some(process), &set(&all));
    }
}

fn with(left: &BTreeMap<u64, Cpus>) -> Option<Cpus> {
    let mask = sched_getaffinity(None).ok()?;
    let now = (0..CpuSet::MAX_CPU).filter(|cpu| mask.is_set(*cpu));
    let now = now.filter_map(|cpu| u32::try_from(cpu).ok());
    Some(now.chain(left.values().flatten().copied()).collect())
}

fn set(cpus: &Cpus) -> CpuSet {
    let mut set = CpuSet::new();
    let cpus = cpus.iter().filter_map(|cpu| usize::try_from(*cpu).ok());
    cpus.filter(|cpu| *cpu < CpuSet::MAX_CPU)
        .for_each(|cpu| set.set(cpu));
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_shrinks_and_recovers() {
        let all = allowed().expect("a set");
        let Some(last) = all.last().copied().filter(|_| all.len() > 1) else {
            return;
        };
        let cpu_count = || sched_getaffinity(None).expect("a set").count();
        let before = cpu_count();
        let own = OwnThreads::new();
        own.avoid([last].into());
        assert_eq!(cpu_count(), before - 1);
        assert_eq!(allowed().as_ref(), Some(&all), "it is still counted");
        own.avoid(all.clone());
        assert_eq!(cpu_count(), before, "there is nowhere else");
        own.avoid([last].into());
        drop(own);
        assert_eq!(cpu_count(), before);
    }
}
