//! The rows of a job's steps, and what each of them used.

use std::sync::Arc;

use mete_model::Exit;
use mete_model::task::{StepRecord, StepState};
use mete_proto::batch::v1::{self as wire, JobState};
use mete_proto::types::v1::{self as types, exit::How};

use super::job::Row;

const BATCH: &str = "batch";

/// What sets the row of a step apart from that of its job.
#[derive(Clone, Debug)]
pub(super) struct Step {
    /// A number, or `batch` for the script.
    pub id: String,
    pub name: String,
    pub usage: Usage,
}

impl Step {
    pub(super) fn is_batch(&self) -> bool {
        self.id == BATCH
    }
}

/// What a job or step used. A memory of 0 is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// `None` if it is unknown.
    pub cpu_ms: Option<u64>,
    /// The peak of all tasks together.
    pub memory_bytes: u64,
    /// The peak of the largest task.
    pub task_memory_bytes: u64,
}

fn job_state(state: StepState) -> JobState {
    let states = [
        (StepState::Running, JobState::Running),
        (StepState::Completed, JobState::Completed),
        (StepState::Cancelled, JobState::Cancelled),
        (StepState::Timeout, JobState::Timeout),
        (StepState::Lost, JobState::NodeFail),
        (StepState::OutOfMemory, JobState::OutOfMemory),
    ];
    let found = states.into_iter().find(|it| it.0 == state);
    found.map_or(JobState::Failed, |it| it.1)
}

impl Row {
    /// The nodes of the whole job, by position.
    fn job_nodes(&self) -> Vec<&str> {
        if self.element.nodes.is_empty() {
            return self.allocation.nodes.iter().map(String::as_str).collect();
        }
        self.element.nodes.iter().map(|it| &*it.node).collect()
    }

    fn records(&self) -> impl Iterator<Item = &StepRecord> {
        self.steps.iter().flat_map(|it| &it.records)
    }

    fn cpu_ms_of_steps(&self) -> Option<u64> {
        let times = self.records().map(|it| it.cpu_ms);
        times.reduce(u64::saturating_add)
    }

    /// A job's CPU time includes that of its steps. Its memory is the peak of its fullest node.
    pub fn usage(&self) -> Usage {
        if let Some(step) = &self.step {
            return step.usage;
        }
        let usage = self.allocation.usage;
        let memory_bytes = usage.map_or(0, |it| it.memory_peak_bytes);
        Usage {
            cpu_ms: usage.map(|it| it.cpu_ms).max(self.cpu_ms_of_steps()),
            memory_bytes,
            task_memory_bytes: memory_bytes,
        }
    }

    /// It has the CPU time that no step accounts for, so that a sum over steps counts nothing twice.
    fn script_usage(&self) -> Usage {
        let (usage, of_steps) = (self.allocation.usage, self.cpu_ms_of_steps().unwrap_or(0));
        Usage {
            cpu_ms: usage.map(|it| it.cpu_ms.saturating_sub(of_steps)),
            ..self.usage()
        }
    }

    /// The highest exit status of its steps.
    pub(super) fn derived_exit(&self) -> (u32, u32) {
        let exits = self.records().filter_map(|it| it.exit).map(|it| match it {
            Exit::Code(code) => (code.into(), 0),
            Exit::Signal(signal) => (0, signal.into()),
        });
        exits.max().unwrap_or_default()
    }

    /// A row that starts with the job's state and times.
    fn step_row(&self, step: Step, tasks: u32, nodes: Vec<String>) -> Self {
        let mut row = self.clone();
        row.element = Arc::new(wire::Element {
            state: self.element.state,
            attempt: self.element.attempt,
            exit: self.element.exit,
            started_ms: self.element.started_ms,
            ended_ms: self.element.ended_ms,
            details_dropped: self.element.details_dropped,
            partition: self.element.partition.clone(),
            ..wire::Element::default()
        });
        let allocation = Arc::make_mut(&mut row.allocation);
        allocation.node_count = u32::try_from(nodes.len().max(1)).unwrap_or(u32::MAX);
        (allocation.tasks, allocation.nodes) = (tasks, nodes);
        if !step.is_batch() {
            allocation.suspended_ms = 0;
        }
        (row.step, row.steps) = (Some(step), None);
        row
    }

    /// The step that stands for the script, if that has started.
    pub fn batch_step(&self) -> Option<Self> {
        let has_script = !self.job.is_interactive() && self.allocation.het_job_offset == 0;
        if self.is_pending() || self.element.attempt == 0 || !has_script {
            return None;
        }
        let step = Step {
            id: BATCH.to_owned(),
            name: BATCH.to_owned(),
            usage: self.script_usage(),
        };
        let node = self.allocation.nodes.iter().take(1).cloned().collect();
        let mut row = self.step_row(step, 1, node);
        if let Some(first) = self.element.nodes.first() {
            let allocation = Arc::make_mut(&mut row.allocation);
            allocation.cpu_milli = u64::from(first.cpus) * 1_000;
            allocation.memory_bytes = first.memory_bytes;
            allocation.gpu_milli = u64::from(first.gpus) * 1_000;
        }
        Some(row)
    }

    /// The rows of the steps that `srun` started, in the order of their ids.
    pub fn numbered_steps(&self) -> Vec<Self> {
        let nodes = self.job_nodes();
        let rows = self.records().map(|it| self.recorded_step(it, &nodes));
        rows.collect()
    }

    fn recorded_step(&self, record: &StepRecord, job_nodes: &[&str]) -> Self {
        let step = Step {
            id: record.id.to_string(),
            name: record.name.clone(),
            usage: Usage {
                cpu_ms: Some(record.cpu_ms),
                memory_bytes: record.memory_peak_bytes,
                task_memory_bytes: record.task_memory_peak_bytes,
            },
        };
        let positions = record.nodes.iter().copied();
        let positions = positions.chain(record.nodes.is_empty().then_some(0));
        let nodes = positions.filter_map(|it| Some((*job_nodes.get(it as usize)?).to_owned()));
        let mut row = self.step_row(step, record.tasks, nodes.collect());
        let element = Arc::make_mut(&mut row.element);
        element.started_ms = record.started_ms;
        element.exit = record.exit.map(|exit| types::Exit {
            how: Some(match exit {
                Exit::Code(code) => How::Code(code.into()),
                Exit::Signal(signal) => How::Signal(signal.into()),
            }),
        });
        if record.state == StepState::Running && !self.is_running() {
            element.set_state(JobState::Cancelled);
        } else {
            element.set_state(job_state(record.state));
            element.ended_ms = record.ended_ms;
        }
        let allocation = Arc::make_mut(&mut row.allocation);
        allocation.completing = false;
        allocation.cpu_milli = u64::from(record.cpus) * 1_000;
        allocation.gpu_milli = u64::from(record.gpus) * 1_000;
        allocation.memory_bytes = record.memory_bytes;
        row
    }

    /// Sets the memory of a step that has no peak yet.
    pub fn set_present_memory(&mut self, bytes: u64) {
        if let Some(Step { usage, .. }) = &mut self.step {
            (usage.memory_bytes, usage.task_memory_bytes) = (bytes, bytes);
        }
    }

    /// Whether it is the step that stands for the script.
    pub fn is_batch_step(&self) -> bool {
        self.step.as_ref().is_some_and(Step::is_batch)
    }
}
