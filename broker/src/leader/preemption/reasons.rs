//! Refines the scheduler's waiting reasons with what only the state knows.

use mete_allocator::schedule::wants_room;
use mete_allocator::{Pass, Short, Targets, View, Waiting};
use mete_model::Code;
use mete_model::quota::Charge;
use mete_state::{State, TicketPhase};

use super::fair_share::fair_wait;

/// A claim's waiting reason, given its tickets and its gang.
pub(crate) fn explained(
    waiting: Waiting,
    state: &State,
    cluster: (&Targets, &View, &Charge),
) -> Waiting {
    let with = |waiting, reason, short, bound| Waiting {
        reason,
        short,
        bound,
        behind: None,
        ..waiting
    };
    let ticket = state
        .tickets_of_claim(waiting.framework, &waiting.claim)
        .next();
    match ticket.map(|ticket| ticket.phase) {
        Some(TicketPhase::Earmarked) => return with(waiting, Code::Earmarked, None, None),
        Some(_) => return with(waiting, Code::Reclaiming, None, None),
        None => {}
    }
    let record = state.claim(waiting.framework, &waiting.claim);
    let Some(record) = record.filter(|_| wants_room(waiting.reason)) else {
        return waiting;
    };
    let together = state.start_together(record);
    if record.remaining() < together && waiting.reason != Code::QuotaLimit {
        let short = Short {
            kind: "tasks".to_owned(),
            want: together.into(),
            have: record.remaining().into(),
        };
        with(waiting, Code::GangBelowMinimum, Some(short), None)
    } else if matches!(waiting.reason, Code::NoCapacity | Code::NoShape)
        && waiting.pass != Pass::Owned
        && let Some(bound) = fair_wait(record, together, cluster)
    {
        with(waiting, Code::FairWait, None, Some(bound))
    } else {
        waiting
    }
}
