//! Lease confirmation: the leader acknowledges only those agent heartbeats and registrations that
//! it received before a quorum last confirmed its leadership.
//!
//! An agent's `stop_if_silent` lease runs from its last acknowledged heartbeat, and the next leader
//! relies on that when it replaces the agent's runs. A deposed leader that has not noticed, for
//! example because its process was paused, must therefore not extend the lease. Confirmation rounds
//! are Raft quorum reads: any later leader began after the round that succeeded.

use mete_state::command::AdmitAgent;

use super::Agents;
use crate::event::{LinkId, Monotonic};
use crate::leader::clock::Now;

/// Milliseconds between two rounds, which is how much an acknowledgement may lag.
const ROUND_INTERVAL: u64 = 500;

/// The number of a confirmation round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseRound(u64);

/// The state of the confirmation rounds. At most one is in flight.
#[derive(Debug, Default)]
pub(crate) struct LeaseConfirmation {
    requested: LeaseRound,
    confirmed: LeaseRound,
    in_flight: bool,
    next_round_at: Monotonic,
    /// Links whose registration logs nothing, and which wait for a round to be welcomed.
    unwelcomed: Vec<LinkId>,
}

impl LeaseConfirmation {
    /// The first round that covers a message received now.
    pub(crate) fn next(&self) -> LeaseRound {
        LeaseRound(self.requested.0.saturating_add(1))
    }

    /// Whether this round or a later one has succeeded.
    pub(crate) fn covers(&self, round: LeaseRound) -> bool {
        round <= self.confirmed
    }
}

impl Agents {
    /// Whether a periodic round is due. Rounds run only while agents are connected.
    pub(crate) fn is_lease_round_due(&mut self, now: Now) -> bool {
        let is_due = now.monotonic >= self.lease.next_round_at && !self.links.is_empty();
        if is_due {
            self.lease.next_round_at = now.monotonic.after(ROUND_INTERVAL);
        }
        is_due
    }

    /// Starts a round, unless one is in flight.
    pub(crate) fn start_lease_round(&mut self) -> Option<LeaseRound> {
        if std::mem::replace(&mut self.lease.in_flight, true) {
            return None;
        }
        self.lease.requested = self.lease.next();
        Some(self.lease.requested)
    }

    /// Records a successful round, and returns the links whose welcome was deferred.
    pub(crate) fn lease_round_succeeded(&mut self, round: LeaseRound) -> Vec<LinkId> {
        self.lease.confirmed = round;
        self.lease.in_flight = false;
        std::mem::take(&mut self.lease.unwelcomed)
    }

    pub(crate) fn lease_round_failed(&mut self, now: Now) {
        self.lease.in_flight = false;
        self.lease.next_round_at = now.monotonic.after(ROUND_INTERVAL);
    }

    /// Defers the link's welcome until the next successful round.
    pub(crate) fn defer_welcome(&mut self, link: LinkId) {
        self.lease.unwelcomed.push(link);
    }

    /// Whether the link may be welcomed without logging a command.
    pub(crate) fn may_welcome(&self, link: LinkId) -> bool {
        let entry = self.links.get(&link);
        entry.is_none_or(|entry| {
            entry.agent.is_some() || self.lease.covers(entry.registration_round)
        })
    }

    /// An open link's registration, and whether a successful round covers it.
    pub(crate) fn registration(&self, link: LinkId) -> Option<(&AdmitAgent, bool)> {
        let entry = self.links.get(&link)?;
        Some((&entry.hello, self.lease.covers(entry.registration_round)))
    }
}
