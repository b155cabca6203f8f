//! Lease confirmation: the leader acknowledges only those agent heartbeats and registrations that
//! it received before a quorum last confirmed its leadership.
//!
//! An agent's `stop_if_silent` lease runs from its last acknowledged heartbeat, and the next leader
//! relies on that when it replaces the agent's runs. A deposed leader that has not noticed, for
//! example because its process was paused, must therefore not extend the lease. Confirmation rounds
//! are Raft quorum reads: any later leader began after the round that succeeded.

use mete_state::State;

use crate::event::{LinkId, Monotonic};
use crate::leader::applied::Waiting;
use crate::leader::{LeaderTerm, Now, Token};

/// Milliseconds between two rounds, which is how much an acknowledgement may lag.
const ROUND_INTERVAL: u64 = 500;

/// The number of a confirmation round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseRound(u64);

/// The state of the confirmation rounds. At most one is in flight.
#[derive(Debug, Default)]
pub(crate) struct LeaseConfirmation {
    asked: LeaseRound,
    confirmed: LeaseRound,
    in_flight: bool,
    again: Monotonic,
    /// Links whose registration logs nothing, and which wait for a round to be welcomed.
    unwelcomed: Vec<LinkId>,
}

impl LeaseConfirmation {
    /// The first round that covers a message received now.
    pub(crate) fn next(&self) -> LeaseRound {
        LeaseRound(self.asked.0.saturating_add(1))
    }

    /// Whether this round or a later one has succeeded.
    pub(crate) fn covers(&self, heard: LeaseRound) -> bool {
        heard <= self.confirmed
    }
}

impl LeaderTerm {
    /// Welcomes the stream once a majority has confirmed this leader.
    pub(crate) fn welcome_when_confirmed(&mut self, link: LinkId) {
        self.assurance.unwelcomed.push(link);
        self.start_lease_round();
    }

    /// Starts a round periodically while agents are connected.
    pub(crate) fn renew_lease(&mut self, now: Now) {
        if now.monotonic >= self.assurance.again && !self.links.is_empty() {
            self.assurance.again = now.monotonic.after(ROUND_INTERVAL);
            self.start_lease_round();
        }
    }

    fn start_lease_round(&mut self) {
        if self.assurance.in_flight {
            return;
        }
        let poll = self.assurance.next();
        self.assurance.asked = poll;
        self.assurance.in_flight = true;
        let token: Token = self.next_token();
        self.waiting.insert(token, Waiting::Lease(poll));
        self.work.reads.push(token);
    }

    /// A quorum has confirmed the round.
    pub(crate) fn assured(&mut self, poll: LeaseRound, state: &State, now: Now) {
        self.assurance.confirmed = poll;
        self.assurance.in_flight = false;
        for link in std::mem::take(&mut self.assurance.unwelcomed) {
            let Some(entry) = self.links.get(&link) else {
                continue;
            };
            if self.assurance.covers(entry.came) {
                let hello = entry.hello.clone();
                self.admit(link, hello, state, now);
            } else {
                // It registered while this round was in flight.
                self.welcome_when_confirmed(link);
            }
        }
    }

    /// The round failed or timed out.
    pub(crate) fn lease_round_failed(&mut self, now: Now) {
        self.assurance.in_flight = false;
        self.assurance.again = now.monotonic.after(ROUND_INTERVAL);
    }
}
