//! Tracks in-flight commands that mark an agent unreachable or a framework disconnected.
//!
//! No client retries these commands if they are refused, for example on a full disk. The leader
//! therefore remembers only which are in flight, and periodically compares the state with its
//! connections to find the losses again.

use std::collections::BTreeSet;

use mete_model::{AgentId, FrameworkId};

use crate::event::Monotonic;
use crate::leader::clock::Now;

/// Milliseconds between two scans, and the backoff after a refusal.
const SCAN_INTERVAL: u64 = 1000;

/// Losses whose commands are in flight.
#[derive(Debug)]
pub(crate) struct Losses {
    agents: BTreeSet<AgentId>,
    frameworks: BTreeSet<FrameworkId>,
    /// The time of the next scan.
    next_scan: Monotonic,
    /// No loss is proposed before this time, because the last one was refused.
    refused_until: Monotonic,
}

impl Losses {
    pub(crate) fn begin(now: Now) -> Self {
        Self {
            agents: BTreeSet::new(),
            frameworks: BTreeSet::new(),
            next_scan: now.monotonic.after(SCAN_INTERVAL),
            refused_until: now.monotonic,
        }
    }

    /// Whether a scan is due. If so, schedules the next one.
    pub(crate) fn start_scan(&mut self, now: Now) -> bool {
        let is_due = now.monotonic >= self.next_scan;
        if is_due {
            self.next_scan = now.monotonic.after(SCAN_INTERVAL);
        }
        is_due
    }

    /// Whether the backoff after the last refusal has passed.
    pub(crate) fn may_propose(&self, now: Now) -> bool {
        now.monotonic >= self.refused_until
    }

    pub(crate) fn is_agent_in_flight(&self, agent: AgentId) -> bool {
        self.agents.contains(&agent)
    }

    /// Records that the agent's loss is in flight.
    pub(crate) fn log_agent(&mut self, agent: AgentId) {
        self.agents.insert(agent);
    }

    /// Records that a command about the framework is in flight; false if one already was.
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
