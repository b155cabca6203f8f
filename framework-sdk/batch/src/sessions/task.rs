//! One task of a session: its input, its start, and the status that its result stands for.

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, Exit, RunId, TaskPhase, TaskUpdate};

use super::framework_status;
use super::reuse::configures_executor;
use crate::job::element::Attempt;
use crate::job::table::JobTable;
use crate::launch::task_spec::TIME_LIMIT;
use crate::launch::{LaunchTemplate, Start};

/// The input of a task, and how long it may take in milliseconds.
pub(crate) fn task_of(
    jobs: &JobTable,
    (session, job): (u64, u64),
    start: &Start,
    node: &str,
) -> Option<(String, u64)> {
    let job = jobs.get(&job)?;
    if job.spec.reuse == 0 {
        let limit = jobs.get(&session)?.spec.session?.task_timeout_ms;
        return Some((job.input.line(start.rank)?.to_owned(), limit));
    }
    let mut own = LaunchTemplate::of(job)
        .launch(start, node, Timestamp::default())
        .environment;
    own.insert("METE_JOB".to_owned(), job.name.clone());
    let limit = Some(job.spec.time_limit_ms).filter(|it| *it > 0);
    own.extend(limit.map(|it| (TIME_LIMIT.to_owned(), (it / 1000).to_string())));
    let spec = job.full_spec();
    let task_only = spec
        .environment
        .iter()
        .filter(|(name, _)| configures_executor(name));
    for (name, value) in task_only {
        own.entry(name.clone()).or_insert_with(|| value.clone());
    }
    Some((serde_json::to_string(&own).ok()?, job.spec.time_limit_ms))
}

/// The attempt of a task that starts in an executor.
pub(crate) fn running_attempt(placement: Attempt, attempt: u32, now: Timestamp) -> Attempt {
    Attempt {
        attempt,
        node: placement.node,
        agent: placement.agent,
        node_address: placement.node_address,
        started: now,
        running: true,
        ..Attempt::default()
    }
}

/// Converts a task's result to a status.
pub(crate) fn ended(run: &RunId, result: &wire::TaskResult) -> TaskUpdate {
    use wire::Outcome;
    let number = u8::try_from(result.exit.unsigned_abs())
        .unwrap_or(u8::MAX)
        .max(1);
    let (phase, reason, exit) = match result.outcome() {
        Outcome::Ok => (TaskPhase::Finished, None, Some(Exit::Code(0))),
        Outcome::Timeout => (TaskPhase::Failed, Some(Code::TimeLimit), None),
        Outcome::Abandoned => (TaskPhase::Killed, Some(Code::KilledByFramework), None),
        Outcome::Failed | Outcome::Crashed if result.out_of_memory => {
            let exit = match result.exit {
                ..0 => Some(Exit::Signal(number)),
                0 => None,
                1.. => Some(Exit::Code(number)),
            };
            (TaskPhase::Failed, Some(Code::OutOfMemory), exit)
        }
        Outcome::Failed if result.exit < 0 => (
            TaskPhase::Failed,
            Some(Code::Signal),
            Some(Exit::Signal(number)),
        ),
        Outcome::Failed | Outcome::Crashed | Outcome::Unspecified => (
            TaskPhase::Failed,
            Some(Code::ExitCode),
            Some(Exit::Code(number)),
        ),
    };
    let message = if phase == TaskPhase::Finished {
        String::new()
    } else {
        result.output.clone()
    };
    TaskUpdate {
        exit,
        ..framework_status(run, phase, reason, message, Timestamp(result.ended_ms))
    }
}
