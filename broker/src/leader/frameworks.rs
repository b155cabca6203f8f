//! Framework streams: subscription, event delivery, heartbeats and disconnection.

pub mod call_order;
pub(crate) mod call_orders;
mod fingerprint;
mod notices;
mod resend;
pub mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{FrameworkId, OfferId, RunId, Span};
use mete_proto::convert::write_offer_id;
use mete_proto::framework::v1::{Event, Heartbeat, Moved, Offer, Offers, Rescinded, Subscribed};
use mete_state::State;

use crate::config::Timing;
use crate::event::{Monotonic, StreamId, SubscribeRequest, SubscribeTo};
use crate::leader::agents::recovering::RecoveringAgents;
use crate::leader::clock::Now;
use crate::leader::counters::Counters;
use crate::request::Refusal;
use crate::session::framework::{FrameworkOutbox, FrameworkQueue};
use crate::session::outbox::Outbox;
use notices::NoticeSource;
use resend::ResendSource;
use snapshot::SnapshotSource;

/// One open stream of a framework.
#[derive(Debug)]
struct Stream {
    framework: FrameworkId,
    incarnation: u64,
    outbox: Arc<FrameworkOutbox>,
    heartbeat_due: Monotonic,
    /// The demand version of the last heartbeat, with its cached hash.
    demand: Option<(u64, u64)>,
    /// The revision of the first dropped event that has not been resent.
    missed: Option<u64>,
    describe_slots: bool,
}

/// A stream whose subscription is in flight.
#[derive(Debug)]
pub(crate) struct PendingSubscription {
    /// The id that the leader knew or assigned when it proposed the subscription.
    pub(crate) framework: FrameworkId,
    stream: StreamId,
    outbox: Arc<FrameworkOutbox>,
    pub(crate) reply: SubscribeTo,
    /// Set if the framework resumes an earlier stream.
    resume: Option<Resume>,
    describe_slots: bool,
}

impl PendingSubscription {
    pub(crate) fn new(
        framework: FrameworkId,
        stream: StreamId,
        request: &SubscribeRequest,
        outbox: Arc<FrameworkOutbox>,
        reply: SubscribeTo,
    ) -> Self {
        let (incarnation, revision) = (request.incarnation, request.resume_revision);
        let resume = (incarnation > 0 && revision > 0).then_some(Resume {
            incarnation,
            revision,
        });
        Self {
            framework,
            stream,
            outbox,
            reply,
            resume,
            describe_slots: request.describe_slots,
        }
    }

    /// Whether the client has gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.outbox.is_closed()
    }
}

/// The resuming incarnation and the last revision that it received.
#[derive(Clone, Copy, Debug)]
struct Resume {
    incarnation: u64,
    revision: u64,
}

/// All streams of a term.
#[derive(Debug, Default)]
pub(crate) struct Frameworks {
    open: BTreeMap<StreamId, Stream>,
    by_framework: BTreeMap<FrameworkId, StreamId>,
    /// Subscriptions in flight.
    subscribing: BTreeMap<FrameworkId, usize>,
    /// The end of the reconnection window after a failover or a stall.
    awaited_until: Monotonic,
}

impl Frameworks {
    pub(crate) fn begin(timing: Timing, now: Now) -> Self {
        Self {
            awaited_until: now.monotonic.after(timing.silence.0),
            ..Self::default()
        }
    }

    /// Sizes of the collections, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> [usize; 3] {
        [
            self.open.len(),
            self.by_framework.len(),
            self.subscribing.len(),
        ]
    }

    pub(crate) fn is_connected(&self, framework: FrameworkId) -> bool {
        self.by_framework.contains_key(&framework)
    }

    /// Whether the framework has a stream or a subscription in flight.
    pub(crate) fn is_connected_or_subscribing(&self, framework: FrameworkId) -> bool {
        self.is_connected(framework) || self.subscribing.contains_key(&framework)
    }

    /// A subscription was proposed.
    pub(crate) fn begin_subscription(&mut self, framework: FrameworkId) {
        let subscribing = self.subscribing.entry(framework).or_default();
        *subscribing = subscribing.saturating_add(1);
    }

    /// A subscription has applied or was refused.
    pub(crate) fn end_subscription(&mut self, framework: FrameworkId) {
        if let Some(subscribing) = self.subscribing.get_mut(&framework) {
            *subscribing = subscribing.saturating_sub(1);
            if *subscribing == 0 {
                self.subscribing.remove(&framework);
            }
        }
    }

    fn of(&self, framework: FrameworkId) -> Option<&Stream> {
        self.open.get(self.by_framework.get(&framework)?)
    }

    fn of_mut(&mut self, framework: FrameworkId) -> Option<&mut Stream> {
        self.open.get_mut(self.by_framework.get(&framework)?)
    }

    /// Closes the stream that the same process has abandoned for a new one.
    fn close_older(&mut self, framework: FrameworkId) {
        if let Some(older) = self.by_framework.remove(&framework)
            && let Some(older) = self.open.remove(&older)
        {
            older.outbox.put(FrameworkQueue::close);
        }
    }

    /// Gives a framework a stream without a reader, for a dry run.
    pub(crate) fn connect_simulated(
        &mut self,
        framework: FrameworkId,
        incarnation: u64,
        id: StreamId,
    ) {
        let stream = Stream {
            framework,
            incarnation,
            outbox: Outbox::new(FrameworkQueue::new(usize::MAX)),
            heartbeat_due: Monotonic(u64::MAX),
            describe_slots: false,
            demand: None,
            missed: None,
        };
        self.open.insert(id, stream);
        self.by_framework.insert(framework, id);
    }

    /// Empties the outboxes of a dry run.
    pub(crate) fn discard_events(&self) {
        for stream in self.open.values() {
            let empty = FrameworkQueue::new(usize::MAX);
            stream.outbox.put(|queue| *queue = empty);
        }
    }

    /// The incarnation of the framework's stream, if it has one.
    pub(crate) fn incarnation(&self, framework: FrameworkId) -> Option<u64> {
        self.of(framework).map(|stream| stream.incarnation)
    }

    /// Whether the framework has asked for the slots of its offers.
    pub(crate) fn describes_slots(&self, framework: FrameworkId) -> bool {
        self.of(framework)
            .is_some_and(|stream| stream.describe_slots)
    }

    /// Whether frameworks still have time to reconnect after the failover.
    pub(crate) fn is_reconnect_window(&self, now: Now) -> bool {
        now.monotonic < self.awaited_until
    }

    pub(crate) fn await_until(&mut self, until: Monotonic) {
        self.awaited_until = until;
    }

    /// Opens a stream with a snapshot, or with the changes if the framework resumes. Returns the
    /// subscription's reply channel.
    pub(crate) fn open(
        &mut self,
        framework: FrameworkId,
        opened: PendingSubscription,
        mut subscribed: Subscribed,
        recovering: &RecoveringAgents,
        state: &State,
        now: Now,
    ) -> SubscribeTo {
        self.close_older(framework);
        let incarnation = subscribed.incarnation;
        let since = since(opened.resume, incarnation, state);
        subscribed.changes_only = since.is_some();
        let source = SnapshotSource::new(
            state.part_of(framework),
            subscribed,
            framework,
            recovering.clone(),
            since,
        );
        opened.outbox.put(|queue| queue.open(Box::new(source)));
        if let Some(notices) = NoticeSource::new(state, framework, state.revision()) {
            opened.outbox.put(|queue| queue.open(Box::new(notices)));
        }
        self.by_framework.insert(framework, opened.stream);
        let stream = Stream {
            framework,
            incarnation,
            outbox: opened.outbox,
            describe_slots: opened.describe_slots,
            // Send one at once, so that the client learns its demand version.
            heartbeat_due: now.monotonic,
            demand: None,
            missed: None,
        };
        self.open.insert(opened.stream, stream);
        opened.reply
    }

    /// Forgets a stream that the client has closed, and returns its framework.
    pub(crate) fn closed(&mut self, stream: StreamId) -> Option<FrameworkId> {
        let framework = self.open.remove(&stream)?.framework;
        self.by_framework.remove(&framework);
        Some(framework)
    }

    /// Resends what the framework missed, now that its outbox has drained. This only hands a copy
    /// of the state to the stream's reader.
    pub(crate) fn resend(
        &mut self,
        stream: StreamId,
        recovering: &RecoveringAgents,
        state: &State,
    ) {
        let Some(stream) = self.open.get_mut(&stream) else {
            return;
        };
        let missed = stream.missed.take();
        let source = ResendSource::new(
            state.part_of(stream.framework),
            stream.framework,
            recovering.clone(),
            missed,
        );
        stream.outbox.put(|queue| {
            queue.caught_up();
            queue.open(Box::new(source));
        });
        let revision = missed.unwrap_or_else(|| state.revision());
        if let Some(notices) = NoticeSource::new(state, stream.framework, revision) {
            stream.outbox.put(|queue| queue.open(Box::new(notices)));
        }
    }

    /// Queues an event from the log, and returns the offers that it displaced from the outbox. An
    /// event for a full outbox or a disconnected framework is recomputed from the state later.
    pub(crate) fn send_event(
        &mut self,
        framework: FrameworkId,
        event: Event,
        mergeable: Option<RunId>,
        counters: &mut Counters,
    ) -> Vec<OfferId> {
        let Some(stream) = self.of_mut(framework) else {
            return Vec::new();
        };
        let revision = event.revision;
        let put = stream
            .outbox
            .put(|queue| queue.push_durable(event, mergeable));
        if !put.queued {
            stream.missed = Some(stream.missed.unwrap_or(revision).min(revision));
            counters.outbox_overflows = counters.outbox_overflows.saturating_add(1);
        }
        put.dropped_offers
    }

    /// Queues offers, and returns those that were dropped.
    pub(crate) fn send_offers(
        &self,
        framework: FrameworkId,
        offers: Vec<Offer>,
        ids: Vec<OfferId>,
    ) -> Vec<OfferId> {
        let Some(stream) = self.of(framework) else {
            return ids;
        };
        let put = stream
            .outbox
            .put(|queue| queue.push_offers(Offers { offers }, ids));
        put.dropped_offers
    }

    pub(crate) fn send_rescinded(&self, framework: FrameworkId, offers: &[OfferId], reason: &str) {
        if let Some(stream) = self.of(framework) {
            let rescinded = Rescinded {
                offers: offers.iter().map(|id| write_offer_id(*id)).collect(),
                reason: reason.to_owned(),
            };
            stream.outbox.put(|queue| queue.push_rescinded(rescinded));
        }
    }

    pub(crate) fn send_heartbeats(
        &mut self,
        interval: Span,
        leader_address: &str,
        state: &State,
        now: Now,
    ) {
        let next = now.monotonic.after(interval.0);
        for stream in self.open.values_mut() {
            if stream.heartbeat_due > now.monotonic {
                continue;
            }
            stream.heartbeat_due = next;
            let Some(record) = state.framework(stream.framework) else {
                continue;
            };
            let version = record.demand_version;
            let hash = match stream.demand {
                Some((cached_version, hash)) if cached_version == version => hash,
                Some(_) | None => state.demand_hash(stream.framework),
            };
            stream.demand = Some((version, hash));
            let heartbeat = Heartbeat {
                revision: state.revision(),
                demand_version: version,
                demand_hash: hash,
                now_ms: now.at.0,
                held: record.held,
                suppressed_roles: record
                    .settings
                    .suppressed
                    .iter()
                    .map(|role| role.as_str().to_owned())
                    .collect(),
                leader_address: leader_address.to_owned(),
            };
            stream.outbox.put(|queue| queue.push_heartbeat(heartbeat));
        }
    }

    /// Ends the framework's stream; false if it has none.
    pub(crate) fn end(&mut self, framework: FrameworkId, why: &Refusal) -> bool {
        let stream = self.by_framework.remove(&framework);
        let Some(stream) = stream.and_then(|stream| self.open.remove(&stream)) else {
            return false;
        };
        end_outbox(&stream.outbox, why);
        true
    }

    pub(crate) fn end_all(&self, why: &Refusal) {
        for stream in self.open.values() {
            end_outbox(&stream.outbox, why);
        }
    }
}

/// Ends a framework's stream with the reason.
fn end_outbox(outbox: &FrameworkOutbox, why: &Refusal) {
    let leader = why.leader.as_ref();
    outbox.put(|queue| {
        queue.end(Moved {
            code: why.code().as_str().to_owned(),
            detail: why.rejection.detail.clone(),
            leader_address: leader.map_or_else(String::new, |leader| leader.address.clone()),
            retry_after_ms: why.retry_after.map_or(0, |span| span.0),
        });
    });
}

/// The revision from which a resuming framework needs changes; `None` for a full snapshot.
///
/// Every record carries the revision of its last change, so any past revision works. Deletions need
/// no notice: a run leaves the state only when the current incarnation acknowledges its end.
/// Another incarnation, or one that is ahead of this state, gets everything.
fn since(resume: Option<Resume>, incarnation: u64, state: &State) -> Option<u64> {
    let resume = resume.filter(|resume| resume.incarnation == incarnation)?;
    (resume.revision <= state.revision()).then_some(resume.revision)
}

/// The stream's number, for logs.
impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s-{}", self.0)
    }
}
