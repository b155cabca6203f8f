//! The queue of undelivered events, in the order the master sent them.
//!
//! Pushing never blocks, so a handler that awaits a call cannot stop its session from finding a new
//! leader. The driver enforces the bound by not reading while the queue is full. The queue holds at
//! most the bound, the status updates of one snapshot and one connection event.

use std::collections::VecDeque;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};

use crate::event::Event;
use crate::task::TaskUpdate;

/// Maximum queued events. At the limit the driver stops reading and the master merges statuses.
const MAX_WAITING: usize = 65_536;

#[derive(Debug, Default)]
struct State {
    events: VecDeque<Event>,
    /// How many of them are `Connected` events.
    connected_events: usize,
    /// The consumer is gone.
    closed: bool,
}

#[derive(Debug)]
pub(crate) struct EventQueue {
    state: Mutex<State>,
    signal: mpsc::Sender<()>,
    not_full: Notify,
}

impl EventQueue {
    /// An empty queue that signals `signal` on each push.
    pub(crate) fn new(signal: mpsc::Sender<()>) -> Self {
        Self {
            state: Mutex::default(),
            signal,
            not_full: Notify::new(),
        }
    }

    pub(crate) fn push(&self, event: Event) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        if matches!(event, Event::Disconnected(_)) {
            // Keep only the latest of several undelivered connection events.
            let events = &mut state.events;
            events.retain(|event| !matches!(event, Event::Connected(_) | Event::Disconnected(_)));
            state.connected_events = 0;
        }
        state.connected_events += usize::from(matches!(event, Event::Connected(_)));
        state.events.push_back(event);
        drop(state);
        // If the channel is full, a signal is already pending.
        let _ = self.signal.try_send(());
    }

    pub(crate) fn pop(&self) -> Option<Event> {
        let mut state = self.state.lock();
        let event = state.events.pop_front();
        let opened = matches!(event, Some(Event::Connected(_)));
        state.connected_events -= usize::from(opened);
        self.notify_if_not_full(state);
        event
    }

    /// Pops up to `max` consecutive updates from the front.
    pub(crate) fn pop_updates(&self, max: usize) -> Vec<TaskUpdate> {
        let mut updates = Vec::new();
        let mut state = self.state.lock();
        while updates.len() < max && matches!(state.events.front(), Some(Event::Update(_))) {
            if let Some(Event::Update(update)) = state.events.pop_front() {
                updates.push(update);
            }
        }
        self.notify_if_not_full(state);
        updates
    }

    /// Whether a `Connected` event is still queued. Offers wait for it, since a framework without
    /// the snapshot might launch a task that already runs.
    pub(crate) fn has_connected_event(&self) -> bool {
        self.state.lock().connected_events > 0
    }

    fn notify_if_not_full(&self, state: MutexGuard<'_, State>) {
        let has_capacity = state.events.len() < MAX_WAITING;
        drop(state);
        if has_capacity {
            self.not_full.notify_one();
        }
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.state.lock().events.len() < MAX_WAITING
    }

    /// Waits until the queue is not full. Cancel safe.
    pub(crate) async fn wait_for_capacity(&self) {
        while !self.has_capacity() {
            self.not_full.notified().await;
        }
    }

    /// Discards all queued and future events, because the consumer is gone.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.events.clear();
        state.connected_events = 0;
        self.notify_if_not_full(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Connected;

    fn queue() -> EventQueue {
        EventQueue::new(mpsc::channel(1).0)
    }

    #[test]
    fn connection_events_are_coalesced() {
        let queue = queue();
        for number in 0..100 {
            queue.push(Event::Connected(Connected::default()));
            queue.push(Event::Disconnected(number.to_string()));
        }
        assert!(!queue.has_connected_event());
        assert!(matches!(queue.pop(), Some(Event::Disconnected(why)) if why == "99"));
        assert!(queue.pop().is_none());
        queue.push(Event::Connected(Connected::default()));
        assert!(queue.has_connected_event());
        assert!(queue.pop().is_some());
        assert!(!queue.has_connected_event());
    }

    #[tokio::test]
    async fn full_queue_signals_free_capacity() {
        let queue = queue();
        for _ in 0..=MAX_WAITING {
            queue.push(Event::Rescinded(crate::event::Rescinded::default()));
        }
        assert!(!queue.has_capacity());
        for _ in 0..2 {
            assert!(queue.pop().is_some());
        }
        queue.wait_for_capacity().await;
        queue.close();
        queue.push(Event::Disconnected(String::new()));
        assert!(queue.pop().is_none(), "nobody listens");
    }
}
