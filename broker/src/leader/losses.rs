//! Tracks in-flight commands that mark an agent unreachable or a framework disconnected.
//!
//! No client retries these commands if they are refused, for example on a full disk. The leader
//! therefore remembers only which are in flight, and periodically compares the state with its
//! connections to find the losses again.

use std::collections::BTreeSet;

use mete_model::{AgentId, FrameworkId};
use mete_state::{AgentCondition, State};

use crate::event::Monotonic;
use crate::leader::{LeaderTerm, Now};

/// Milliseconds between two scans, and the backoff after a refusal.
const SCAN_INTERVAL: u64 = 1000;

/// Losses whose commands are in flight.
#[derive(Debug)]
pub(crate) struct Losses {
    agents: BTreeSet<AgentId>,
    frameworks: BTreeSet<FrameworkId>,
    /// The time of the next scan.
    again: Monotonic,
    /// No loss is proposed before this time, because the last one was refused.
    refused_until: Monotonic,
}

impl Losses {
    pub(crate) fn begin(now: Now) -> Self {
        Self {
            agents: BTreeSet::new(),
            frameworks: BTreeSet::new(),
            again: now.monotonic.after(SCAN_INTERVAL),
            refused_until: now.monotonic,
        }
    }

    pub(crate) fn is_agent_in_flight(&self, agent: AgentId) -> bool {
        self.agents.contains(&agent)
    }

    /// Notes that the agent's loss is in flight.
    pub(crate) fn log_agent(&mut self, agent: AgentId) {
        self.agents.insert(agent);
    }

    /// Notes that a command about the framework is in flight; false if one already was.
    pub(crate) fn log_framework(&mut self, framework: FrameworkId) -> bool {
        self.frameworks.insert(framework)
    }

    pub(crate) fn settled_agent(&mut self, agent: AgentId) {
        self.agents.remove(&agent);
    }

    pub(crate) fn settled_framework(&mut self, framework: FrameworkId) {
        self.frameworks.remove(&framework);
    }

    pub(crate) fn refused_agent(&mut self, agent: AgentId, now: Now) {
        self.settled_agent(agent);
        self.refused_until = now.monotonic.after(SCAN_INTERVAL);
    }

    pub(crate) fn refused_framework(&mut self, framework: FrameworkId, now: Now) {
        self.settled_framework(framework);
        self.refused_until = now.monotonic.after(SCAN_INTERVAL);
    }
}

impl LeaderTerm {
    /// Proposes the losses that the state does not record yet.
    pub(crate) fn find_losses(&mut self, state: &State, now: Now) {
        if now.monotonic >= self.losses.again {
            self.losses.again = now.monotonic.after(SCAN_INTERVAL);
            let ready = state
                .agents()
                .filter(|agent| agent.condition == AgentCondition::Ready);
            self.presence
                .await_others(ready.map(|agent| agent.id), now.monotonic);
            if now.monotonic >= self.losses.refused_until {
                self.disconnect_missing(state, now);
                let away = state.frameworks().filter(|record| record.away.is_some());
                for framework in away.map(|record| record.id).collect::<Vec<_>>() {
                    self.log_reconnect(framework, state, now);
                }
            }
        }
        if now.monotonic >= self.losses.refused_until {
            self.declare_unreachable(state, now);
        }
    }
}
