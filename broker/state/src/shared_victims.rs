//! Accounts for victims that several tickets count on.
//!
//! Tickets draw on a victim's resources in the order of their ids. The ticket with the earliest
//! deadline notifies and evicts it, and it is spared once no ticket names it.

use std::collections::BTreeMap;

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, Resources, RunId};

use crate::state::State;
use crate::ticket::{Place, Ticket, Victim};

/// What the victims have left after the placements that have drawn on them so far.
#[derive(Debug, Default)]
pub(crate) struct Leftovers<'a>(BTreeMap<(FrameworkId, &'a RunId), Resources>);

impl<'a> Leftovers<'a> {
    /// Draws `need` from these victims, and returns all that they had left before.
    pub(crate) fn draw(
        &mut self,
        state: &State,
        victims: impl Iterator<Item = &'a Victim>,
        mut need: Resources,
    ) -> Resources {
        let mut supply = Resources::default();
        for victim in victims {
            let Some(run) = state.run(victim.framework, &victim.run) else {
                continue;
            };
            let left = self.0.entry((victim.framework, &victim.run));
            let left = left.or_insert_with(|| run.frees().clone());
            supply.add(left);
            let wanted = need.clone();
            need.saturating_subtract(left);
            left.saturating_subtract(&wanted);
        }
        supply
    }

    /// The part of a placement's need that its live victims do not supply.
    pub(crate) fn uncovered(&mut self, state: &State, placement: &'a Place) -> Resources {
        let mut need = placement.need();
        let supply = self.draw(state, placement.live(), need.clone());
        need.saturating_subtract(&supply);
        need
    }
}

impl Ticket {
    pub(crate) fn placement(&self, agent: AgentId) -> Option<&Place> {
        self.places
            .iter()
            .find(|placement| placement.agent == agent)
    }
}

impl State {
    /// What victims on an agent leave for a ticket once the other tickets have drawn on them.
    pub(crate) fn left_for<'a>(
        &'a self,
        ticket: TicketId,
        agent: AgentId,
        victims: impl Iterator<Item = &'a Victim>,
    ) -> Resources {
        let mut leftovers = Leftovers::default();
        let others = self.tickets_on(agent).filter(|it| it.id != ticket);
        for placement in others.filter_map(|it| it.placement(agent)) {
            leftovers.uncovered(self, placement);
        }
        leftovers.draw(self, victims, Resources::default())
    }

    /// Whether another ticket names a live victim of this one too.
    pub(crate) fn is_shared(&self, ticket: TicketId, victim: &Victim) -> bool {
        let tickets = self
            .tickets
            .index
            .by_run
            .get(&(victim.framework, victim.run.clone()));
        tickets
            .into_iter()
            .flatten()
            .any(|(_, other)| *other != ticket)
    }

    /// A ticket's live victims, without those that an earlier ticket evicts.
    pub fn notified_by<'a>(&'a self, ticket: &'a Ticket) -> impl Iterator<Item = &'a Victim> {
        ticket.live().map(|(_, victim)| victim).filter(|victim| {
            let first = self.ticket_of_run(victim.framework, &victim.run);
            first.is_none_or(|first| (ticket.deadline, ticket.id) <= (first.deadline, first.id))
        })
    }
}
