//! Describes preemption tickets.

use mete_model::quota::Cause;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Object, Ticket};

/// The phases of a ticket that has not ended.
pub const OPEN: [&str; 4] = ["planned", "notified", "releasing", "earmarked"];

/// Returns the ticket in an object of the admin API.
pub fn of(object: Object) -> Option<Ticket> {
    let Content::Ticket(ticket) = object.object? else {
        return None;
    };
    Some(ticket)
}

/// The rule's name and code; only the code if a newer master has sent an unknown one.
pub fn rule(ticket: &Ticket) -> String {
    if ticket.cause == Cause::Limit.as_str() && ticket.role.is_empty() {
        return format!("overcommitted node ({})", ticket.cause);
    }
    if ticket.cause == Cause::Limit.as_str() && !ticket.claim.is_empty() {
        return format!("idle GPUs ({})", ticket.cause);
    }
    let cause = ticket.cause.parse();
    cause.map_or_else(|_| ticket.cause.clone(), Cause::label)
}

/// What the ticket frees resources for.
pub fn beneficiary(ticket: &Ticket) -> String {
    match (ticket.claim.as_str(), ticket.cause.as_str()) {
        ("", "MOVE") => "a rebalance".to_owned(),
        ("", "DRAIN") => "a drained node".to_owned(),
        ("", _) if ticket.role.is_empty() => "a node's pods".to_owned(),
        ("", _) => "a limit".to_owned(),
        (claim, _) => format!("{}/{claim}", ticket.framework),
    }
}

/// The ticket's phase and its meaning.
pub fn phase(ticket: &Ticket) -> String {
    let meaning = match ticket.phase.as_str() {
        "planned" => "the victims' frameworks have not been notified yet",
        "notified" => "the victims may run until the deadline",
        "releasing" => "the victims are stopping",
        "earmarked" => "the resources are free and held for the claim",
        "consumed" if ticket.claim.is_empty() => "all victims have ended",
        "consumed" => "the claim has received the resources",
        "expired" => "the claim did not use the resources in time",
        _ => return ticket.phase.clone(),
    };
    format!("{}: {meaning}", ticket.phase)
}
