//! Paces the replacement of runs on unreachable agents.
//!
//! The state knows when a run's `replace_after` has passed; this module decides when to mark it
//! replaceable. Agents return within seconds when a partition heals, so a new leader first waits
//! one heartbeat timeout, then marks one agent per second, and marks none while more than a fifth
//! of all agents are unreachable, which suggests a network fault.
//!
//! The replicated clock can jump with a new leader. A `stop_if_silent` lease and its grace are
//! therefore waited out on the monotonic clock, from when this leader saw the agent become
//! unreachable or else from the start of its term.

use std::collections::BTreeMap;

use mete_model::partition::SILENT_GRACE;
use mete_model::{AgentId, Span};
use mete_state::State;

use super::presence::Presence;
use crate::event::Monotonic;
use crate::leader::clock::Now;

/// Milliseconds between marking one agent and the next.
const MARK_INTERVAL: u64 = 1000;

/// Replacement is suspended while more than one in this many agents is unreachable.
const OUTAGE_DIVISOR: usize = 5;

/// The pacing state.
#[derive(Debug)]
pub(super) struct Replacements {
    term_start: Monotonic,
    next_mark: Monotonic,
    suspended: bool,
    /// When this leader saw an agent become unreachable.
    lost: BTreeMap<AgentId, Monotonic>,
}

impl Replacements {
    pub(super) fn begin(term_start: Now, window: u64) -> Self {
        Self {
            term_start: term_start.monotonic,
            next_mark: term_start.monotonic.after(window),
            suspended: false,
            lost: BTreeMap::new(),
        }
    }

    pub(super) fn lost(&mut self, agent: AgentId, now: Now) {
        self.lost.insert(agent, now.monotonic);
    }

    pub(super) fn found(&mut self, agent: AgentId) {
        self.lost.remove(&agent);
    }

    /// The agent whose overdue runs are to be marked replaceable now, if any.
    pub(super) fn next_agent(
        &mut self,
        presence: &Presence,
        timeout: Span,
        state: &State,
        now: Now,
    ) -> Option<AgentId> {
        if now.monotonic < self.next_mark {
            return None;
        }
        if state.replaceable_agents(now.at).next().is_none() {
            self.suspended = false;
            return None;
        }
        self.next_mark = now.monotonic.after(MARK_INTERVAL);
        let (unreachable, agents) = state.unreachable_agents();
        let suspended = is_mass_outage(unreachable, agents);
        if suspended && !self.suspended {
            tracing::error!(
                unreachable,
                agents,
                "too many agents are unreachable: no run is replaced until more reconnect or are \
                 removed"
            );
        }
        self.suspended = suspended;
        if suspended {
            return None;
        }
        let may_be = |agent: &AgentId| {
            // A reconnected agent is about to be admitted.
            let is_reconnected = presence.link(*agent).is_some();
            let silence = state.longest_silence(*agent, now.at);
            let is_over = |silence| self.is_over(*agent, silence, timeout, now);
            !is_reconnected && silence.is_none_or(is_over)
        };
        let agent = state.replaceable_agents(now.at).find(may_be)?;
        tracing::warn!(%agent, "agent has been unreachable for too long; its runs may be replaced");
        Some(agent)
    }

    /// Whether a lease of length `silence` and its grace have run out. If this leader saw the agent
    /// become unreachable, the last acknowledgement is `timeout` older than that. Otherwise the
    /// previous leader may have sent one until this term began.
    fn is_over(&self, agent: AgentId, silence: Span, timeout: Span, now: Now) -> bool {
        let (since, before) = match self.lost.get(&agent) {
            Some(lost) => (*lost, timeout),
            None => (self.term_start, Span::ZERO),
        };
        let passed = now.monotonic.since(since).saturating_add(before.0);
        passed >= silence.0.saturating_add(SILENT_GRACE.0)
    }
}

/// Whether enough agents are affected that the network is the likely cause. A single agent never is
/// enough, or a small cluster could replace nothing.
#[must_use]
pub fn is_mass_outage(unreachable: usize, agents: usize) -> bool {
    unreachable > 1 && unreachable.saturating_mul(OUTAGE_DIVISOR) > agents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mass_outage_threshold() {
        for (unreachable, agents, suspended) in [
            (0, 0, false),
            (1, 1, false),
            (1, 4, false),
            (2, 4, true),
            (2, 10, false),
            (3, 10, true),
            (200, 1000, false),
            (201, 1000, true),
        ] {
            assert_eq!(
                is_mass_outage(unreachable, agents),
                suspended,
                "{unreachable} of {agents}"
            );
        }
    }
}
