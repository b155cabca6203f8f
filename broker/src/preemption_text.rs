//! Describes preemptions in task statuses, notices and explanations.
//!
//! The text that the state machine stores is part of the state digest and must be the same in
//! every release, so these words are added when a record is rendered.

use std::borrow::Cow;

use mete_model::task::KILLED_ON_REQUEST;
use mete_model::{Code, Status};
use mete_proto::convert::write_status;
use mete_proto::types::v1 as types;
use mete_state::limits::STATUS_BYTES;
use mete_state::{Run, State, Ticket};

/// `ticket t-4: guarantee (R1) for role physics, claim train-2`
pub(crate) fn ticket(ticket: &Ticket) -> String {
    let subject = match (&ticket.role, &ticket.claimant) {
        (Some(role), Some(claimant)) => format!(" for role {role}, claim {}", claimant.claim),
        (Some(role), None) if ticket.is_for_conflict() => {
            format!(" for role {role}, whose pod conflicts with it by host port or anti-affinity")
        }
        (Some(role), None) => format!(" of role {role}"),
        (None, _) => String::new(),
    };
    format!("ticket {}: {}{subject}", ticket.id, rule(ticket))
}

/// The name and code of a ticket's rule.
pub(crate) fn rule(ticket: &Ticket) -> String {
    if ticket.is_for_overcommit() {
        format!("overcommitted node ({})", ticket.cause)
    } else if ticket.is_for_idle_gpus() {
        format!("idle GPUs ({})", ticket.cause)
    } else {
        ticket.cause.label()
    }
}

/// The ticket for which the run was killed, if there is one.
pub(crate) fn of_run(state: &State, run: &Run) -> Option<String> {
    let reclaimed = run.kill.as_ref()?.reclaimed?;
    Some(state.ticket(reclaimed.ticket).map_or_else(
        // Runs stay in history for longer than tickets.
        || format!("ticket {}: {}", reclaimed.ticket, reclaimed.cause.label()),
        ticket,
    ))
}

/// The message of a status. The last status of a preempted run names the ticket.
pub(crate) fn message<'a>(state: &State, run: &Run, status: &'a Status) -> Cow<'a, str> {
    let kill = run.kill.as_ref().filter(|kill| {
        status.phase.is_terminal() && (kill.by == Code::Evicted || status.reason == Some(kill.by))
    });
    let Some((kill, ticket)) = kill.and_then(|kill| Some((kill, of_run(state, run)?))) else {
        return Cow::Borrowed(&status.message);
    };
    let reported = status.message.as_str();
    let reported = reported.strip_prefix(&kill.reason).unwrap_or(reported);
    let reported = reported.strip_prefix(KILLED_ON_REQUEST).unwrap_or(reported);
    let mut text = match reported.trim_start_matches("; ") {
        "" => format!("preempted by {ticket}"),
        reported => format!("preempted by {ticket}; {reported}"),
    };
    if run.lent().is_some() {
        text += "; it was suspended, and then evicted because its room was needed or it had waited too long";
    }
    text.truncate(text.floor_char_boundary(STATUS_BYTES));
    Cow::Owned(text)
}

/// A status as the run's framework receives it.
pub(crate) fn status(state: &State, run: &Run, status: &Status) -> types::Status {
    let mut written = write_status(run.framework, status, run.agent.to_string());
    if let Cow::Owned(message) = message(state, run, status) {
        written.message = message;
    }
    written
}
