//! Applies a job's own end rules (`--retry-on`, `--success-codes`, `--no-requeue`) on top of the
//! default retry policy, and validates them.

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::model::signal::number_of;
use mete_sdk::{Code, Exit, TaskPhase};

use crate::job::element::State;
use crate::job::retry::{self, AttemptHistory, End, Next};
use crate::job::{self, Job};
use crate::refused::Refused;

const MAX_RULES: usize = 300;

/// Earlier attempts kept per job.
const MAX_PAST: usize = 40;

/// Their messages are truncated to this many bytes.
const MAX_PAST_MESSAGE: usize = 512;

/// Decides whether an element ends or is retried.
pub(super) fn judge(
    spec: &wire::JobSpec,
    end: End,
    cancelling: bool,
    tries: AttemptHistory,
    now: Timestamp,
) -> Next {
    if cancelling && end.phase != TaskPhase::Finished {
        let deadline = spec.conditions.as_ref().map_or(0, |it| it.deadline_ms);
        let is_late = deadline > 0 && deadline <= now.0;
        return Next::Final(if is_late {
            State::Deadline
        } else {
            State::Cancelled
        });
    }
    // The framework killed it without a cancel, so it restarts, alone or with its gang.
    if end.phase == TaskPhase::Killed && end.reason == Some(Code::KilledByFramework) {
        return Next::Again { free: true };
    }
    let has_tries = u32::from(tries.failures) < tries.retries;
    // A session's task is retried even after a timeout, because another executor may do better.
    let has_program = !spec.in_session.is_empty() && spec.reuse == 0;
    if end.phase == TaskPhase::Failed && has_program && has_tries {
        return Next::Again { free: false };
    }
    let Some(ends) = &spec.ends else {
        return retry::judge(end, cancelling, tries);
    };
    let is_named = ends.retry_on.iter().any(|rule| matches(rule, end));
    if end.phase == TaskPhase::Failed && is_named && has_tries {
        return Next::Again { free: false };
    }
    if let (TaskPhase::Failed, Some(Exit::Code(code))) = (end.phase, end.exit)
        && end.reason == Some(Code::ExitCode)
        && ends.success_codes.contains(&code.into())
    {
        return Next::Final(State::Completed);
    }
    let retries = if ends.retry_on.is_empty() || is_named {
        tries.retries
    } else {
        0
    };
    let next = retry::judge(end, cancelling, AttemptHistory { retries, ..tries });
    if next == (Next::Again { free: true }) && ends.no_requeue {
        return Next::Final(past_state(end));
    }
    next
}

/// `75` is an exit code, `SIGKILL` a signal, anything else a reason.
fn matches(rule: &str, end: End) -> bool {
    if let Ok(code) = rule.parse::<u8>() {
        return end.exit == Some(Exit::Code(code));
    }
    if let Some(signal) = number_of(rule) {
        return end.exit == Some(Exit::Signal(signal));
    }
    end.reason.is_some_and(|reason| reason.as_str() == rule)
}

/// Validates a job's end rules, warning signal, output files and launcher.
pub(super) fn check(job: &Job) -> Result<(), Refused> {
    let spec = &job.spec;
    let bad = |field: &'static str, detail: String| Err(Refused::field(field, detail));
    if let Some(ends) = &spec.ends {
        if ends.retry_on.len().saturating_add(ends.success_codes.len()) > MAX_RULES {
            return bad(
                "spec.ends",
                format!("at most {MAX_RULES} rules are allowed"),
            );
        }
        if !ends.retry_on.is_empty() && spec.retries == 0 {
            let detail = "--retry-on requires --retries (in a job file, ends.retry_on requires limits.retries)";
            return bad("spec.ends.retry_on", detail.to_owned());
        }
        let is_rule = |rule: &&String| {
            let code = rule.parse::<Code>();
            let ends = code.is_ok_and(|code| code.part() == mete_sdk::model::reason::Part::End);
            ends || rule.parse::<u8>().is_ok() || number_of(rule).is_some()
        };
        if let Some(rule) = ends.retry_on.iter().find(|rule| !is_rule(rule)) {
            let shown: String = rule.chars().take(40).collect();
            let detail = format!(
                "'{shown}' is not an exit code such as 75, a signal such as SIGKILL or a reason \
                 such as OUT_OF_MEMORY"
            );
            return bad("spec.ends.retry_on", detail);
        }
        if let Some(code) = ends.success_codes.iter().find(|code| **code > 255) {
            let detail = format!("exit code {code} is greater than 255");
            return bad("spec.ends.success_codes", detail);
        }
    }
    if mete_jobs::checkpoint::of(spec).is_some() && (spec.reuse > 0 || job.is_in_session()) {
        let detail = "--checkpoint has no effect in executors, which are preempted as a whole";
        return bad("spec.ends", detail.to_owned());
    }
    if spec.share_node && (!spec.gang || spec.launcher || job.min_size() < job.elements.len()) {
        return bad(
            "spec.share_node",
            "--share-node needs a --gang of a fixed size, without --launcher".to_owned(),
        );
    }
    if spec.share_node
        && spec
            .ends
            .as_ref()
            .is_some_and(|it| !it.success_codes.is_empty())
    {
        return bad(
            "spec.share_node",
            "--share-node cannot be combined with --success-codes".to_owned(),
        );
    }
    if let Some(warning) = spec.warning.filter(|it| !(1..=64).contains(&it.signal)) {
        let detail = format!("{} is not a valid signal", warning.signal);
        return bad("spec.warning.signal", detail);
    }
    let has_files = spec.files.as_ref();
    let has_files = has_files.is_some_and(|it| !it.output.is_empty() || !it.error.is_empty());
    let host_only = [
        (has_files, "spec.files", "output files"),
        (!spec.script.is_empty(), "spec.script", "a script"),
        (spec.launcher, "spec.launcher", "a launcher"),
        (spec.session.is_some(), "spec.session", "executors"),
    ];
    for (is_set, field, what) in host_only {
        if is_set && spec.containers.is_some() {
            return bad(field, format!("{what} cannot be combined with containers"));
        }
    }
    if has_files && spec.terminal {
        let detail = "a terminal cannot be combined with output files";
        return bad("spec.files", detail.to_owned());
    }
    if spec.launcher && !spec.gang {
        let detail = "a launcher requires a gang";
        return bad("spec.launcher", detail.to_owned());
    }
    if spec.launcher && job.is_elastic() {
        let detail = "a launcher requires the whole gang; remove --gang-min or task.min";
        return bad("spec.gang_min", detail.to_owned());
    }
    Ok(())
}

/// The user-visible state of an attempt that the default policy would retry.
fn past_state(end: End) -> State {
    match (end.phase, end.reason) {
        (TaskPhase::Killed, Some(Code::Evicted)) => State::Evicted,
        (TaskPhase::Killed, _) => State::Cancelled,
        (TaskPhase::Lost | TaskPhase::Refused, _) => State::NodeFail,
        (_, Some(Code::TimeLimit)) => State::Timeout,
        (_, Some(Code::OutOfMemory)) => State::OutOfMemory,
        (_, _) => State::Failed,
    }
}

pub(super) fn has_reached_node(end: End) -> bool {
    end.phase != TaskPhase::Refused && end.reason != Some(Code::NeverStarted)
}

/// Records an attempt that will be followed by another, unless it never reached a node.
pub(super) fn note_past(job: &mut Job, at: usize, end: End) {
    if !has_reached_node(end) {
        return;
    }
    let Some(element) = job.elements.get(at) else {
        return;
    };
    let Some(current) = element.current.as_deref() else {
        return;
    };
    let mut message = current.message.clone();
    message.truncate(message.floor_char_boundary(MAX_PAST_MESSAGE));
    let past = wire::PastAttempt {
        index: job.indices.get(at).copied().unwrap_or(0),
        attempt: current.attempt,
        state: job::wire_state(past_state(end)).into(),
        node: current.node.clone(),
        reason: current.reason.clone(),
        message,
        started_ms: current.started.0,
        ended_ms: current.ended.0,
        exit: element.exit.map(job::wire_exit),
        usage: current.usage.map(job::wire_usage),
        stalls: (current.details.stalls.as_deref().copied()).map(mete_proto::convert::write_stalls),
    };
    if job.attempts.past.len() >= MAX_PAST {
        job.attempts.past.remove(0);
    }
    job.attempts.past.push(past);
}
