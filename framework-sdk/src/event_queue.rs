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

/// Events that wait for the handler; beyond it reading stops, and the master merges statuses.
const MAX_WAITING: usize = 65_536;

#[derive(Debug, Default)]
struct Waiting {
    events: VecDeque<Event>,
    /// How many of them are `Connected` events.
    openings: usize,
    /// The consumer is gone.
    deaf: bool,
}

#[derive(Debug)]
pub(crate) struct EventQueue {
    waiting: Mutex<Waiting>,
    bell: mpsc::Sender<()>,
    /// Rings when there is room again.
    room: Notify,
}

impl EventQueue {
    /// An empty queue that signals `bell` on each push.
    pub(crate) fn new(bell: mpsc::Sender<()>) -> Self {
        Self {
            waiting: Mutex::default(),
            bell,
            room: Notify::new(),
        }
    }

    pub(crate) fn push(&self, event: Event) {
        let mut waiting = self.waiting.lock();
        if waiting.deaf {
            return;
        }
        if matches!(event, Event::Disconnected(_)) {
            // Keep only the latest of several undelivered connection events.
            let events = &mut waiting.events;
            events.retain(|event| !matches!(event, Event::Connected(_) | Event::Disconnected(_)));
            waiting.openings = 0;
        }
        waiting.openings += usize::from(matches!(event, Event::Connected(_)));
        waiting.events.push_back(event);
        drop(waiting);
        // If the channel is full, a signal is already pending.
        let _ = self.bell.try_send(());
    }

    pub(crate) fn pop(&self) -> Option<Event> {
        let mut waiting = self.waiting.lock();
        let event = waiting.events.pop_front();
        let opened = matches!(event, Some(Event::Connected(_)));
        waiting.openings -= usize::from(opened);
        self.tell_room(waiting);
        event
    }

    /// The updates at its head, `most` at the most.
    pub(crate) fn pop_updates(&self, most: usize) -> Vec<TaskUpdate> {
        let mut updates = Vec::new();
        let mut waiting = self.waiting.lock();
        while updates.len() < most && matches!(waiting.events.front(), Some(Event::Update(_))) {
            if let Some(Event::Update(update)) = waiting.events.pop_front() {
                updates.push(update);
            }
        }
        self.tell_room(waiting);
        updates
    }

    /// Whether a `Connected` event is still queued. Offers wait for it, since a framework without
    /// the snapshot might launch a task that already runs.
    pub(crate) fn has_opening(&self) -> bool {
        self.waiting.lock().openings > 0
    }

    fn tell_room(&self, waiting: MutexGuard<'_, Waiting>) {
        let has_room = waiting.events.len() < MAX_WAITING;
        drop(waiting);
        if has_room {
            self.room.notify_one();
        }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.waiting.lock().events.len() < MAX_WAITING
    }

    /// Waits until there is room. Nothing is lost when it is dropped.
    pub(crate) async fn until_room(&self) {
        while !self.has_room() {
            self.room.notified().await;
        }
    }

    /// Drops everything, now and later: nobody listens any more.
    pub(crate) fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.deaf = true;
        waiting.events.clear();
        waiting.openings = 0;
        self.tell_room(waiting);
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
    fn streams_that_came_and_went_unheard_leave_one_word() {
        let queue = queue();
        for number in 0..100 {
            queue.push(Event::Connected(Connected::default()));
            queue.push(Event::Disconnected(number.to_string()));
        }
        assert!(!queue.has_opening());
        assert!(matches!(queue.pop(), Some(Event::Disconnected(why)) if why == "99"));
        assert!(queue.pop().is_none());
        queue.push(Event::Connected(Connected::default()));
        assert!(queue.has_opening());
        assert!(queue.pop().is_some());
        assert!(!queue.has_opening());
    }

    #[tokio::test]
    async fn a_full_queue_takes_more_and_says_when_there_is_room() {
        let queue = queue();
        for _ in 0..=MAX_WAITING {
            queue.push(Event::Rescinded(crate::event::Rescinded::default()));
        }
        assert!(!queue.has_room());
        for _ in 0..2 {
            assert!(queue.pop().is_some());
        }
        queue.until_room().await;
        queue.close();
        queue.push(Event::Disconnected(String::new()));
        assert!(queue.pop().is_none(), "nobody listens");
    }
}
