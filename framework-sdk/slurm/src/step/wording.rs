//! The lines that Slurm's node daemon writes about a step.

use super::now_ms;
use crate::time;

pub(super) fn error(text: &str) -> String {
    let now = time::strftime("%FT%T%.3f", now_ms()).unwrap_or_default();
    format!("[{now}] error: {text}")
}

/// Why a step is cancelled.
#[derive(Clone, Copy)]
pub(super) enum Cause<'a> {
    /// The end of the line, which is empty if the job was cancelled.
    Stop(&'a str),
    Killed,
    TaskFailure,
}

/// `step` is `JOB.STEP`.
pub(super) fn cancelled(step: &str, node: &str, cause: Cause<'_>) -> String {
    let cause = match cause {
        Cause::Stop("") => " DUE to SIGNAL Terminated",
        Cause::Stop(text) => text,
        Cause::Killed => " DUE to SIGNAL Killed",
        Cause::TaskFailure => " DUE TO TASK FAILURE",
    };
    let now = time::timestamp(now_ms());
    error(&format!(
        "*** STEP {step} ON {node} CANCELLED AT {now}{cause} ***"
    ))
}

pub(super) fn out_of_memory(step: &str, kills: u64) -> String {
    error(&format!(
        "Detected {kills} oom_kill event{} in StepId={step}. Some of the step tasks have been OOM Killed.",
        if kills == 1 { "" } else { "s" }
    ))
}
