//! The ticket table: open tickets indexed by agent, claim and victim, and a bounded history of
//! closed ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use mete_model::quota::TicketId;
use mete_model::{AgentId, ClaimId, FrameworkId, RunId, Timestamp};

use crate::cow_map::CowMap;
use crate::limits::{TICKETS_IN_HISTORY, VICTIMS_IN_HISTORY};
use crate::ticket::{Claimant, Ticket};

/// Open tickets with their indexes, and a bounded history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tickets {
    pub(crate) open: BTreeMap<TicketId, Arc<Ticket>>,
    /// Oldest end first.
    pub(crate) closed: VecDeque<Arc<Ticket>>,
    /// The total number of victims in `closed`.
    closed_victims: usize,
    pub(crate) index: Index,
}

/// Indexes of the open tickets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) by_agent: CowMap<AgentId, BTreeSet<TicketId>>,
    pub(crate) by_claim: CowMap<(FrameworkId, ClaimId), BTreeSet<TicketId>>,
    /// The tickets of each live victim, earliest deadline first.
    pub(crate) by_run: CowMap<(FrameworkId, RunId), BTreeSet<(Timestamp, TicketId)>>,
}

impl Index {
    pub(crate) fn add(&mut self, ticket: &Ticket) {
        for placement in &ticket.places {
            self.by_agent
                .change(placement.agent, |tickets| tickets.insert(ticket.id));
        }
        if let Some(Claimant { framework, claim }) = &ticket.claimant {
            let key = (*framework, claim.clone());
            self.by_claim
                .change(key, |tickets| tickets.insert(ticket.id));
        }
        for (_, victim) in ticket.live() {
            let key = (victim.framework, victim.run.clone());
            self.by_run
                .change(key, |tickets| tickets.insert((ticket.deadline, ticket.id)));
        }
    }

    fn remove(&mut self, ticket: &Ticket) {
        for placement in &ticket.places {
            if let Some(tickets) = self.by_agent.get_mut(&placement.agent) {
                tickets.remove(&ticket.id);
                if tickets.is_empty() {
                    self.by_agent.remove(&placement.agent);
                }
            }
        }
        if let Some(Claimant { framework, claim }) = &ticket.claimant {
            let key = (*framework, claim.clone());
            if let Some(tickets) = self.by_claim.get_mut(&key) {
                tickets.remove(&ticket.id);
                if tickets.is_empty() {
                    self.by_claim.remove(&key);
                }
            }
        }
        for (_, victim) in ticket.live() {
            let key = (victim.framework, victim.run.clone());
            if let Some(tickets) = self.by_run.get_mut(&key) {
                tickets.remove(&(ticket.deadline, ticket.id));
                if tickets.is_empty() {
                    self.by_run.remove(&key);
                }
            }
        }
    }
}

impl Tickets {
    /// All tickets: closed ones first, by end time, then the open ones.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Ticket> {
        let all = self.closed.iter().chain(self.open.values());
        all.map(|ticket| &**ticket)
    }

    /// Drops the open tickets without moving them to history.
    pub(crate) fn forget_open(&mut self) {
        self.open.clear();
        self.index = Index::default();
    }

    /// Takes an open ticket out, to be changed and put back.
    pub(crate) fn take(&mut self, id: TicketId) -> Option<Ticket> {
        let ticket = self.open.remove(&id)?;
        self.index.remove(&ticket);
        Some(Arc::unwrap_or_clone(ticket))
    }

    /// Stores a ticket as open or closed, according to its phase.
    pub(crate) fn put(&mut self, ticket: Ticket) {
        if !ticket.phase.is_over() {
            self.index.add(&ticket);
            self.open.insert(ticket.id, Arc::new(ticket));
            return;
        }
        let victims = ticket.victims().count();
        self.closed_victims = self.closed_victims.saturating_add(victims);
        self.closed.push_back(Arc::new(ticket));
        while self.closed.len() > TICKETS_IN_HISTORY
            || (self.closed_victims > VICTIMS_IN_HISTORY && self.closed.len() > 1)
        {
            let Some(oldest) = self.closed.pop_front() else {
                break;
            };
            let victims = oldest.victims().count();
            self.closed_victims = self.closed_victims.saturating_sub(victims);
        }
    }
}
