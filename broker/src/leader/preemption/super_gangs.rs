//! Preemption for super-gangs, which is all or nothing: every set that is needed gets a ticket,
//! even if its resources are idle, and they are offered as one bundle when all are ready.

use mete_model::{FrameworkId, RolePath, Sets};
use mete_state::command::OpenTicket;
use mete_state::{ClaimRecord, Command, State, Ticket};

use super::candidates::Candidate;
use super::fair_share::ROUND_INTERVAL;

fn victims(ticket: &OpenTicket) -> usize {
    ticket.places.iter().map(|place| place.victims.len()).sum()
}

/// The planned tickets to open. A super-gang's are dropped if they cover too few sets, or if none
/// needs a victim.
pub(super) fn enough_or_none(
    planned: Vec<(Option<&ClaimRecord>, OpenTicket)>,
    state: &State,
) -> impl Iterator<Item = OpenTicket> {
    let (mut sets, others): (Vec<_>, Vec<_>) = planned
        .into_iter()
        .partition(|(record, _)| record.is_some_and(|it| state.missing_sets(it) > 1));
    let missing = sets.first().and_then(|it| it.0).map_or(0, |record| {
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

/// The ordinary candidates, and the sets of the super-gang whose turn it is. The sets go last because
/// their bookings may be dropped, and later claims could not use what they booked.
pub(super) fn apart(candidates: Vec<Candidate<'_>>, round: u64) -> [Vec<Candidate<'_>>; 2] {
    let (mut sets, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|it| it.is_set);
    let mut gangs: Vec<_> = sets.iter().map(|it| gang_of(it.record)).collect();
    gangs.sort_unstable();
    gangs.dedup();
    // Fair-share rounds count apart, so that each gang gets one.
    let turn = round / ROUND_INTERVAL + round % ROUND_INTERVAL;
    let turn = usize::try_from(turn).unwrap_or(0);
    sets.retain(|it| gang_of(it.record) == gangs[turn % gangs.len()]);
    [others, sets]
}
