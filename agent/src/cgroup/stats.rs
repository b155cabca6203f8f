//! The usage and limit counters of a run's cgroup.

use mete_model::task::Stalls;

use super::{Controller, Isolation, TaskCgroup, files};

/// A run's cgroup counters; 0 means none or unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupStats {
    /// CPU time of all its processes, nanoseconds.
    pub cpu_ns: u64,
    /// Peak memory in bytes. As read from the kernel, it still includes the page cache.
    pub memory_peak_bytes: u64,
    /// Time kept waiting by its CPU limit, nanoseconds.
    pub throttled_ns: u64,
    /// Processes killed for lack of memory.
    pub oom_kills: u64,
    /// Times its own memory limit was reached.
    pub memory_limit_hits: u64,
    /// Times its group's memory limit was reached.
    pub group_limit_hits: u64,
    /// Forks refused by its process limit.
    pub pids_limit_hits: u64,
    /// Huge pages refused by its limits.
    pub pages_limit_hits: u64,
    /// `None` without a v2 cgroup, or if the kernel has no pressure stall information.
    pub stalls: Option<Stalls>,
}

impl CgroupStats {
    /// Why processes were killed for lack of memory, if any were.
    #[must_use]
    pub fn out_of_memory(&self) -> Option<OutOfMemory> {
        if self.oom_kills == 0 {
            None
        } else if self.memory_limit_hits > 0 {
            Some(OutOfMemory::OwnLimit)
        } else if self.group_limit_hits > 0 {
            Some(OutOfMemory::GroupLimit)
        } else {
            Some(OutOfMemory::Node)
        }
    }
}

/// Whose memory ran out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutOfMemory {
    /// The run's own limit; code `OUT_OF_MEMORY`.
    OwnLimit,
    /// Its group's limit; code `OUT_OF_MEMORY`.
    GroupLimit,
    /// The node's; code `NODE_OUT_OF_MEMORY`.
    Node,
}

impl Isolation {
    /// Reads the cgroup's counters.
    #[must_use]
    pub fn stats(&self, cgroup: &TaskCgroup) -> CgroupStats {
        let mut stats = self.usage(cgroup);
        self.add_limit_hits(cgroup, &mut stats);
        stats
    }

    /// The counters that are reported for a run that succeeds, which are half of the files.
    pub(crate) fn usage(&self, cgroup: &TaskCgroup) -> CgroupStats {
        let mut stats = CgroupStats {
            stalls: self.stalls(cgroup),
            ..CgroupStats::default()
        };
        self.versions()
            .for_each(|version| version.read_usage(cgroup, &mut stats));
        stats
    }

    /// Adds the other counters, which explain a failure.
    pub(crate) fn add_limit_hits(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats) {
        self.versions()
            .for_each(|version| version.read_limit_hits(cgroup, stats));
    }

    /// The cgroup of a process, a container group or a kubelet's pod, by the name of its run.
    pub(crate) fn cgroup_of(&self, run: &str) -> Option<TaskCgroup> {
        let registry = self.registry.lock();
        let Some(grant) = registry.kubelet.grants.get(run) else {
            return registry.first_in_group(run);
        };
        let uid = grant.uid.clone();
        drop(registry);
        self.kubelet_pod_cgroup(&uid)
    }

    /// The stall times of a cgroup and its children. They need no controller, so a hybrid host has
    /// them too.
    pub(crate) fn stalls(&self, cgroup: &TaskCgroup) -> Option<Stalls> {
        let total_ms = |file| {
            let text = self.files.read(&cgroup.v2.as_ref()?.join(file)).ok()?;
            let line = text.lines().find(|line| line.starts_with("some "))?;
            let total_us: u64 = line.rsplit_once("total=")?.1.parse().ok()?;
            Some(total_us / 1000)
        };
        Some(Stalls::new(
            total_ms("cpu.pressure")?,
            total_ms("memory.pressure")?,
            total_ms("io.pressure")?,
        ))
    }

    /// The CPU time of a cgroup and its children, without the other reads of [`Self::stats`].
    pub(crate) fn cpu_ns(&self, cgroup: &TaskCgroup) -> Option<u64> {
        if let Some(own) = cgroup.v1.get(&Controller::Cpuacct).filter(|it| it.owned) {
            let text = self.files.read(&own.directory.join("cpuacct.usage")).ok()?;
            return text.trim().parse().ok();
        }
        let text = self
            .files
            .read(&cgroup.v2.as_ref()?.join("cpu.stat"))
            .ok()?;
        files::keyed(&text, "usage_usec")?.checked_mul(1000)
    }
}
