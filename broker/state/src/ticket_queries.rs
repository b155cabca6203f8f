//! Looks up tickets, and computes the capacity that open tickets hold for their claims.

use std::collections::BTreeSet;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, Counts, FrameworkId, Resources, RunId, Timestamp};

use crate::record::Run;
use crate::shared_victims::Leftovers;
use crate::state::State;
use crate::ticket::{Claimant, Place, Ticket, common};

impl State {
    /// The open tickets, by id.
    pub fn open_tickets(&self) -> impl Iterator<Item = &Ticket> {
        self.tickets.open.values().map(|ticket| &**ticket)
    }

    /// The most recently closed tickets, by end time.
    pub fn closed_tickets(&self) -> impl DoubleEndedIterator<Item = &Ticket> {
        self.tickets.closed.iter().map(|ticket| &**ticket)
    }

    /// One ticket, open or closed.
    #[must_use]
    pub fn ticket(&self, id: TicketId) -> Option<&Ticket> {
        let open = self.tickets.open.get(&id);
        let closed = || self.tickets.closed.iter().rev().find(|it| it.id == id);
        open.or_else(closed).map(|ticket| &**ticket)
    }

    /// The open ticket that will evict a run: of those that name it, the one that is due first.
    #[must_use]
    pub fn ticket_of_run(&self, framework: FrameworkId, run: &RunId) -> Option<&Ticket> {
        // Avoid building the key, since most clusters have no ticket.
        if self.tickets.index.by_run.is_empty() {
            return None;
        }
        let (_, id) = self
            .tickets
            .index
            .by_run
            .get(&(framework, run.clone()))?
            .first()?;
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

    /// Open tickets that involve an agent.
    pub fn tickets_on(&self, agent: AgentId) -> impl Iterator<Item = &Ticket> {
        let ids = self.tickets.index.by_agent.get(&agent);
        let open = &self.tickets.open;
        ids.into_iter()
            .flatten()
            .filter_map(|id| open.get(id).map(|ticket| &**ticket))
    }

    /// Runs on an agent that end outside any ticket: they are being killed, or reach their time limit by
    /// the deadline.
    pub(crate) fn stopping_on(
        &self,
        agent: AgentId,
        deadline: Timestamp,
    ) -> impl Iterator<Item = &Run> {
        self.runs_on(agent).filter(move |run| {
            let limit = run
                .started
                .and(run.running_since())
                .zip(run.spec.time_limit)
                .filter(|_| self.level() >= crate::SHARING_LEVEL);
            (run.kill.is_some() || limit.is_some_and(|(at, limit)| at.after(limit) <= deadline))
                && self.ticket_of_run(run.framework, &run.id).is_none()
        })
    }

    /// Open tickets with live victims of a framework.
    #[must_use]
    pub fn tickets_against(&self, framework: FrameworkId) -> BTreeSet<TicketId> {
        let runs = self.tickets.index.by_run.iter();
        let own = runs.filter(|((of, _), _)| *of == framework);
        own.filter_map(|(_, tickets)| Some(tickets.first()?.1))
            .collect()
    }

    /// The free resources that open tickets have earmarked on an agent, oldest ticket first. Only
    /// their claims may use them.
    #[must_use]
    pub fn earmarked_on(&self, agent: AgentId) -> Vec<(&Ticket, Resources)> {
        let mut earmarked = Vec::new();
        if !self.tickets.index.by_agent.contains_key(&agent) {
            return earmarked;
        }
        let mut free = self.free(agent).cloned().unwrap_or_default();
        let mut leftovers = Leftovers::default();
        for ticket in self.tickets_on(agent) {
            let Some(placement) = ticket.placement(agent) else {
                continue;
            };
            let mut wanted = leftovers.uncovered(self, placement);
            if !ticket.earmarks_idle() {
                // A shared victim frees room for other tickets too, so this one keeps only what it lacks.
                if self.level() < crate::SHARING_LEVEL {
                    wanted = placement.need();
                }
                wanted = common(&wanted, &placement.freed);
            }
            let part = common(&wanted, &free);
            if !part.is_zero() {
                free.saturating_subtract(&part);
                earmarked.push((ticket, part));
            }
        }
        earmarked
    }

    /// An agent's free resources that no other ticket has earmarked.
    pub(crate) fn available_to(&self, ticket: TicketId, agent: AgentId) -> Resources {
        let mut free = self.free(agent).cloned().unwrap_or_default();
        for (other, earmarked) in self.earmarked_on(agent) {
            if other.id != ticket {
                free.saturating_subtract(&earmarked);
            }
        }
        free
    }

    /// An agent's free resources that no ticket has earmarked.
    #[must_use]
    pub fn available(&self, agent: AgentId) -> Option<Resources> {
        let mut free = self.free(agent)?.clone();
        for (_, earmarked) in self.earmarked_on(agent) {
            free.saturating_subtract(&earmarked);
        }
        Some(free)
    }

    pub(crate) fn held_by_live(&self, placement: &Place) -> Resources {
        let mut held = Resources::default();
        for victim in placement.live() {
            if let Some(run) = self.run(victim.framework, &victim.run) {
                held.add(run.frees());
            }
        }
        held
    }

    /// The ticket's agents whose capacity is entirely free, with their slots. Empty for a gang
    /// until all are free.
    #[must_use]
    pub fn earmarks(&self, ticket: &Ticket) -> Vec<(AgentId, Vec<Resources>)> {
        if ticket.claimant.is_none() || ticket.phase.is_over() || ticket.awaits_quota() {
            return Vec::new();
        }
        let wanted = ticket.places.iter().filter(|it| !it.slots.is_empty());
        let mut counted = Counts::NONE;
        if !ticket.counted_need().is_empty() {
            let mut earmarked = self.counted_earmarked().into_iter();
            let earmarked = earmarked.find(|(of, _)| of.id == ticket.id);
            counted = earmarked.map_or(Counts::NONE, |(_, earmarked)| earmarked);
        }
        let (ready, waiting): (Vec<&Place>, Vec<&Place>) = wanted.partition(|placement| {
            let need = placement.need();
            let mut earmarked = self.earmarked_on(placement.agent).into_iter();
            let has_capacity =
                earmarked.any(|(of, earmarked)| of.id == ticket.id && earmarked.contains(&need));
            let is_ready = has_capacity && counted.shortage(&need.counted).is_none();
            if is_ready {
                counted.subtract(&need.counted);
            }
            is_ready
        });
        if !waiting.is_empty() && self.starts_together(ticket) {
            return Vec::new();
        }
        let slots = ready.into_iter();
        slots
            .map(|placement| (placement.agent, placement.slots.clone()))
            .collect()
    }

    /// The fewest slots with which a ticket is still useful: what its gang lacks, less the slots of
    /// older tickets.
    #[must_use]
    pub fn min_slots(&self, ticket: &Ticket) -> usize {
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
