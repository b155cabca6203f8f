//! Explains preemption: the tickets that free resources for a claim, and those that end tasks.

use std::collections::BTreeSet;

use mete_model::{ClaimId, Code, FrameworkId, Span, Timestamp};
use mete_proto::explain::v1 as wire;
use mete_state::{Run, State, Ticket, TicketPhase, Victim};

use super::{help, reason};
use crate::admin::reason_text::tasks;
use crate::admin::tickets::run_of;
use crate::preemption_text;

/// Tickets that one answer describes.
const MAX_TICKETS: usize = 10;

/// Victim roles that one message names.
const MAX_ROLES: usize = 3;

/// Reasons, with the advice that belongs to them.
pub(in crate::admin) type Finding = (wire::Reason, Vec<wire::Help>);

/// Whether preemption may remove this reason for waiting.
pub(in crate::admin) fn may_resolve(code: Code) -> bool {
    [
        Code::NoCapacity,
        Code::NoShape,
        Code::Order,
        Code::FairWait,
        Code::QuotaBorrowExhausted,
        Code::QuotaLimit,
        Code::Reclaiming,
    ]
    .contains(&code)
}

/// `3 tasks of role physics`
fn victims<'a>(state: &State, victims: impl Iterator<Item = &'a Victim>) -> String {
    let victims: Vec<&Victim> = victims.collect();
    let runs = victims.iter().filter_map(|victim| run_of(state, victim));
    let roles: BTreeSet<&str> = runs.map(|run| run.role.as_str()).collect();
    let count = tasks(victims.len());
    match Vec::from_iter(roles).as_slice() {
        [] => count,
        [role] => format!("{count} of role {role}"),
        roles if roles.len() <= MAX_ROLES => format!("{count} of roles {}", roles.join(", ")),
        roles => format!("{count} of {} roles", roles.len()),
    }
}

/// `in 25s`, or `now`.
fn when(left: Span) -> String {
    if left == Span::ZERO {
        "now".to_owned()
    } else {
        format!("in {}", left.rough())
    }
}

fn finding(ticket: &Ticket, detail: String) -> Finding {
    let mut reason = reason(Code::Reclaiming.as_str(), "quota", detail);
    reason.since_ms = ticket.opened.0;
    let show = format!("mete ticket show {}", ticket.id);
    (
        reason,
        vec![help("wait", "see the victims and the deadline", show)],
    )
}

/// Describes those of the tickets that still wait for victims to end, for their beneficiary.
pub(super) fn in_progress<'a>(
    (state, now): (&State, Timestamp),
    tickets: impl Iterator<Item = &'a Ticket>,
) -> Vec<Finding> {
    let tickets = tickets.filter(|ticket| ticket.live().next().is_some());
    let findings = tickets.take(MAX_TICKETS).map(|ticket| {
        let detail = format!(
            "ticket {} preempts {} {} to start {}: {}",
            ticket.id,
            victims(state, ticket.live().map(|(_, victim)| victim)),
            when(ticket.deadline.since(now)),
            tasks(ticket.slots()),
            crate::preemption_text::rule(ticket),
        );
        finding(ticket, detail)
    });
    findings.collect()
}

/// Describes the tickets for a claim that a forecast has opened after `revision`.
pub(in crate::admin) fn forecast(
    (state, revision): (&State, u64),
    framework: FrameworkId,
    claim: &ClaimId,
) -> Option<Finding> {
    let tickets = state.open_tickets().chain(state.closed_tickets());
    let tickets = tickets.filter(|ticket| {
        let claimant = ticket.claimant.as_ref();
        ticket.revision > revision
            && ticket.phase <= TicketPhase::Consumed
            && claimant.is_some_and(|it| it.framework == framework && it.claim == *claim)
    });
    let tickets: Vec<&Ticket> = tickets.collect();
    let grace = tickets
        .iter()
        .map(|it| it.deadline.since(it.opened))
        .max()?;
    let launched = |ticket: &Ticket| usize::try_from(ticket.launched).unwrap_or_default();
    let starting = tickets.iter().map(|it| it.slots() + launched(it)).sum();
    let rules: BTreeSet<String> = tickets
        .iter()
        .map(|it| crate::preemption_text::rule(it))
        .collect();
    let all = tickets.iter().flat_map(|it| it.victims());
    let detail = format!(
        "preempting {} will start {} after a grace of {}: {}",
        victims(state, all.map(|(_, victim)| victim)),
        tasks(starting),
        grace.rough(),
        Vec::from_iter(rules).join(", "),
    );
    let advice = help(
        "wait",
        "the leader opens a ticket for it",
        "mete ticket list",
    );
    Some((
        reason(Code::Reclaiming.as_str(), "quota", detail),
        vec![advice],
    ))
}

/// Describes the tickets that will end some of the selected runs.
pub(super) fn notices(
    (state, now): (&State, Timestamp),
    selects: impl Fn(&Run) -> bool,
) -> Vec<Finding> {
    let evicting = state.open_tickets();
    let evicting = evicting.filter(|it| mete_model::quota::is_deadline(it.deadline.since(now)));
    let findings = evicting.filter_map(|ticket| {
        let runs = state
            .notified_by(ticket)
            .filter_map(|victim| run_of(state, victim));
        let count = runs.filter(|run| selects(run)).count();
        (count > 0).then(|| {
            let detail = format!(
                "{} will be preempted {} by {}",
                tasks(count),
                when(ticket.deadline.since(now)),
                preemption_text::ticket(ticket)
            );
            finding(ticket, detail)
        })
    });
    findings.take(MAX_TICKETS).collect()
}

/// Adds findings after the dominant reason, or as the dominant reason if nothing else is wrong.
pub(super) fn add(answer: &mut wire::ExplainResponse, findings: Vec<Finding>) {
    if findings.is_empty() {
        return;
    }
    let (reasons, helps): (Vec<_>, Vec<_>) = findings.into_iter().unzip();
    answer
        .reasons
        .retain(|it| it.code != Code::NothingWaits.as_str());
    let at = usize::from(answer.reasons.first().is_some_and(|it| it.code != "OK"));
    answer.reasons.splice(at..at, reasons);
    answer.helps.extend(helps.into_iter().flatten());
}
