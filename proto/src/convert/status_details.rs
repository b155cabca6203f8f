//! Converts the details of a status.

use mete_model::task::{ExecFailure, GpuUsage, StatusDetails};

use super::cost::{read_suspension, write_suspension};
use super::disk_io::{read_stalls, write_stalls};
use super::steps::{read_steps, write_steps};
use crate::types::v1 as wire;

const EXEC_FAILURES: [(ExecFailure, i32); 7] = [
    (
        ExecFailure::FileSystem,
        wire::ExecFailure::FileSystem as i32,
    ),
    (ExecFailure::NotFound, wire::ExecFailure::NotFound as i32),
    (
        ExecFailure::NotExecutable,
        wire::ExecFailure::NotExecutable as i32,
    ),
    (ExecFailure::Setup, wire::ExecFailure::Setup as i32),
    (ExecFailure::Prolog, wire::ExecFailure::Prolog as i32),
    (
        ExecFailure::UnknownUser,
        wire::ExecFailure::UnknownUser as i32,
    ),
    (
        ExecFailure::MissingMount,
        wire::ExecFailure::MissingMount as i32,
    ),
];

/// Reads a status's details. They only inform, so unknown values read as unset.
#[must_use]
pub fn read_status_details(details: Option<&wire::StatusDetails>) -> StatusDetails {
    let mut read = StatusDetails::default();
    if let Some(details) = details {
        read.exec_failure = read_exec_failure(details.exec_failure);
        read.steps = details.steps.as_ref().map(|it| Box::new(read_steps(it)));
        read.suspension = details
            .suspension
            .as_ref()
            .map(|it| Box::new(read_suspension(it)));
        read.stalls = details.stalls.map(|it| Box::new(read_stalls(it)));
        read.gpu_usage = details.gpu_usage.map(|it| {
            let memory = (it.peak_memory_mib, it.mean_memory_mib);
            Box::new(GpuUsage::new(
                it.peak_percent.zip(it.mean_percent),
                memory,
                it.capacity_mib,
            ))
        });
    }
    read
}

/// Writes a status's details, or `None` for the defaults.
#[must_use]
pub fn write_status_details(details: &StatusDetails) -> Option<Box<wire::StatusDetails>> {
    let written = wire::StatusDetails {
        exec_failure: write_exec_failure(details.exec_failure),
        steps: details.steps.as_deref().map(write_steps),
        suspension: details.suspension.as_deref().map(write_suspension),
        stalls: details.stalls.as_deref().copied().map(write_stalls),
        gpu_usage: details.gpu_usage.as_ref().map(|it| wire::GpuUsage {
            peak_percent: it.percent.unzip().0,
            mean_percent: it.percent.unzip().1,
            peak_memory_mib: it.memory_mib.0,
            mean_memory_mib: it.memory_mib.1,
            capacity_mib: it.capacity_mib,
        }),
    };
    (written != wire::StatusDetails::default()).then(|| Box::new(written))
}

/// `None` if it is unset or unknown.
#[must_use]
pub fn read_exec_failure(failure: i32) -> Option<ExecFailure> {
    value_in(&EXEC_FAILURES, failure)
}

/// The inverse of [`read_exec_failure`].
#[must_use]
pub fn write_exec_failure(failure: Option<ExecFailure>) -> i32 {
    number_in(&EXEC_FAILURES, failure)
}

pub(super) fn value_in<T: Copy>(table: &[(T, i32)], number: i32) -> Option<T> {
    Some(table.iter().find(|row| row.1 == number)?.0)
}

pub(super) fn number_in<T: Copy + Eq>(table: &[(T, i32)], value: Option<T>) -> i32 {
    table
        .iter()
        .find(|row| Some(row.0) == value)
        .map_or(0, |row| row.1)
}
