//! [`StatusDetails`] in the wording of a status's message.

use crate::details::{ExecFailure, GpuUsage, StatusDetails};
use crate::reason::Code;

/// An agent's message for a task that it killed on request. The masters replace it by the cause.
pub const KILLED_ON_REQUEST: &str = "ended as asked";

/// Fills the unset details from the message.
#[must_use]
pub fn read(mut details: StatusDetails, reason: Option<Code>, message: &str) -> StatusDetails {
    details.gpu_usage = details
        .gpu_usage
        .or_else(|| read_gpu_usage(message).map(Box::new));
    if reason == Some(Code::ExecFailed) {
        details
            .exec_failure
            .get_or_insert_with(|| read_exec_failure(message));
    }
    details
}

/// The clause that ends the last message of a run with GPUs.
#[must_use]
pub fn write_gpu_usage(usage: &GpuUsage) -> String {
    let percent = usage
        .percent
        .map(|(peak, mean)| format!("peak {peak}% (mean {mean}%), "));
    let (percent, capacity) = (percent.unwrap_or_default(), usage.capacity_mib);
    let (peak, mean) = usage.memory_mib;
    format!("GPU {percent}memory peak {peak} (mean {mean}) of {capacity} MiB")
}

/// The usage in the last clause of a message.
#[must_use]
pub fn read_gpu_usage(message: &str) -> Option<GpuUsage> {
    let clause = message.rsplit("; ").next()?;
    let words = clause
        .strip_prefix("GPU ")?
        .split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u64> = words.filter_map(|it| it.parse().ok()).collect();
    let (percent, &[peak, mean, capacity]) = numbers.split_last_chunk()?;
    let percent = percent.first_chunk().map(|&[peak, mean]| (peak, mean));
    Some(GpuUsage::new(percent, (peak, mean), capacity)).filter(|it| write_gpu_usage(it) == clause)
}

/// Classifies the message of `EXEC_FAILED`. Container runtimes report nothing but text either.
#[must_use]
pub fn read_exec_failure(message: &str) -> ExecFailure {
    let (setup, missing) = (
        ["change directory", "open the output file"],
        ["os error 2)", "No such file", "not found"],
    );
    if setup.iter().any(|stage| message.starts_with(stage)) {
        ExecFailure::Setup
    } else if missing.iter().any(|words| message.contains(words)) {
        ExecFailure::NotFound
    } else {
        ExecFailure::NotExecutable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_override_wording() {
        let message = "execve: No such file; GPU memory peak 7 (mean 5) of 80 MiB";
        let details = |failure, peak| StatusDetails {
            exec_failure: Some(failure),
            gpu_usage: Some(Box::new(GpuUsage::new(None, (peak, 5), 80))),
            ..StatusDetails::default()
        };
        let read = |given| read(given, Some(Code::ExecFailed), message);
        assert_eq!(
            read(StatusDetails::default()),
            details(ExecFailure::NotFound, 7)
        );
        assert_eq!(
            read(details(ExecFailure::Setup, 9)),
            details(ExecFailure::Setup, 9)
        );
    }
}
