//! The simulated network: delay, loss, duplication, reordering, one-way and two-way partitions, and
//! streams that break silently.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_broker::session::agent::AgentOutbox;
use mete_broker::session::framework::FrameworkOutbox;

use crate::event_queue::{MILLISECOND, Time};
use crate::random::Rng;

/// A network endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    Master(u64),
    Agent(usize),
    Client(usize),
    Operator,
}

/// The maximum delay of a duplicate message, in milliseconds.
pub(crate) const MAX_DUPLICATE_DELAY_MS: u64 = 2_000;

/// The network's current fault rates.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkFaults {
    /// Lost messages per thousand.
    pub(crate) lost: u64,
    /// Duplicated messages per thousand.
    pub(crate) duplicated: u64,
    /// Reordered messages per thousand.
    pub(crate) reordered: u64,
    /// The maximum additional delay.
    pub(crate) delay: Time,
}

/// The network's partitions and fault rates.
#[derive(Debug)]
pub(crate) struct Network {
    rng: Rng,
    cuts: BTreeSet<(Endpoint, Endpoint)>,
    pub(crate) faults: LinkFaults,
    /// The latest arrival on each link, so that messages stay in order.
    arrivals: BTreeMap<(Endpoint, Endpoint), Time>,
}

impl Network {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            cuts: BTreeSet::new(),
            faults: LinkFaults::default(),
            arrivals: BTreeMap::new(),
        }
    }

    pub(crate) fn cut(&mut self, from: Endpoint, to: Endpoint) {
        self.cuts.insert((from, to));
    }

    pub(crate) fn heal(&mut self, from: Endpoint, to: Endpoint) {
        self.cuts.remove(&(from, to));
    }

    pub(crate) fn heal_all(&mut self) {
        self.cuts.clear();
        self.faults = LinkFaults::default();
    }

    pub(crate) fn reaches(&self, from: Endpoint, to: Endpoint) -> bool {
        !self.cuts.contains(&(from, to))
    }

    /// Draws one message's latency.
    pub(crate) fn delay(&mut self) -> Time {
        let plain = self.rng.between(100, 1_500);
        plain + self.rng.below(self.faults.delay + 1)
    }

    /// The arrival times of a message sent now: none if it is lost, two if it is duplicated.
    pub(crate) fn arrivals(&mut self, from: Endpoint, to: Endpoint, now: Time) -> Vec<Time> {
        if !self.reaches(from, to) || self.rng.chance(self.faults.lost) {
            return Vec::new();
        }
        let mut first = now + self.delay();
        let last = self.arrivals.entry((from, to)).or_default();
        if !self.rng.chance(self.faults.reordered) {
            first = first.max(*last + 1);
            *last = first;
        }
        let mut arrivals = vec![first];
        if self.rng.chance(self.faults.duplicated) {
            arrivals.push(first + self.rng.between(1, MAX_DUPLICATE_DELAY_MS) * MILLISECOND);
        }
        arrivals
    }

    /// Draws the time that one end takes to detect a broken stream.
    pub(crate) fn detection_delay(&mut self) -> Time {
        self.rng.between(1, 2_000) * MILLISECOND
    }
}

/// The master's side of a stream.
#[derive(Clone, Debug)]
pub(crate) enum Outbox {
    Agent(Arc<AgentOutbox>),
    Framework(Arc<FrameworkOutbox>),
}

/// One stream, as reliable and ordered as a connection, until it breaks.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) client: Endpoint,
    /// The generation of the client's process.
    pub(crate) client_generation: u64,
    pub(crate) master: u64,
    pub(crate) master_generation: u64,
    pub(crate) outbox: Outbox,
    /// Delivers no further messages.
    pub(crate) broken: bool,
    /// The master's loop has received its first message.
    pub(crate) known: bool,
    pub(crate) last_up: Time,
    pub(crate) last_down: Time,
}
