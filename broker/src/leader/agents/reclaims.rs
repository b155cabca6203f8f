//! Tells each agent which of its runs will be evicted, so that the tasks can prepare.
//!
//! An agent always gets its whole list: in the welcome, and after each change. A new leader
//! therefore needs to know nothing of earlier messages.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Cause, TicketId, is_deadline};
use mete_model::{AgentId, FrameworkId, RunId, Timestamp};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::agent::v1::{ReclaimNotice, ReclaimNotices};
use mete_proto::convert::write_run_ref;
use mete_state::State;

use super::Agents;
use crate::leader::clock::Now;

/// With the longest names, this many fill about half of a message.
const MAX_NOTICES: usize = 5_000;

/// The pending evictions on one agent.
#[derive(Debug, Default)]
pub(super) struct Reclaims {
    tickets: BTreeSet<TicketId>,
    /// The earliest eviction of each run.
    runs: BTreeMap<(FrameworkId, RunId), (Timestamp, Cause)>,
}

impl Reclaims {
    pub(super) fn on(agent: AgentId, state: &State) -> Self {
        let mut reclaims = Self::default();
        for ticket in state.tickets_on(agent) {
            reclaims.tickets.insert(ticket.id);
            // A job that is told of its eviction may save its work and exit.
            if !is_deadline(ticket.deadline.since(ticket.opened)) {
                continue;
            }
            let eviction = (ticket.deadline, ticket.cause);
            let places = ticket.places.iter().filter(|place| place.agent == agent);
            for victim in places.flat_map(|place| place.live()) {
                let key = (victim.framework, victim.run.clone());
                let earliest = reclaims.runs.entry(key).or_insert(eviction);
                *earliest = eviction.min(*earliest);
            }
        }
        while reclaims.runs.len() > MAX_NOTICES {
            reclaims.runs.pop_last();
        }
        reclaims
    }

    pub(super) fn write(&self, now: Now) -> Vec<ReclaimNotice> {
        self.runs
            .iter()
            .map(|((framework, run), (deadline, cause))| ReclaimNotice {
                run: Some(write_run_ref(*framework, run)),
                within_ms: deadline.since(now.at).0,
                cause: cause.to_string(),
            })
            .collect()
    }

    /// Whether the lists differ by more than the runs that have ended.
    fn differs_from(&self, sent: &Self, state: &State) -> bool {
        let live = sent.runs.iter().filter(|((framework, run), _)| {
            state
                .run(*framework, run)
                .is_some_and(|run| !run.phase.is_terminal())
        });
        live.ne(self.runs.iter())
    }
}

impl Agents {
    /// Updates the `agents` that changed tickets name, and those that the tickets have left.
    pub(crate) fn tickets_changed(
        &mut self,
        tickets: &BTreeSet<TicketId>,
        mut agents: BTreeSet<AgentId>,
        state: &State,
        now: Now,
    ) {
        if tickets.is_empty() {
            return;
        }
        let notified = self
            .reclaims
            .iter()
            .filter(|(_, sent)| !sent.tickets.is_disjoint(tickets));
        agents.extend(notified.map(|(agent, _)| *agent));
        for agent in agents {
            self.send_reclaims(agent, state, now);
        }
    }

    /// Sends an agent its list, if that has changed since the last one that fitted in its outbox.
    pub(crate) fn send_reclaims(&mut self, agent: AgentId, state: &State, now: Now) {
        let sent = self.reclaims.remove(&agent).unwrap_or_default();
        let Some(link) = self
            .presence
            .link(agent)
            .and_then(|link| self.links.get(&link))
        else {
            return;
        };
        let current = Reclaims::on(agent, state);
        let is_dropped = current.differs_from(&sent, state) && {
            let message = Message::ReclaimNotices(ReclaimNotices {
                notices: current.write(now),
            });
            !link.outbox.put(|queue| queue.push(message))
        };
        self.record_reclaims(agent, if is_dropped { sent } else { current });
    }

    pub(super) fn record_reclaims(&mut self, agent: AgentId, sent: Reclaims) {
        if sent.runs.is_empty() {
            self.reclaims.remove(&agent);
        } else {
            self.reclaims.insert(agent, sent);
        }
    }
}
