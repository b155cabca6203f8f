//! Room for a super-gang: a ticket for each set that it needs, also for one whose room is idle, and
//! one bundle when all are ready (decision 0113).

use std::collections::BTreeMap;

use mete_model::quota::TicketId;
use mete_state::command::OpenTicket;
use mete_state::{ClaimRecord, State};

use crate::leader::LeaderTerm;
use crate::leader::offer_book::Wanted;

/// Tasks for which a claim takes something back. A set leaves the rest to the others, at first.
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

/// Those of the planned tickets that are opened: nobody leaves for a super-gang that would not
/// start all the same, or that starts in what is idle.
pub(super) fn enough_or_none(
    planned: Vec<(&ClaimRecord, OpenTicket)>,
    state: &State,
) -> impl Iterator<Item = OpenTicket> {
    let mut opened = Vec::new();
    let mut gangs = BTreeMap::new();
    for (record, ticket) in planned {
        if state.missing_sets(record) > 1 {
            let gang = (
                record.framework,
                &record.claim.role,
                &record.claim.terms.sets,
            );
            gangs
                .entry(gang)
                .or_insert((record, Vec::new()))
                .1
                .push(ticket);
        } else {
            opened.push(ticket);
        }
    }
    for (record, mut tickets) in gangs.into_values() {
        let sets = state.waiting_sets(record);
        let open = sets.filter_map(|it| state.tickets_of_claim(it.framework, &it.claim.id).next());
        let open: Vec<_> = open.map(|ticket| ticket.cause).collect();
        let missing = state.missing_sets(record).saturating_sub(open.len());
        tickets.sort_by_key(victims);
        tickets.truncate(missing);
        let taking = tickets.iter().find(|ticket| victims(ticket) > 0);
        let cause = taking.map(|ticket| ticket.cause).or(open.first().copied());
        if let Some(cause) = cause.filter(|_| tickets.len() == missing) {
            for idle in tickets.iter_mut().filter(|ticket| victims(ticket) == 0) {
                idle.cause = cause;
            }
            opened.extend(tickets);
        }
    }
    opened.into_iter()
}

impl LeaderTerm {
    /// What the tickets of a claim's super-gang have ready, once that is enough to start.
    pub(super) fn earmarks_of_sets(
        &self,
        record: &ClaimRecord,
        state: &State,
    ) -> Vec<(TicketId, Wanted)> {
        let ready = state.waiting_sets(record).filter_map(|set| {
            let ticket = state
                .tickets_of_claim(set.framework, &set.claim.id)
                .next()?;
            Some(self.earmarks_of(ticket, set, state)).filter(|parts| !parts.is_empty())
        });
        let ready: Vec<_> = ready.collect();
        if ready.len() < state.missing_sets(record) {
            return Vec::new();
        }
        ready.into_iter().flatten().collect()
    }
}
