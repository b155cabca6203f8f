//! The records of a run's job steps.

use crate::Exit;

/// The oldest records are dropped beyond this [size](Steps::size), which is about 1,000 of them.
const MAX_SIZE: usize = 56 << 10;

/// The steps of a run, or of all runs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Steps {
    /// In the order of their ids.
    pub records: Vec<StepRecord>,
    /// How many further steps have no record.
    pub omitted: u32,
}

/// One step. Amounts and usage are totals over its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct StepRecord {
    /// Its number within the job, from 0.
    pub id: u32,
    /// The name that the user gave, or the program's.
    pub name: String,
    /// Whether it runs, or how it ended.
    pub state: StepState,
    /// The highest exit status of its tasks.
    pub exit: Option<Exit>,
    /// In Unix milliseconds.
    pub started_ms: u64,
    /// 0 while it runs.
    pub ended_ms: u64,
    /// The positions of its nodes in the job. Empty in the record of a single run.
    pub nodes: Vec<u32>,
    /// The number of tasks.
    pub tasks: u32,
    /// The CPUs that it reserved.
    pub cpus: u32,
    /// The GPUs that it reserved.
    pub gpus: u32,
    /// Its own memory limit; 0 = only the job's.
    pub memory_bytes: u64,
    /// CPU time.
    pub cpu_ms: u64,
    /// Peak memory, without the page cache.
    pub memory_peak_bytes: u64,
    /// The highest of each node's peak divided by its tasks.
    pub task_memory_peak_bytes: u64,
}

/// A step on several nodes has the greatest of their states.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum StepState {
    /// All tasks exited with 0.
    Completed,
    /// A task did not.
    Failed,
    /// It was stopped from outside.
    Cancelled,
    /// It reached its own time limit.
    Timeout,
    /// The process that supervised its tasks died.
    Lost,
    /// The kernel killed one of its processes.
    OutOfMemory,
    /// It has not ended.
    #[default]
    Running,
}

impl StepRecord {
    fn size(&self) -> usize {
        let nodes = self.nodes.len().saturating_mul(2);
        self.name.len().saturating_add(nodes).saturating_add(48)
    }

    fn add(&mut self, other: Self) {
        self.state = self.state.max(other.state);
        self.exit = self.exit.max(other.exit);
        self.started_ms = self.started_ms.min(other.started_ms);
        self.ended_ms = if self.state == StepState::Running {
            0
        } else {
            self.ended_ms.max(other.ended_ms)
        };
        self.nodes.extend(other.nodes);
        self.tasks = self.tasks.saturating_add(other.tasks);
        self.cpus = self.cpus.saturating_add(other.cpus);
        self.gpus = self.gpus.saturating_add(other.gpus);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.cpu_ms = self.cpu_ms.saturating_add(other.cpu_ms);
        self.memory_peak_bytes = (self.memory_peak_bytes).saturating_add(other.memory_peak_bytes);
        self.task_memory_peak_bytes = self
            .task_memory_peak_bytes
            .max(other.task_memory_peak_bytes);
    }
}

impl Steps {
    /// Combines the steps of a job's runs, each given with its position in the job.
    #[must_use]
    pub fn of_runs(runs: impl IntoIterator<Item = (usize, Self)>) -> Self {
        let mut all = Self::default();
        for (position, run) in runs {
            all.omitted = all.omitted.max(run.omitted);
            for mut record in run.records {
                record.nodes = Vec::from_iter(u32::try_from(position));
                all.insert(record);
            }
        }
        all.trim();
        all
    }

    /// Adds a record, or combines it with the one that has its id.
    pub fn insert(&mut self, record: StepRecord) {
        let at = self.records.partition_point(|it| it.id < record.id);
        match self.records.get_mut(at).filter(|it| it.id == record.id) {
            Some(known) => known.add(record),
            None => self.records.insert(at, record),
        }
    }

    /// About how many bytes the records take in a message.
    #[must_use]
    pub fn size(&self) -> usize {
        self.records.iter().map(StepRecord::size).sum()
    }

    /// Drops the oldest records until the rest fit a status. Completed steps go first.
    pub fn trim(&mut self) {
        let (mut size, before) = (self.size(), self.records.len());
        for worst in [StepState::Completed, StepState::Timeout, StepState::Running] {
            self.records.retain(|it| {
                let is_dropped = size > MAX_SIZE && it.state <= worst;
                if is_dropped {
                    size = size.saturating_sub(it.size());
                }
                !is_dropped
            });
        }
        let dropped = before.saturating_sub(self.records.len());
        let dropped = u32::try_from(dropped).unwrap_or(u32::MAX);
        self.omitted = self.omitted.saturating_add(dropped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(id: u32, state: StepState) -> StepRecord {
        StepRecord {
            id,
            state,
            tasks: 2,
            ended_ms: 9,
            ..StepRecord::default()
        }
    }

    fn run(records: Vec<StepRecord>) -> Steps {
        Steps {
            records,
            omitted: 0,
        }
    }

    #[test]
    fn worst_node_decides() {
        let first = run(vec![
            step(0, StepState::Failed),
            step(2, StepState::Completed),
        ]);
        let second = run(vec![
            step(0, StepState::Completed),
            step(2, StepState::Running),
        ]);
        let all = Steps::of_runs([(0, first), (3, second)]).records;
        let summary = all.iter().map(|it| (it.state, it.tasks, it.ended_ms));
        assert_eq!(
            Vec::from_iter(summary),
            [(StepState::Failed, 4, 9), (StepState::Running, 4, 0)]
        );
        assert_eq!(all[0].nodes, [0, 3]);
    }

    #[test]
    fn trimming_keeps_failures() {
        let mut steps = run((0..2000).map(|id| step(id, StepState::Completed)).collect());
        steps.records[0].state = StepState::Failed;
        steps.trim();
        assert!(steps.size() <= MAX_SIZE && steps.records.len() >= 1000);
        assert_eq!(steps.records.len() + steps.omitted as usize, 2000);
        assert_eq!(
            (steps.records[0].id, steps.records[1].id),
            (0, steps.omitted + 1)
        );
    }
}
