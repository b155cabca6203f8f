//! Converts the records of job steps. They only inform, so invalid values read as unset.

use mete_model::task::{StepRecord, StepState, Steps};

use super::faults::{At, whole};
use super::status::{read_exit, write_exit};
use super::status_details::{number_in, value_in};
use crate::types::v1 as wire;

const STATES: [(StepState, i32); 7] = [
    (StepState::Running, wire::StepState::Running as i32),
    (StepState::Completed, wire::StepState::Completed as i32),
    (StepState::Failed, wire::StepState::Failed as i32),
    (StepState::Cancelled, wire::StepState::Cancelled as i32),
    (StepState::Timeout, wire::StepState::Timeout as i32),
    (StepState::Lost, wire::StepState::Lost as i32),
    (StepState::OutOfMemory, wire::StepState::OutOfMemory as i32),
];

/// Reads one step. An unknown state counts as a failure.
#[must_use]
pub fn read_step(step: &wire::StepRecord) -> StepRecord {
    let mut read = StepRecord::default();
    read.id = step.id;
    read.name.clone_from(&step.name);
    read.state = value_in(&STATES, step.state).unwrap_or(StepState::Failed);
    read.exit = whole(|faults| read_exit(step.exit, At::root("exit"), faults)).unwrap_or(None);
    (read.started_ms, read.ended_ms) = (step.started_ms, step.ended_ms);
    read.nodes.clone_from(&step.nodes);
    (read.tasks, read.cpus, read.gpus) = (step.tasks, step.cpus, step.gpus);
    (read.memory_bytes, read.cpu_ms) = (step.memory_bytes, step.cpu_ms);
    read.memory_peak_bytes = step.memory_peak_bytes;
    read.task_memory_peak_bytes = step.task_memory_peak_bytes;
    read
}

/// Writes one step.
#[must_use]
pub fn write_step(step: &StepRecord) -> wire::StepRecord {
    wire::StepRecord {
        id: step.id,
        name: step.name.clone(),
        state: number_in(&STATES, Some(step.state)),
        exit: step.exit.map(write_exit),
        started_ms: step.started_ms,
        ended_ms: step.ended_ms,
        nodes: step.nodes.clone(),
        tasks: step.tasks,
        cpus: step.cpus,
        gpus: step.gpus,
        memory_bytes: step.memory_bytes,
        cpu_ms: step.cpu_ms,
        memory_peak_bytes: step.memory_peak_bytes,
        task_memory_peak_bytes: step.task_memory_peak_bytes,
    }
}

/// Reads a list of steps.
#[must_use]
pub fn read_steps(steps: &wire::Steps) -> Steps {
    let mut read = Steps::default();
    read.records = steps.records.iter().map(read_step).collect();
    read.omitted = steps.omitted;
    read
}

/// Writes a list of steps.
#[must_use]
pub fn write_steps(steps: &Steps) -> wire::Steps {
    wire::Steps {
        records: steps.records.iter().map(write_step).collect(),
        omitted: steps.omitted,
    }
}
