//! The lines about a step whose words depend on the Slurm release.

use mete_jobs::slurm_version::SlurmVersion::{self, V2205, V2511};

use super::now_ms;
use crate::time;

/// A line of Slurm's node daemon.
pub(super) fn error(version: SlurmVersion, text: &str) -> String {
    match version {
        V2205 => format!("slurmstepd: error: {text}"),
        V2511 => {
            let now = time::strftime("%FT%T%.3f", now_ms()).unwrap_or_default();
            format!("[{now}] error: {text}")
        }
    }
}

/// Why a step is cancelled.
#[derive(Clone, Copy)]
pub(super) enum Cause<'a> {
    /// The end of the line in 22.05, which is empty if the job was cancelled.
    Stop(&'a str),
    Killed,
    TaskFailure,
}

/// `None` if the release has no line for this cause. `step` is `JOB.STEP`.
pub(super) fn cancelled(
    version: SlurmVersion,
    step: &str,
    node: &str,
    cause: Cause<'_>,
) -> Option<String> {
    let cause = match (version, cause) {
        (V2511, Cause::Stop("")) => " DUE to SIGNAL Terminated",
        (_, Cause::Stop(text)) => text,
        (V2205, Cause::Killed) => "",
        (V2511, Cause::Killed) => " DUE to SIGNAL Killed",
        (V2205, Cause::TaskFailure) => return None,
        (V2511, Cause::TaskFailure) => " DUE TO TASK FAILURE",
    };
    let now = time::timestamp(now_ms());
    let text = format!("*** STEP {step} ON {node} CANCELLED AT {now}{cause} ***");
    Some(error(version, &text))
}

pub(super) fn out_of_memory(version: SlurmVersion, step: &str, kills: u64) -> String {
    let text = match version {
        V2205 => format!(
            "Detected {kills} oom-kill event(s) in StepId={step}. Some of the step's processes \
             were killed for lack of memory."
        ),
        V2511 => format!(
            "Detected {kills} oom_kill event{} in StepId={step}. Some of the step tasks have been \
             OOM Killed.",
            if kills == 1 { "" } else { "s" }
        ),
    };
    error(version, &text)
}

pub(super) fn created(version: SlurmVersion, job: &str, step: u32) -> String {
    match version {
        V2205 => format!("Step created for job {job}"),
        V2511 => format!("Step created for StepId={job}.{step}"),
    }
}

pub(super) fn too_few_tasks(version: SlurmVersion, tasks: usize, nodes: usize) -> String {
    let warning = match version {
        V2205 => "Warning",
        V2511 => "warning",
    };
    format!("{warning}: can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}")
}

pub(super) fn too_many_tasks(
    version: SlurmVersion,
    tasks: usize,
    nodes: usize,
    per_node: usize,
) -> String {
    let (warning, number) = match version {
        V2205 => ("Warning", "number"),
        V2511 => ("warning", "maximum number"),
    };
    format!(
        "{warning}: can't honor --ntasks-per-node set to {per_node} which doesn't match the \
         requested tasks {tasks} with the {number} of requested nodes {nodes}. Ignoring \
         --ntasks-per-node."
    )
}
