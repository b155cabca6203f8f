//! The queue of events to one framework.
//!
//! Lazily built events (the snapshot and resends) go first. Offers have their own queue, so a
//! backlog of statuses cannot make them stale. Statuses and agent changes go in revision order.
//!
//! When the byte limit is reached, the queue first merges non-terminal statuses per run, then drops
//! offers, which the event loop rescinds. Finally it drops all further statuses and agent changes
//! until the reader has caught up and the loop resends them.

use std::collections::{BTreeMap, VecDeque};

use mete_model::{OfferId, RunId};
use mete_proto::framework::v1::{
    ClaimWaiting, Event, Heartbeat, Moved, Offers, Rescinded, RunOwnership, event,
};
use prost::Message as _;

use super::outbox::{Outbox, Popped, Queue};

/// The outbox of one framework's stream.
pub type FrameworkOutbox = Outbox<FrameworkQueue>;

/// Builds events lazily, at the reader's pace. A snapshot or a resend can be as large as everything
/// that the framework holds.
pub trait Source: Send + std::fmt::Debug {
    /// Does a bounded piece of work: the queue is locked meanwhile.
    fn step(&mut self) -> Step;
}

/// The result of [`Source::step`].
#[derive(Debug)]
pub enum Step {
    /// The next event.
    Event(Box<Event>),
    /// The next event needs more steps.
    Working,
    /// The source is exhausted.
    Done,
}

/// Events for one framework.
#[derive(Debug)]
pub struct FrameworkQueue {
    /// The opening snapshot and later resends, in order.
    sources: VecDeque<Box<dyn Source>>,
    /// Why the stream ends.
    last: Option<Event>,
    /// Offers, rescinds, heartbeats.
    transient: VecDeque<TransientEvent>,
    /// Statuses and agents' changes, in order of revision.
    durable: VecDeque<DurableEvent>,
    /// Bytes of `transient` and `durable`.
    bytes: usize,
    max_bytes: usize,
    /// A status or an agent change was dropped and has not been resent yet.
    lagging: bool,
    drained: bool,
    ended: bool,
}

#[derive(Debug)]
struct TransientEvent {
    event: Event,
    bytes: usize,
    offers: Vec<OfferId>,
}

#[derive(Debug)]
struct DurableEvent {
    event: Event,
    bytes: usize,
    /// The run, if this is a non-terminal status.
    mergeable: Option<RunId>,
}

/// The result of queueing an event.
#[derive(Debug, PartialEq, Eq)]
pub struct Put {
    /// Whether the event was queued rather than dropped.
    pub queued: bool,
    /// Undelivered offers that were dropped to free space. The caller must rescind them.
    pub dropped_offers: Vec<OfferId>,
}

impl Put {
    fn queued() -> Self {
        Self {
            queued: true,
            dropped_offers: Vec::new(),
        }
    }

    fn dropped() -> Self {
        Self {
            queued: false,
            dropped_offers: Vec::new(),
        }
    }
}

impl FrameworkQueue {
    /// An empty queue for at most `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            sources: VecDeque::new(),
            last: None,
            transient: VecDeque::new(),
            durable: VecDeque::new(),
            bytes: 0,
            max_bytes,
            lagging: false,
            drained: false,
            ended: false,
        }
    }

    /// Queues a source, whose events go before all queued events.
    pub fn open(&mut self, source: Box<dyn Source>) {
        if !self.ended {
            self.sources.push_back(source);
        }
    }

    /// Queues offers. If the queue is full, drops them and returns their ids.
    pub fn push_offers(&mut self, offers: Offers, ids: Vec<OfferId>) -> Put {
        let event = transient_event(event::Event::Offers(offers));
        let bytes = event.encoded_len();
        if self.ended || self.lagging || self.bytes.saturating_add(bytes) > self.max_bytes {
            return Put {
                queued: false,
                dropped_offers: ids,
            };
        }
        self.push_transient(event, bytes, ids);
        Put::queued()
    }

    /// Queues a rescind. If the queue is full it is dropped, since every offer expires anyway.
    pub fn push_rescinded(&mut self, rescinded: Rescinded) {
        let event = transient_event(event::Event::Rescinded(rescinded));
        let bytes = event.encoded_len();
        if !self.ended && self.bytes.saturating_add(bytes) <= self.max_bytes {
            self.push_transient(event, bytes, Vec::new());
        }
    }

    /// Whether this many bytes fit without delaying or displacing much else.
    #[must_use]
    pub fn has_space(&self, bytes: usize) -> bool {
        !self.ended && self.bytes.saturating_add(bytes) <= self.max_bytes / 2
    }

    /// Queues changed waiting reasons and marks. They are never dropped, so ask [`Self::has_space`] first.
    pub fn push_report(&mut self, waiting: Vec<ClaimWaiting>, ownership: Vec<RunOwnership>) {
        if !(waiting.is_empty() && ownership.is_empty()) {
            let event = Event {
                waiting,
                ownership,
                ..Event::default()
            };
            let bytes = event.encoded_len();
            self.push_transient(event, bytes, Vec::new());
        }
    }

    /// Queues a heartbeat, replacing one that is still queued.
    pub fn push_heartbeat(&mut self, heartbeat: Heartbeat) {
        if self.ended {
            return;
        }
        let is_heartbeat = |transient: &TransientEvent| {
            matches!(transient.event.event, Some(event::Event::Heartbeat(_)))
        };
        if let Some(at) = self.transient.iter().position(is_heartbeat)
            && let Some(old) = self.transient.remove(at)
        {
            self.bytes = self.bytes.saturating_sub(old.bytes);
        }
        let event = transient_event(event::Event::Heartbeat(heartbeat));
        let bytes = event.encoded_len();
        self.push_transient(event, bytes, Vec::new());
    }

    /// Queues a status or an agent change. `mergeable` names the run of a non-terminal status.
    pub fn push_durable(&mut self, event: Event, mergeable: Option<RunId>) -> Put {
        if self.ended || self.lagging {
            return Put::dropped();
        }
        let bytes = event.encoded_len();
        let mut dropped_offers = Vec::new();
        if self.bytes.saturating_add(bytes) > self.max_bytes {
            self.merge();
        }
        if self.bytes.saturating_add(bytes) > self.max_bytes {
            dropped_offers = self.drop_offers();
        }
        let fits = self.bytes.saturating_add(bytes) <= self.max_bytes || self.durable.is_empty();
        if fits {
            self.bytes = self.bytes.saturating_add(bytes);
            self.durable.push_back(DurableEvent {
                event,
                bytes,
                mergeable,
            });
        } else {
            self.lagging = true;
        }
        Put {
            queued: fits,
            dropped_offers,
        }
    }

    /// Accepts statuses and agent changes again. Call it only when resending the dropped ones, or
    /// the reader would see revisions out of order.
    pub fn caught_up(&mut self) {
        self.lagging = false;
    }

    /// Ends the stream with `last`. Queued events are dropped: statuses are resent on the next
    /// stream, and the loop rescinds the offers.
    pub fn end(&mut self, last: Moved) {
        if self.ended {
            return;
        }
        self.close();
        self.last = Some(transient_event(event::Event::Moved(last)));
    }

    /// Ends the stream without a final event.
    pub fn close(&mut self) {
        self.sources.clear();
        self.transient.clear();
        self.durable.clear();
        self.bytes = 0;
        self.ended = true;
    }

    /// The queued bytes. Sources count as zero.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn push_transient(&mut self, event: Event, bytes: usize, offers: Vec<OfferId>) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.transient.push_back(TransientEvent {
            event,
            bytes,
            offers,
        });
    }

    /// Keeps only each run's last non-terminal status, marked as coalesced.
    fn merge(&mut self) {
        let mut last: BTreeMap<RunId, usize> = BTreeMap::new();
        let mut merged: BTreeMap<RunId, ()> = BTreeMap::new();
        for (at, durable) in self.durable.iter().enumerate() {
            if let Some(run) = &durable.mergeable
                && last.insert(run.clone(), at).is_some()
            {
                merged.insert(run.clone(), ());
            }
        }
        if merged.is_empty() {
            return;
        }
        let durable = std::mem::take(&mut self.durable);
        for (at, mut entry) in durable.into_iter().enumerate() {
            if let Some(run) = &entry.mergeable
                && merged.contains_key(run)
            {
                self.bytes = self.bytes.saturating_sub(entry.bytes);
                if last.get(run) != Some(&at) {
                    continue;
                }
                if let Some(event::Event::Status(status)) = &mut entry.event.event {
                    status.coalesced = true;
                }
                entry.bytes = entry.event.encoded_len();
                self.bytes = self.bytes.saturating_add(entry.bytes);
            }
            self.durable.push_back(entry);
        }
    }

    fn drop_offers(&mut self) -> Vec<OfferId> {
        let mut dropped = Vec::new();
        let transient = std::mem::take(&mut self.transient);
        for entry in transient {
            if entry.offers.is_empty() {
                self.transient.push_back(entry);
            } else {
                self.bytes = self.bytes.saturating_sub(entry.bytes);
                dropped.extend(entry.offers);
            }
        }
        dropped
    }
}

fn transient_event(event: event::Event) -> Event {
    Event {
        revision: 0,
        waiting: Vec::new(),
        ownership: Vec::new(),
        event: Some(event),
    }
}

impl Queue for FrameworkQueue {
    type Item = Result<Event, tonic::Status>;

    fn pop(&mut self) -> Popped<Self::Item> {
        if let Some(source) = self.sources.front_mut() {
            match source.step() {
                Step::Event(event) => return Popped::Item(Ok(*event)),
                Step::Working => {}
                Step::Done => drop(self.sources.pop_front()),
            }
            return Popped::Soon;
        }
        if let Some(last) = self.last.take() {
            return Popped::Item(Ok(last));
        }
        if let Some(transient) = self.transient.pop_front() {
            self.bytes = self.bytes.saturating_sub(transient.bytes);
            return Popped::Item(Ok(transient.event));
        }
        if let Some(durable) = self.durable.pop_front() {
            self.bytes = self.bytes.saturating_sub(durable.bytes);
            if self.durable.is_empty() && self.lagging {
                self.drained = true;
            }
            return Popped::Item(Ok(durable.event));
        }
        if self.ended {
            Popped::End
        } else {
            Popped::Empty
        }
    }

    fn take_drained(&mut self) -> bool {
        std::mem::take(&mut self.drained)
    }
}

#[cfg(test)]
mod tests;
