//! Preemption for super-gangs, which is all or nothing: every set that is needed gets a ticket,
//! even if its resources are idle, and they are offered as one bundle when all are ready.

use mete_model::{FrameworkId, RolePath, Sets};
use mete_state::command::OpenTicket;
use mete_state::{ClaimRecord, Command, State, Ticket};

use super::Candidate;

/// The number of tasks to preempt for. A set of a super-gang that has not started asks only for its
/// minimum.
pub(super) fn wanted(record: &ClaimRecord, state: &State) -> u32 {
    if state.missing_sets(record) > 1 {
        record.remaining().min(record.claim.terms.min)
    } else {
        record.remaining()
    }
}

fn victims(ticket: &OpenTicket) -> usize {
    ticket.places.iter().map(|place| place.victims.len()).sum()
}

/// The planned tickets to open. A super-gang's are dropped if they cover too few sets, or if none
/// needs a victim.
pub(super) fn enough_or_none(
    planned: Vec<(&ClaimRecord, OpenTicket)>,
    state: &State,
) -> impl Iterator<Item = OpenTicket> {
    let (mut sets, others): (Vec<_>, Vec<_>) = planned
        .into_iter()
        .partition(|(record, _)| state.missing_sets(record) > 1);
    let missing = sets.first().map_or(0, |(record, _)| {
        if with_tickets(record, state) > 0 {
            0
        } else {
            state.missing_sets(record)
        }
    });
    sets.sort_by_key(|(_, ticket)| victims(ticket));
    sets.truncate(missing);
    let taking = sets
        .last()
        .filter(|(_, ticket)| victims(ticket) > 0 && sets.len() == missing);
    match taking.map(|(_, ticket)| ticket.cause) {
        Some(cause) => sets
            .iter_mut()
            .filter(|it| victims(&it.1) == 0)
            .for_each(|it| it.1.cause = cause),
        None => sets.clear(),
    }
    others.into_iter().chain(sets).map(|(_, ticket)| ticket)
}

/// The number of the super-gang's sets that have a ticket.
fn with_tickets(record: &ClaimRecord, state: &State) -> usize {
    let sets = state.waiting_sets(record);
    sets.filter_map(|it| state.tickets_of_claim(it.framework, &it.claim.id).next())
        .count()
}

/// Cancels a super-gang's tickets once too few of its sets have one.
pub(super) fn cancel_incomplete(state: &State) -> impl Iterator<Item = Command> {
    let alone = state.open_tickets().filter(|ticket| {
        record_of(ticket, state).is_some_and(|it| with_tickets(it, state) < state.missing_sets(it))
    });
    alone.map(|ticket| Command::CancelTicket {
        ticket: ticket.id,
        keep: 0,
        reason: "the other sets of its super-gang do not fit".to_owned(),
        actor: String::new(),
    })
}

fn record_of<'a>(ticket: &Ticket, state: &'a State) -> Option<&'a ClaimRecord> {
    let claimant = ticket.claimant.as_ref()?;
    state.claim(claimant.framework, &claimant.claim)
}

/// Whether two tickets were opened together for one super-gang, and so count as one lapse.
pub(super) fn are_one(tickets: [&Ticket; 2], state: &State) -> bool {
    let [one, other] =
        tickets.map(|ticket| Some((gang_of(record_of(ticket, state)?)?, ticket.deadline)));
    one.is_some() && one == other
}

fn gang_of(record: &ClaimRecord) -> Option<(FrameworkId, &RolePath, &Sets)> {
    Some((
        record.framework,
        &record.claim.role,
        record.claim.terms.sets.as_ref()?,
    ))
}

/// The first `max` candidates, then the sets of the first super-gang. The sets go last because
/// their bookings may be dropped, and later claims could not use what they booked.
pub(super) fn with_one_super_gang<'a>(
    candidates: Vec<Candidate<'a>>,
    max: usize,
    state: &State,
) -> Vec<Candidate<'a>> {
    let (sets, mut candidates): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|it| state.missing_sets(it.record) > 1);
    candidates.truncate(max);
    let first = sets.first().and_then(|it| gang_of(it.record));
    candidates.extend(sets.iter().filter(|it| gang_of(it.record) == first));
    candidates
}
