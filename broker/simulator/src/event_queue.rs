//! The event queue of the discrete-event simulation. Events are ordered by virtual time, and ties
//! by insertion order.

use std::collections::BTreeMap;

/// Microseconds since the start of the simulation.
pub(crate) type Time = u64;

/// A millisecond.
pub(crate) const MILLISECOND: Time = 1_000;
/// A second.
pub(crate) const SECOND: Time = 1_000_000;

/// The pending events and the virtual clock.
#[derive(Debug)]
pub(crate) struct EventQueue<T> {
    now: Time,
    sequence: u64,
    pending: BTreeMap<(Time, u64), T>,
}

impl<T> EventQueue<T> {
    pub(crate) fn new() -> Self {
        Self {
            now: 0,
            sequence: 0,
            pending: BTreeMap::new(),
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event at `time`, or immediately if that is in the past.
    pub(crate) fn at(&mut self, time: Time, event: T) {
        self.sequence += 1;
        self.pending
            .insert((time.max(self.now), self.sequence), event);
    }

    pub(crate) fn after(&mut self, delay: Time, event: T) {
        self.at(self.now.saturating_add(delay), event);
    }

    /// The time of the next event.
    pub(crate) fn next(&self) -> Option<Time> {
        self.pending.keys().next().map(|(time, _)| *time)
    }

    /// Advances the clock to `time`, but not past the next event.
    pub(crate) fn wait_until(&mut self, time: Time) {
        let first = self.next().unwrap_or(time);
        self.now = self.now.max(time.min(first));
    }

    /// Removes the next event and advances the clock to it.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let ((time, _), event) = self.pending.pop_first()?;
        self.now = time;
        Some(event)
    }
}
