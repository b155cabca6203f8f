//! One running step on this node: its cgroup and its usage.

use mete_model::Exit;
use mete_model::task::{StepRecord, StepState};
use rustix::process::Signal;

use super::super::processes::{descendants, signal_each};
use crate::cgroup::{CgroupStats, Isolation, MemoryMeter, OomClues, TaskCgroup};
use crate::runtime::records::now_ms;

const MAX_NAME_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Step {
    record: StepRecord,
    cgroup: TaskCgroup,
    /// The parent of its tasks.
    helper: u32,
    pub(super) memory: MemoryMeter,
    /// The run's count when the step began.
    pub(super) earlier_oom_kills: u64,
}

impl Step {
    pub(super) fn new(
        mut record: StepRecord,
        cgroup: TaskCgroup,
        helper: u32,
        earlier_oom_kills: u64,
    ) -> Self {
        let name = &mut record.name;
        name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
        (record.state, record.exit) = (StepState::Running, None);
        (record.started_ms, record.ended_ms) = (now_ms(), 0);
        record.nodes = Vec::new();
        Self {
            memory: MemoryMeter::new(Some(record.memory_bytes).filter(|bytes| *bytes > 0)),
            record,
            cgroup,
            helper,
            earlier_oom_kills,
        }
    }

    pub(super) fn sample_memory(&mut self, isolation: &Isolation) {
        let helper = self.helper;
        let untracked = || descendants(helper).into_keys().collect();
        if self.memory.sample(isolation, &self.cgroup, untracked) {
            signal_each(descendants(helper), Signal::KILL);
        }
    }

    /// The record with the usage so far.
    pub(super) fn measure(
        &mut self,
        isolation: &Isolation,
        clues: OomClues,
    ) -> (StepRecord, CgroupStats) {
        let mut stats = isolation.stats(&self.cgroup);
        self.memory.correct(&mut stats, clues);
        let mut record = self.record.clone();
        record.cpu_ms = stats.cpu_ns / 1_000_000;
        record.memory_peak_bytes = stats.memory_peak_bytes;
        let mean = stats.memory_peak_bytes / u64::from(record.tasks.max(1));
        let largest_process = self.memory.peak.process.min(stats.memory_peak_bytes);
        record.task_memory_peak_bytes = mean.max(largest_process);
        (record, stats)
    }

    /// The final record. `reported` has the outcome, and the rusage of the tasks.
    pub(super) fn end(
        mut self,
        isolation: &Isolation,
        reported: &StepRecord,
    ) -> (StepRecord, CgroupStats, TaskCgroup) {
        let clues = OomClues {
            was_killed: reported.exit == Some(Exit::Signal(9)),
            is_reported: false,
        };
        let peak = &mut self.memory.peak;
        peak.add_reaped(reported.memory_peak_bytes, self.helper);
        let (mut record, stats) = self.measure(isolation, clues);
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
        (record, stats, self.cgroup)
    }
}
