//! Maps the way a job ended to the exit code of `mete run` and `mete batch wait`.
//!
//! The command's own exit code passes through. Other ends follow shell conventions: `128 + n` for a
//! signal, 126 and 127 if the command could not be executed, 125 if mete failed before it started,
//! and otherwise 1.

use mete_proto::batch::v1::{Element, JobRow, JobState};
use mete_proto::types::v1::exit::How;
use serde_json::{Value, json};

use crate::error::exit;
use crate::output::display;

/// Who produced an exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitSource {
    /// The command itself.
    Command,
    /// mete, on the command's behalf.
    Mete,
}

/// An exit code, and where it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobExit {
    /// The process exit code.
    pub code: u8,
    /// Who produced it.
    pub by: ExitSource,
}

/// How a job or element ended.
#[derive(Clone, Debug, Default)]
pub struct Termination<'a> {
    /// The job's or element's state.
    pub state: JobState,
    /// Code of the command, if it gave one.
    pub code: Option<u32>,
    /// Signal that ended it, if one did.
    pub signal: Option<u32>,
    /// Stable reason code.
    pub reason: &'a str,
    /// The agent's message.
    pub message: &'a str,
}

/// The exit code of an end.
#[must_use]
pub fn of(end: &Termination<'_>) -> JobExit {
    let mete = |code| JobExit {
        code,
        by: ExitSource::Mete,
    };
    let small = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
    match end.state {
        JobState::Completed => JobExit {
            code: 0,
            by: ExitSource::Command,
        },
        JobState::Failed | JobState::OutOfMemory | JobState::Cancelled | JobState::Evicted => {
            match (end.code, end.signal) {
                (_, Some(signal)) => mete(exit::SIGNAL_BASE.saturating_add(small(signal.min(127)))),
                (Some(code), None) if code != 0 && end.state == JobState::Failed => JobExit {
                    code: small(code),
                    by: ExitSource::Command,
                },
                _ if end.reason == "EXEC_FAILED" => mete(not_executed(end.message)),
                _ if NEVER_RAN.contains(&end.reason) => mete(exit::METE_FAILED),
                _ => mete(exit::FAILED),
            }
        }
        JobState::Timeout | JobState::NodeFail | JobState::Deadline => mete(exit::FAILED),
        JobState::Unspecified | JobState::Pending | JobState::Running => mete(exit::FAILED),
    }
}

/// Reason codes that mean the command never started.
const NEVER_RAN: [&str; 5] = [
    "PREPARE_FAILED",
    "LAUNCH_TIMEOUT",
    "NEVER_STARTED",
    "DISK_PRESSURE",
    "DEVICE_GONE",
];

/// The shell's exit code for a failed exec: 127 if the command was not found, otherwise 126.
#[must_use]
pub fn not_executed(message: &str) -> u8 {
    if message.starts_with("change directory") || message.starts_with("open the output file") {
        return exit::METE_FAILED;
    }
    let missing = ["os error 2)", "No such file", "not found"];
    if missing.iter().any(|word| message.contains(word)) {
        exit::COMMAND_NOT_FOUND
    } else {
        exit::NOT_EXECUTABLE
    }
}

/// The exit code of one element.
#[must_use]
pub fn of_element(element: &Element) -> JobExit {
    let how = element.exit.as_ref().and_then(|exit| exit.how.as_ref());
    of(&Termination {
        state: element.state(),
        code: match how {
            Some(How::Code(code)) => Some(*code),
            Some(How::Signal(_)) | None => None,
        },
        signal: match how {
            Some(How::Signal(signal)) => Some(*signal),
            Some(How::Code(_)) | None => None,
        },
        reason: &element.reason,
        message: &element.message,
    })
}

/// The exit code of a whole job: the highest of its elements. A signal takes precedence over a
/// code.
#[must_use]
pub fn of_row(row: &JobRow) -> JobExit {
    of(&Termination {
        state: row.state(),
        code: (row.exit_code != 0).then_some(row.exit_code),
        signal: (row.exit_signal != 0).then_some(row.exit_signal),
        reason: &row.reason,
        message: "",
    })
}

/// The JSON form of a job's end.
#[must_use]
pub fn facts(row: &JobRow, ending: JobExit) -> Value {
    let by = match ending.by {
        ExitSource::Command => "COMMAND",
        ExitSource::Mete => "METE",
    };
    json!({
        "job": row.job,
        "name": row.job,
        "state": display::bare(row.state().as_str_name(), "JOB_STATE_"),
        "reason": display::known(&row.reason),
        "exit_code": ending.code,
        "exit_by": by,
        "exit_signal": display::known_number(u64::from(row.exit_signal)),
        "elements": row.elements,
        "completed": row.completed,
        "failed": row.failed,
        "cancelled": row.cancelled,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_pass_through_and_ours_are_reserved() {
        let end = |state, code, signal, reason, message| Termination {
            state,
            code,
            signal,
            reason,
            message,
        };
        let table = [
            (
                end(JobState::Completed, Some(0), None, "", ""),
                0,
                ExitSource::Command,
            ),
            (
                end(JobState::Failed, Some(7), None, "EXIT_CODE", ""),
                7,
                ExitSource::Command,
            ),
            (
                end(JobState::Failed, Some(125), None, "EXIT_CODE", ""),
                125,
                ExitSource::Command,
            ),
            (
                end(JobState::Failed, Some(255), None, "EXIT_CODE", ""),
                255,
                ExitSource::Command,
            ),
            (
                end(JobState::Failed, None, Some(11), "SIGNAL", ""),
                139,
                ExitSource::Mete,
            ),
            (
                end(
                    JobState::Cancelled,
                    None,
                    Some(15),
                    "KILLED_BY_FRAMEWORK",
                    "",
                ),
                143,
                ExitSource::Mete,
            ),
            (
                end(JobState::OutOfMemory, None, Some(9), "OUT_OF_MEMORY", ""),
                137,
                ExitSource::Mete,
            ),
            (
                end(
                    JobState::Failed,
                    None,
                    None,
                    "EXEC_FAILED",
                    "execve: No such file or directory (os error 2)",
                ),
                127,
                ExitSource::Mete,
            ),
            (
                end(
                    JobState::Failed,
                    None,
                    None,
                    "EXEC_FAILED",
                    "execve: Permission denied (os error 13)",
                ),
                126,
                ExitSource::Mete,
            ),
            (
                end(
                    JobState::Failed,
                    None,
                    None,
                    "EXEC_FAILED",
                    "change directory: No such file or directory (os error 2)",
                ),
                125,
                ExitSource::Mete,
            ),
            (
                end(
                    JobState::Failed,
                    None,
                    None,
                    "PREPARE_FAILED",
                    "cgroup: busy",
                ),
                125,
                ExitSource::Mete,
            ),
            (
                end(JobState::Timeout, None, Some(15), "TIME_LIMIT", ""),
                1,
                ExitSource::Mete,
            ),
            (
                end(JobState::NodeFail, None, None, "AGENT_GONE", ""),
                1,
                ExitSource::Mete,
            ),
            (
                end(JobState::Cancelled, None, None, "", ""),
                1,
                ExitSource::Mete,
            ),
            (
                end(JobState::Cancelled, Some(0), None, "", ""),
                1,
                ExitSource::Mete,
            ),
        ];
        for (end, code, by) in table {
            assert_eq!(of(&end), JobExit { code, by }, "{end:?}");
        }
    }
}
