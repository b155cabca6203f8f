//! The queue of timers, ordered by deadline. It is derived from the records; [`crate::due`]
//! keeps it current and turns expired timers into commands.

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, Timestamp};

use crate::cow_map::CowMap;

/// The actor recorded when the failover timeout tears a framework down.
pub const FAILOVER_TIMEOUT: &str = "failover timeout";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An agent that is gone, or unreachable and without runs, is forgotten.
    Agent(AgentId),
    /// A framework without a stream is torn down.
    Framework(FrameworkId),
    /// A torn-down framework without runs is forgotten.
    Tombstone(FrameworkId),
    /// An agent that was deactivated for a while gets new work again.
    Deactivation(AgentId),
    /// A ticket's victims are evicted, or the capacity that it holds is released.
    Ticket(TicketId),
    /// Runs of an unreachable agent become replaceable or pass their time limit. These timers have
    /// their own queue, because the leader paces or suspends them and they must not block the others.
    Runs(AgentId),
}

/// All timers, ordered by deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Timers {
    pub(crate) when: CowMap<Timer, Timestamp>,
    order: CowMap<(Timestamp, Timer), ()>,
    replaceable: CowMap<(Timestamp, AgentId), ()>,
}

impl Timers {
    pub(crate) fn set(&mut self, timer: Timer, when: Option<Timestamp>) {
        if let Some(before) = self.when.remove(&timer) {
            match timer {
                Timer::Runs(agent) => self.replaceable.remove(&(before, agent)),
                Timer::Agent(_)
                | Timer::Framework(_)
                | Timer::Tombstone(_)
                | Timer::Deactivation(_)
                | Timer::Ticket(_) => self.order.remove(&(before, timer)),
            };
        }
        if let Some(when) = when {
            self.when.insert(timer, when);
            match timer {
                Timer::Runs(agent) => self.replaceable.insert((when, agent), ()),
                Timer::Agent(_)
                | Timer::Framework(_)
                | Timer::Tombstone(_)
                | Timer::Deactivation(_)
                | Timer::Ticket(_) => self.order.insert((when, timer), ()),
            };
        }
    }

    /// The expired timers, by deadline.
    pub(crate) fn until(&self, now: Timestamp) -> impl Iterator<Item = Timer> {
        let expired = self.order.keys().take_while(move |(when, _)| *when <= now);
        expired.map(|(_, timer)| *timer)
    }

    pub(crate) fn first(&self, kind: impl Fn(&Timer) -> bool) -> Option<Timer> {
        let mut timers = self.order.keys().map(|(_, timer)| *timer);
        timers.find(kind)
    }

    /// The agents whose runs may be replaced; the longest wait first.
    pub(crate) fn replaceable(&self, now: Timestamp) -> impl Iterator<Item = AgentId> {
        let due = self.replaceable.keys();
        let due = due.take_while(move |(when, _)| *when <= now);
        due.map(|(_, agent)| *agent)
    }

    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.order.keys().next().map(|(when, _)| *when)
    }
}
