//! Why a job waits, as far as only the batch framework knows.

use mete_model::Code;
use mete_proto::batch::v1::JobRow;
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

/// Why a job has pending elements without a claim: a hold, a dependency, a begin time or its
/// throttle.
#[must_use]
pub fn held_back(row: &JobRow) -> Option<Reason> {
    if !row.waits.is_empty() && row.pending > 0 {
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

/// The job that owns the claim: the session for a session's job, otherwise the job itself.
#[must_use]
pub fn claimant(row: &JobRow) -> &str {
    if row.in_session.is_empty() {
        &row.job
    } else {
        &row.in_session
    }
}
