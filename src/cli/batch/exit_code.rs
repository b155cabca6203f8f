//! Maps the way a job ended to the exit code of `mete run` and `mete batch wait`.
//!
//! The command's own exit code passes through. Other ends follow shell conventions: `128 + n` for a
//! signal, 126 and 127 if the command could not be executed, 125 if mete failed before it started,
//! and otherwise 1.

use mete_cli::command::Client;
use mete_cli::error::{CliError, exit};
use mete_cli::jobs::{self, state_name};
use mete_cli::output::shared::{exit_code, exit_signal};
use mete_cli::output::view;
use mete_model::Code;
use mete_model::task::ExecFailure;
use mete_proto::batch::v1::{Element, JobRow, JobState};
use mete_proto::convert::read_status_details;

/// The exit code after Ctrl-C: 128 + SIGINT.
pub(super) const INTERRUPTED: u8 = exit::SIGNAL_BASE + 2;

/// Gives an error the exit code 125, in a command that otherwise exits with a job's code. Ctrl-C and
/// an expired `--timeout` are the user's doing, and keep theirs.
pub(super) fn own_failure(error: CliError, has_timeout: bool) -> CliError {
    if error.exit == INTERRUPTED || (has_timeout && error.is(Code::TimedOut)) {
        return error;
    }
    error.with_mete_exit_code()
}

/// The origin of an exit code.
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
    /// Its origin.
    pub by: ExitSource,
}

/// How a job or element ended.
#[derive(Debug)]
struct Termination<'a> {
    state: JobState,
    code: Option<u32>,
    signal: Option<u32>,
    /// The reason code.
    reason: &'a str,
    exec_failure: Option<ExecFailure>,
}

fn of(end: &Termination<'_>) -> JobExit {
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
                _ if end.reason == "EXEC_FAILED" => mete(not_executed(end.exec_failure)),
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
pub fn not_executed(failure: Option<ExecFailure>) -> u8 {
    match failure {
        Some(ExecFailure::NotFound | ExecFailure::MissingMount) => exit::COMMAND_NOT_FOUND,
        Some(ExecFailure::Setup | ExecFailure::FileSystem) => exit::METE_FAILED,
        Some(_) | None => exit::NOT_EXECUTABLE,
    }
}

/// The exit code of one element.
#[must_use]
pub fn of_element(element: &Element) -> JobExit {
    of(&Termination {
        state: element.state(),
        code: exit_code(&element.exit),
        signal: exit_signal(&element.exit),
        reason: &element.reason,
        exec_failure: read_status_details(element.details.as_deref()).exec_failure,
    })
}

/// The exit code of the job or the elements that `name` selects and `row` summarizes: the highest
/// of their codes. A signal takes precedence over a code.
pub async fn of_job(client: &Client, name: &str, row: &JobRow) -> JobExit {
    let summary = of_row(row);
    if (summary.code, summary.by) != (exit::NOT_EXECUTABLE, ExitSource::Mete) {
        return summary;
    }
    // Only the elements say why a command could not be executed.
    let Ok(job) = Box::pin(jobs::selection(client, name)).await else {
        return summary;
    };
    let failed = job.elements.iter().filter(|it| it.reason == row.reason);
    let highest = failed.map(of_element).max_by_key(|it| it.code);
    highest.unwrap_or(summary)
}

fn of_row(row: &JobRow) -> JobExit {
    of(&Termination {
        state: row.state(),
        code: (row.exit_code != 0).then_some(row.exit_code),
        signal: (row.exit_signal != 0).then_some(row.exit_signal),
        reason: &row.reason,
        exec_failure: None,
    })
}

view! {
    struct JobEndView(row: &JobRow, ending: JobExit) as "JobEnd" | "JobEndList" {
        job: String,
        name: String = row.job.clone(),
        state: String = state_name(row.state()),
        reason: Option<String>,
        exit_code: u8 = ending.code,
        exit_by: &'static str = match ending.by {
            ExitSource::Command => "COMMAND",
            ExitSource::Mete => "METE",
        },
        exit_signal: Option<u64> = view::non_zero(row.exit_signal.into()),
        elements: u32,
        completed: u32,
        failed: u32,
        cancelled: u32,
    }
}

#[cfg(test)]
mod tests {
    use super::ExitSource::{Command, Mete};
    use super::JobState::{Cancelled, Completed, Failed, NodeFail, OutOfMemory, Timeout};
    use super::*;

    #[test]
    fn missing_mount_is_127() {
        assert_eq!(not_executed(Some(ExecFailure::MissingMount)), 127);
    }

    #[test]
    fn exit_code_mapping() {
        let end = |state, code, signal, reason| Termination {
            state,
            code,
            signal,
            reason,
            exec_failure: None,
        };
        let check = |end: Termination<'_>, code, by| {
            assert_eq!(of(&end), JobExit { code, by }, "{end:?}");
        };
        check(end(Completed, Some(0), None, ""), 0, Command);
        for code in [7_u8, 125, 255] {
            let failed = end(Failed, Some(u32::from(code)), None, "EXIT_CODE");
            check(failed, code, Command);
        }
        for (end, code) in [
            (end(Failed, None, Some(11), "SIGNAL"), 139),
            (end(Cancelled, None, Some(15), "KILLED_BY_FRAMEWORK"), 143),
            (end(OutOfMemory, None, Some(9), "OUT_OF_MEMORY"), 137),
            (end(Timeout, None, Some(15), "TIME_LIMIT"), 1),
            (end(NodeFail, None, None, "AGENT_GONE"), 1),
            (end(Cancelled, None, None, ""), 1),
            (end(Cancelled, Some(0), None, ""), 1),
        ] {
            check(end, code, Mete);
        }
        let no_file = "execve: No such file or directory (os error 2)";
        let denied = "execve: Permission denied (os error 13)";
        let no_directory = "change directory: No such file or directory (os error 2)";
        for (reason, message, code) in [
            ("EXEC_FAILED", no_file, 127),
            ("EXEC_FAILED", denied, 126),
            ("EXEC_FAILED", no_directory, 125),
            ("PREPARE_FAILED", "cgroup: busy", 125),
        ] {
            let failed = end(Failed, None, None, reason);
            let exec_failure =
                mete_proto::convert::migrate::status_details(None, reason, message).exec_failure;
            check(
                Termination {
                    exec_failure,
                    ..failed
                },
                code,
                Mete,
            );
        }
    }
}
