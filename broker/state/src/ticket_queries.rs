//! Looks up tickets, and computes the capacity that open tickets hold for their claims.

use std::collections::BTreeSet;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Counts, FrameworkId, Resources, RunId};

use crate::record::Run;
use crate::state::State;
use crate::ticket::{Claimant, Place, Ticket, common};

impl State {
    /// Tickets that are not over, by number.
    pub fn open_tickets(&self) -> impl Iterator<Item = &Ticket> {
        self.tickets.open.values().map(|ticket| &**ticket)
    }

    /// The last tickets that are over, oldest end first.
    pub fn closed_tickets(&self) -> impl DoubleEndedIterator<Item = &Ticket> {
        self.tickets.closed.iter().map(|ticket| &**ticket)
    }

    /// One ticket, open or over.
    #[must_use]
    pub fn ticket(&self, id: TicketId) -> Option<&Ticket> {
        let open = self.tickets.open.get(&id);
        let closed = || self.tickets.closed.iter().rev().find(|it| it.id == id);
        open.or_else(closed).map(|ticket| &**ticket)
    }

    /// The open ticket of which a run is a victim.
    #[must_use]
    pub fn ticket_of_run(&self, framework: FrameworkId, run: &RunId) -> Option<&Ticket> {
        // A key of both parts has to be built; most clusters have no ticket at all.
        if self.tickets.index.by_run.is_empty() {
            return None;
        }
        let id = self.tickets.index.by_run.get(&(framework, run.clone()))?;
        self.tickets.open.get(id).map(|ticket| &**ticket)
    }

    /// Open tickets for one claim.
    pub fn tickets_of_claim(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
    ) -> impl Iterator<Item = &Ticket> {
        let index = &self.tickets.index.by_claim;
        let ids = (!index.is_empty())
            .then(|| index.get(&(framework, claim.clone())))
            .flatten();
        let open = &self.tickets.open;
        ids.into_iter()
            .flatten()
            .filter_map(|id| open.get(id).map(|ticket| &**ticket))
    }

    /// Open tickets with something to do on an agent.
    pub fn tickets_on(&self, agent: AgentId) -> impl Iterator<Item = &Ticket> {
        let ids = self.tickets.index.by_agent.get(&agent);
        let open = &self.tickets.open;
        ids.into_iter()
            .flatten()
            .filter_map(|id| open.get(id).map(|ticket| &**ticket))
    }

    /// Runs on an agent that are being killed outside any ticket.
    pub fn stopping_on(&self, agent: AgentId) -> impl Iterator<Item = &Run> {
        self.runs_on(agent).filter(|run| {
            run.kill.is_some() && self.ticket_of_run(run.framework, &run.id).is_none()
        })
    }

    /// Open tickets with live victims of a framework.
    #[must_use]
    pub fn tickets_against(&self, framework: FrameworkId) -> BTreeSet<TicketId> {
        let runs = self.tickets.index.by_run.iter();
        let own = runs.filter(|((of, _), _)| *of == framework);
        own.map(|(_, ticket)| *ticket).collect()
    }

    /// What open tickets keep of an agent's free resources, oldest ticket first; nobody but their
    /// claims may have it.
    #[must_use]
    pub fn kept_on(&self, agent: AgentId) -> Vec<(&Ticket, Resources)> {
        let mut kept = Vec::new();
        if !self.tickets.index.by_agent.contains_key(&agent) {
            return kept;
        }
        let mut free = self.free(agent).cloned().unwrap_or_default();
        for ticket in self.tickets_on(agent) {
            let mut places = ticket.places.iter();
            let Some(place) = places.find(|place| place.agent == agent) else {
                continue;
            };
            let part = common(&self.wish_of(ticket, place), &free);
            if !part.is_zero() {
                free.saturating_subtract(&part);
                kept.push((ticket, part));
            }
        }
        kept
    }

    /// What a ticket may count on that is free: all that is not kept for others.
    pub(crate) fn available_to(&self, ticket: TicketId, agent: AgentId) -> Resources {
        let mut free = self.free(agent).cloned().unwrap_or_default();
        for (other, kept) in self.kept_on(agent) {
            if other.id != ticket {
                free.saturating_subtract(&kept);
            }
        }
        free
    }

    /// What anybody may have of an agent: what is free and not kept for a ticket.
    #[must_use]
    pub fn available(&self, agent: AgentId) -> Option<Resources> {
        let mut free = self.free(agent)?.clone();
        for (_, kept) in self.kept_on(agent) {
            free.saturating_subtract(&kept);
        }
        Some(free)
    }

    /// What a ticket tries to hold of an agent's free resources: its need, less what its live
    /// victims will free.
    fn wish_of(&self, ticket: &Ticket, place: &Place) -> Resources {
        let mut wish = place.need();
        if ticket.keeps_idle() {
            wish.saturating_subtract(&self.held_by_live(place));
            return wish;
        }
        common(&wish, &place.freed)
    }

    pub(crate) fn held_by_live(&self, place: &Place) -> Resources {
        let mut held = Resources::default();
        for victim in place.live() {
            if let Some(run) = self.run(victim.framework, &victim.run) {
                held.add(&run.resources);
            }
        }
        held
    }

    /// The ticket's places whose capacity is entirely free, with their slots. Empty for a gang
    /// until all places are free.
    #[must_use]
    pub fn earmarks(&self, ticket: &Ticket) -> Vec<(AgentId, Vec<Resources>)> {
        if ticket.claimant.is_none() || ticket.phase.is_over() || ticket.awaits_quota() {
            return Vec::new();
        }
        let wanted = ticket.places.iter().filter(|it| !it.slots.is_empty());
        let mut pieces = Counts::NONE;
        if !ticket.counted_need().is_empty() {
            let mut kept = self.counted_kept().into_iter();
            let kept = kept.find(|(of, _)| of.id == ticket.id);
            pieces = kept.map_or(Counts::NONE, |(_, kept)| kept);
        }
        let (ready, waiting): (Vec<&Place>, Vec<&Place>) = wanted.partition(|place| {
            let need = place.need();
            let mut kept = self.kept_on(place.agent).into_iter();
            let has_room = kept.any(|(of, kept)| of.id == ticket.id && kept.contains(&need));
            let is_ready = has_room && pieces.shortage(&need.counted).is_none();
            if is_ready {
                pieces.subtract(&need.counted);
            }
            is_ready
        });
        if !waiting.is_empty() && self.starts_together(ticket) {
            return Vec::new();
        }
        let slots = ready.into_iter();
        slots
            .map(|place| (place.agent, place.slots.clone()))
            .collect()
    }

    /// The fewest slots with which a ticket is still useful: what its gang lacks, less the slots of
    /// older tickets.
    #[must_use]
    pub fn least_slots(&self, ticket: &Ticket) -> usize {
        let Some(Claimant { framework, claim }) = &ticket.claimant else {
            return 0;
        };
        let record = self.claim(*framework, claim);
        let missing = record.map_or(0, |record| self.start_together(record));
        let older = self.tickets_of_claim(*framework, claim);
        let older = older
            .filter(|other| other.id < ticket.id)
            .map(Ticket::slots);
        older.fold(
            usize::try_from(missing).unwrap_or(usize::MAX),
            usize::saturating_sub,
        )
    }

    /// The claim's tasks start together or not at all.
    pub(crate) fn starts_together(&self, ticket: &Ticket) -> bool {
        let claimant = ticket.claimant.as_ref();
        let record = claimant.and_then(|it| self.claim(it.framework, &it.claim));
        record.is_some_and(|record| record.claim.terms.min > 1)
    }
}
