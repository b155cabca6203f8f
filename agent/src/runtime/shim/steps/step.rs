//! One running step on this node: its cgroup and its usage.

use mete_model::details::{StepRecord, StepState};

use crate::cgroup::{CgroupStats, Isolation, MemoryPeak, TaskCgroup};
use crate::runtime::records::now_ms;

const MAX_NAME_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Step {
    record: StepRecord,
    cgroup: TaskCgroup,
    peak: MemoryPeak,
    /// The run's count when the step began.
    pub(super) earlier_oom_kills: u64,
}

impl Step {
    pub(super) fn new(mut record: StepRecord, cgroup: TaskCgroup, earlier_oom_kills: u64) -> Self {
        let name = &mut record.name;
        name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
        (record.state, record.exit) = (StepState::Running, None);
        (record.started_ms, record.ended_ms) = (now_ms(), 0);
        record.nodes = Vec::new();
        Self {
            record,
            cgroup,
            peak: MemoryPeak::default(),
            earlier_oom_kills,
        }
    }

    pub(super) fn sample_memory(&mut self, isolation: &Isolation) {
        self.peak.sample(isolation, &self.cgroup);
    }

    /// The record with the usage so far.
    pub(super) fn measure(&mut self, isolation: &Isolation) -> (StepRecord, CgroupStats) {
        let mut stats = isolation.stats(&self.cgroup);
        self.sample_memory(isolation);
        self.peak.apply(&mut stats);
        let mut record = self.record.clone();
        record.cpu_ms = stats.cpu_ns / 1_000_000;
        record.memory_peak_bytes = stats.memory_peak_bytes;
        record.task_memory_peak_bytes = stats.memory_peak_bytes / u64::from(record.tasks.max(1));
        (record, stats)
    }

    /// The final record. `reported` has the outcome, and the usage for a node without cgroups.
    pub(super) fn end(
        mut self,
        isolation: &Isolation,
        reported: &StepRecord,
    ) -> (StepRecord, CgroupStats, TaskCgroup) {
        let (mut record, stats) = self.measure(isolation);
        (record.exit, record.ended_ms) = (reported.exit, now_ms());
        record.state = if stats.oom_kills > 0 {
            StepState::OutOfMemory
        } else if reported.state == StepState::Running {
            StepState::Failed
        } else {
            reported.state
        };
        if stats.cpu_ns == 0 {
            record.cpu_ms = reported.cpu_ms;
        }
        if stats.memory_peak_bytes == 0 {
            record.memory_peak_bytes = reported.memory_peak_bytes;
            record.task_memory_peak_bytes = reported.memory_peak_bytes;
        }
        (record, stats, self.cgroup)
    }
}
