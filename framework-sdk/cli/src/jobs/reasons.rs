//! Why a job waits, as far as only the batch framework knows.

use mete_jobs::dependency::Dependency;
use mete_model::Code;
use mete_proto::batch::v1::{Element, JobRow, JobSpec, JobState};
use mete_proto::explain::v1::Reason;

/// A reason without amounts.
pub fn reason(code: &str, layer: &str, detail: String) -> Reason {
    Reason {
        code: code.to_owned(),
        layer: layer.to_owned(),
        detail,
        ..Reason::default()
    }
}

/// Whether any of a job waits. An array may wait and run at once.
#[must_use]
pub fn is_waiting(row: &JobRow) -> bool {
    (row.pending > 0 || row.state() == JobState::Pending) && row.ended_ms == 0
}

/// The row's reason code, unless it only says how an earlier attempt of a running job ended.
#[must_use]
pub fn current(row: &JobRow) -> &str {
    let lasting = [
        Code::NodeUnreachable,
        Code::TaskStuck,
        Code::GpuIdle,
        Code::Suspended,
    ];
    let is_past =
        row.state() == JobState::Running && !lasting.iter().any(|it| it.as_str() == row.reason);
    if is_past { "" } else { &row.reason }
}

/// Whether a job is eligible, but beyond the queue's depth. That is not a hold.
#[must_use]
pub fn is_backlog(row: &JobRow) -> bool {
    row.waits == Code::Order.as_str() || row.waits == Code::Infeasible.as_str()
}

/// Whether none of a job's pending elements has a claim.
pub(crate) fn has_no_claim(row: &JobRow) -> bool {
    !row.waits.is_empty() && row.pending > 0
}

/// Why a job has pending elements without a claim: a hold, a dependency, a begin time, the queue's
/// depth or its throttle.
#[must_use]
pub fn held_back(row: &JobRow) -> Option<Reason> {
    if has_no_claim(row) {
        return Some(reason(&row.waits, "framework", row.waits_detail.clone()));
    }
    let (waiting, max) = (row.pending, row.throttle);
    if max == 0 || waiting == 0 || row.running < max {
        return None;
    }
    let verb = if waiting == 1 { "waits" } else { "wait" };
    let run = if max == 1 { "runs" } else { "run" };
    let detail = format!("{waiting} {verb}: at most {max} {run} at a time");
    Some(reason(Code::Throttled.as_str(), "framework", detail))
}

/// Whether the row alone shows that an attempt has ended and another follows.
pub(crate) fn is_between_attempts(row: &JobRow) -> bool {
    row.started_ms != 0 && row.pending > 0 && row.pending == row.elements
}

/// The reason during a retry's backoff, which acts as a begin time.
pub(crate) fn retry() -> Reason {
    let detail = "it waits for a retry; attempts are up to a minute apart";
    reason(Code::BeginTime.as_str(), "framework", detail.to_owned())
}

/// Why these elements are pending although no claim of their job waits; `None` if none is pending.
pub(crate) fn unclaimed(row: &JobRow, spec: &JobSpec, elements: &[Element]) -> Option<Reason> {
    let pending = || elements.iter().filter(|it| it.state() == JobState::Pending);
    if row.pending == 0 || pending().next().is_none() {
        return None;
    }
    if let Some(held) = held_back(row) {
        return Some(held);
    }
    if pending().any(|it| it.attempt > 0) {
        return Some(retry());
    }
    let conditions = spec.conditions.as_ref();
    let dependency = conditions.and_then(|it| it.dependency.parse::<Dependency>().ok());
    let (code, detail) = if dependency.is_some_and(|it| it.is_per_element()) {
        (
            Code::Dependency,
            "its elements wait for those of another job",
        )
    } else if row.in_session.is_empty() {
        (Code::NotDecided, "its pending elements have no claim yet")
    } else {
        (Code::Throttled, "it waits for a free executor")
    };
    Some(reason(code.as_str(), "framework", detail.to_owned()))
}

/// The job that owns the claim: the session for a session's job, otherwise the job itself.
#[must_use]
pub fn claimant(row: &JobRow) -> &str {
    if row.in_session.is_empty() {
        &row.job
    } else {
        &row.in_session
    }
}
