//! The sentence with which `why` begins for a job. It uses none of the scheduler's terms.

use mete_model::Code;
use mete_proto::batch::v1::{JobRow, JobState};
use mete_proto::explain::v1::Reason;

use crate::jobs;

/// The reasons that end when other work does.
const LACK_OF_ROOM: [Code; 4] = [
    Code::NoCapacity,
    Code::NoShape,
    Code::GangBelowMinimum,
    Code::LumpBlocked,
];

/// What follows "the job waits".
const CAUSES: &[(Code, &str)] = &[
    (
        Code::BeginTime,
        "for its start time, or for its next attempt",
    ),
    (Code::Booking, "because of a booking in the calendar"),
    (
        Code::Capped,
        "because a limit of the site's policy is reached",
    ),
    (Code::Dependency, "for another job"),
    (
        Code::Earmarked,
        "because the free resources are promised to other work",
    ),
    (Code::FairWait, "because it is another team's turn"),
    (Code::Held, "until someone releases the job"),
    (
        Code::Infeasible,
        "in vain, because no node can ever give what the job asks for",
    ),
    (Code::Maintenance, "because of planned maintenance"),
    (
        Code::NoAgents,
        "because the nodes or devices that it needs are not ready",
    ),
    (Code::NotDecided, "to be considered by the scheduler"),
    (Code::Offered, "to be started, which is under way"),
    (Code::Order, "behind earlier jobs"),
    (Code::QueueHeld, "until an operator releases the queue"),
    (
        Code::QuotaBorrowExhausted,
        "because the role has used its share, and nothing can be borrowed",
    ),
    (Code::QuotaLimit, "because the role has reached its limit"),
    (
        Code::Reclaiming,
        "for other work to give resources back, which has begun",
    ),
    (Code::Throttled, "because only some may run at a time"),
];

pub(super) fn lacks_room(code: &str) -> bool {
    LACK_OF_ROOM.iter().any(|it| it.as_str() == code)
}

/// `failure` describes the first failed element.
pub(super) fn of(row: &JobRow, reason: Option<&Reason>, failure: Option<&str>) -> String {
    let (job, counts) = (&row.job, jobs::counts(row));
    if let Some(reason) = reason.filter(|_| row.pending > 0 && row.ended_ms == 0) {
        let subject = match row.pending {
            _ if row.pending == row.elements => format!("{job} waits"),
            1 => format!("1 of {} elements of {job} waits", row.elements),
            pending => format!("{pending} of {} elements of {job} wait", row.elements),
        };
        return format!("{subject} {}.", cause(row, reason));
    }
    let state = match row.state() {
        JobState::Running if jobs::reasons::current(row) == Code::NodeUnreachable.as_str() => {
            "is on a node that does not answer".to_owned()
        }
        JobState::Pending | JobState::Running => {
            format!("is {}", jobs::shown_state(row).to_lowercase())
        }
        JobState::Completed => "has completed".to_owned(),
        JobState::Cancelled if row.reason == Code::Dependency.as_str() => {
            "was cancelled, because a job that it depends on did not end as required".to_owned()
        }
        JobState::Cancelled => "was cancelled".to_owned(),
        JobState::Timeout => "reached its time limit".to_owned(),
        JobState::OutOfMemory => "ran out of memory".to_owned(),
        JobState::Evicted => "was preempted".to_owned(),
        JobState::NodeFail => "lost its node".to_owned(),
        JobState::Deadline => "missed its deadline".to_owned(),
        JobState::Failed | JobState::Unspecified => "has failed".to_owned(),
    };
    match failure {
        Some(failure) if row.array => {
            format!("{job} {state} ({counts}); the first to fail was {failure}.")
        }
        Some(failure) => format!("{job} {state}, {failure}."),
        None if row.array => format!("{job} {state} ({counts})."),
        None => format!("{job} {state}."),
    }
}

fn cause(row: &JobRow, reason: &Reason) -> String {
    if row.dependency_never_met() && reason.code == Code::Dependency.as_str() {
        return "in vain, because a job that it depends on did not end as required".to_owned();
    }
    match CAUSES.iter().find(|it| it.0.as_str() == reason.code) {
        Some((_, cause)) => (*cause).to_owned(),
        None if !lacks_room(&reason.code) => format!("because {}", reason.detail),
        None if row.avoids.is_empty() => "for other work to free enough resources".to_owned(),
        None => format!("for room on another node than {}", row.avoids),
    }
}
