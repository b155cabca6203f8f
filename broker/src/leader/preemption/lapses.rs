//! Backoff for claims and frameworks that preempt and then leave their earmarks unused.
//!
//! After one such lapse, a claim waits one grace for its next ticket. After three in ten minutes,
//! its framework gets no tickets in that role until it launches something there. One framework may
//! serve many teams, and a task that cannot start must not cost the others their guarantees.

use std::collections::BTreeMap;

use mete_model::quota::TicketId;
use mete_model::{FrameworkId, RolePath, Span, Timestamp};
use mete_state::{ClaimRecord, Command, State, Ticket, TicketPhase};

/// The reason of a ticket whose earmark was declined. It is stored and compared, so it must not
/// change.
const DECLINED: &str = "the claim declined what was set aside for it";

const TOO_SMALL: &str = "its gang now needs room for more tasks";

/// How long a lapse is remembered.
pub(crate) const MEMORY: Span = Span::minutes(10);

/// This many recent lapses without a launch since block a framework's tickets in a role.
const MAX_LAPSES: usize = 3;

/// A framework in one role.
type Party = (FrameworkId, RolePath);

/// The recent lapses of each party, newest first.
#[derive(Debug)]
pub(super) struct RecentLapses<'a> {
    state: &'a State,
    now: Timestamp,
    lapses: BTreeMap<Party, Vec<&'a Ticket>>,
    /// For those with too many lapses, whether they have launched something since.
    redeemed: BTreeMap<Party, bool>,
}

impl<'a> RecentLapses<'a> {
    pub(super) fn of(state: &'a State, now: Timestamp) -> Self {
        let ended = |ticket: &Ticket| ticket.ended.unwrap_or_default();
        let recent = state.closed_tickets().rev();
        let recent = recent.take_while(|ticket| ended(ticket).after(MEMORY) > now);
        let mut lapses: BTreeMap<Party, Vec<&Ticket>> = BTreeMap::new();
        for ticket in recent.filter(|ticket| is_lapse(ticket)) {
            if let Some((claimant, role)) = ticket.claimant.as_ref().zip(ticket.role.clone()) {
                lapses
                    .entry((claimant.framework, role))
                    .or_default()
                    .push(ticket);
            }
        }
        Self {
            state,
            now,
            lapses,
            redeemed: BTreeMap::new(),
        }
    }

    /// Whether the claim may get a ticket.
    pub(super) fn may_preempt(&mut self, record: &ClaimRecord, grace: Span) -> bool {
        let party = (record.framework, record.claim.role.clone());
        let Some(lapses) = self.lapses.get(&party) else {
            return true;
        };
        let is_own = |ticket: &&&Ticket| {
            let claimant = ticket.claimant.as_ref();
            claimant.is_some_and(|it| it.claim == record.claim.id)
        };
        let ended = |ticket: &Ticket| ticket.ended.unwrap_or_default();
        let own = lapses.iter().find(is_own);
        if own.is_some_and(|ticket| ended(ticket).after(grace) > self.now) {
            return false;
        }
        let times = lapses
            .chunk_by(|one, other| are_one([one, other], self.state))
            .count();
        let Some(last) = lapses.first().filter(|_| times >= MAX_LAPSES) else {
            return true;
        };
        let (state, last) = (self.state, ended(last));
        *self.redeemed.entry(party).or_insert_with(|| {
            let mut runs = state.runs(record.framework);
            runs.any(|run| run.launched > last && run.role == record.claim.role)
        })
    }
}

/// The framework of each recent lapse among the tickets that have closed after `last`, which it advances.
pub(super) fn read_new(
    state: &State,
    last: &mut Option<TicketId>,
    now: Timestamp,
) -> Vec<FrameworkId> {
    let newest = state.closed_tickets().next_back().map(|it| it.id);
    let read = std::mem::replace(last, newest);
    let new = state
        .closed_tickets()
        .rev()
        .take_while(|it| Some(it.id) != read);
    let is_recent = |it: &&Ticket| it.ended.unwrap_or_default().after(MEMORY) > now;
    let mut lapses = Vec::from_iter(new.filter(|it| is_lapse(it)).filter(is_recent));
    lapses.dedup_by(|one, other| are_one([one, other], state));
    let claimants = lapses.into_iter().filter_map(|it| it.claimant.as_ref());
    claimants.map(|it| it.framework).collect()
}

/// Whether a ticket's gang has lost running members, so that none of its tickets makes room for
/// its minimum. Each is offered alone, so their slots do not add up.
fn is_too_small(ticket: &Ticket, state: &State) -> bool {
    let claimant = ticket.claimant.as_ref();
    let record = claimant.and_then(|it| state.claim(it.framework, &it.claim));
    record.is_some_and(|record| {
        let tickets = state.tickets_of_claim(record.framework, &record.claim.id);
        tickets.map(Ticket::slots).max().unwrap_or(0) < state.start_together(record) as usize
    })
}

/// Cancels a ticket whose offer was declined. A gang that cannot use the offer is not penalised.
pub(crate) fn cancel_declined(ticket: TicketId, state: &State) -> Command {
    let reason = match state.ticket(ticket) {
        Some(ticket) if is_too_small(ticket, state) => TOO_SMALL,
        Some(_) | None => DECLINED,
    };
    Command::CancelTicket {
        ticket,
        keep: 0,
        reason: reason.to_owned(),
        actor: String::new(),
    }
}

/// Whether a ticket's earmark went unused.
fn is_lapse(ticket: &Ticket) -> bool {
    let is_declined = ticket.phase == TicketPhase::Cancelled && ticket.reason == DECLINED;
    ticket.phase == TicketPhase::Expired || is_declined
}

/// Whether two tickets were opened together for one super-gang, and so count as one lapse.
fn are_one(tickets: [&Ticket; 2], state: &State) -> bool {
    let [one, other] = tickets.map(|ticket| {
        let claimant = ticket.claimant.as_ref()?;
        let claim = &state.claim(claimant.framework, &claimant.claim)?.claim;
        let sets = claim.terms.sets.as_ref()?;
        Some((claimant.framework, &claim.role, sets, ticket.deadline))
    });
    one.is_some() && one == other
}
