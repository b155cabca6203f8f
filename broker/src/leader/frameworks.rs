//! Framework streams: subscription, event delivery, heartbeats and disconnection.

pub mod call_order;
pub(crate) mod call_orders;
mod resend;
pub mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{Code, FrameworkId, OfferId};
use mete_proto::framework::v1::{Heartbeat, Moved, Subscribed};
use mete_state::command::Subscribe;
use mete_state::{Command, Preview, State, Verdict};

use crate::config::Timing;
use crate::event::{Monotonic, StreamId, SubscribeRequest, SubscribeTo};
use crate::leader::applied::Waiting;
use crate::leader::dispatch::ToFramework;
use crate::leader::frameworks::resend::ResendSource;
use crate::leader::frameworks::snapshot::{MESSAGE_BYTES, SnapshotSource};
use crate::leader::offers::book::RescindReason;
use crate::leader::{LeaderTerm, Now};
use crate::output::Output;
use crate::request::Refusal;
use crate::session::framework::{FrameworkOutbox, FrameworkQueue};
use crate::session::outbox::Outbox;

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
}

/// A stream whose subscription is in flight.
#[derive(Debug)]
pub(crate) struct PendingSubscription {
    /// The id that the leader knew or assigned when it proposed the subscription.
    pub(crate) framework: FrameworkId,
    pub(crate) stream: StreamId,
    pub(crate) outbox: Arc<FrameworkOutbox>,
    pub(crate) reply: SubscribeTo,
    /// Set if the framework resumes an earlier stream.
    pub(crate) resume: Option<Resume>,
}

/// The resuming incarnation and the last revision that it received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resume {
    incarnation: u64,
    revision: u64,
}

/// All streams of a term.
#[derive(Debug, Default)]
pub(crate) struct Frameworks {
    open: BTreeMap<StreamId, Stream>,
    by_framework: BTreeMap<FrameworkId, StreamId>,
    /// Subscriptions in flight.
    coming: BTreeMap<FrameworkId, usize>,
    /// The end of the reconnection window after a failover.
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
        [self.open.len(), self.by_framework.len(), self.coming.len()]
    }

    pub(crate) fn is_connected(&self, framework: FrameworkId) -> bool {
        self.by_framework.contains_key(&framework)
    }

    /// Whether the framework has a stream or a subscription in flight.
    fn is_connected_or_subscribing(&self, framework: FrameworkId) -> bool {
        self.is_connected(framework) || self.coming.contains_key(&framework)
    }

    fn comes(&mut self, framework: FrameworkId) {
        let coming = self.coming.entry(framework).or_default();
        *coming = coming.saturating_add(1);
    }

    /// A subscription has applied or was refused.
    pub(crate) fn arrived(&mut self, framework: FrameworkId) {
        if let Some(coming) = self.coming.get_mut(&framework) {
            *coming = coming.saturating_sub(1);
            if *coming == 0 {
                self.coming.remove(&framework);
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

impl LeaderTerm {
    pub(crate) fn subscribe(
        &mut self,
        stream: StreamId,
        request: SubscribeRequest,
        outbox: Arc<FrameworkOutbox>,
        reply: SubscribeTo,
        state: &State,
        now: Now,
    ) {
        let (incarnation, revision) = (request.incarnation, request.resume_revision);
        let known = state.framework_of_name(&request.principal, &request.name);
        let framework = known.map_or_else(|| self.mint.framework(), |known| known.id);
        let opening = PendingSubscription {
            framework,
            stream,
            outbox,
            reply,
            resume: (incarnation > 0 && revision > 0).then_some(Resume {
                incarnation,
                revision,
            }),
        };
        let command = Command::Subscribe(Subscribe {
            framework,
            principal: request.principal,
            name: request.name,
            incarnation: request.incarnation,
            settings: request.settings,
        });
        let (command, checked) = self.check(state, command, now);
        match checked {
            // Confirm leadership first: a deposed leader may not know the incarnation yet.
            Err(refusal) if !refusal.code().is_retryable() => {
                let token = self.next_token();
                let refused = Box::new((opening, refusal));
                self.waiting.insert(token, Waiting::NoStream(refused));
                self.work.reads.push(token);
            }
            Err(refusal) => self.refuse_stream(opening, refusal),
            // Always logged, so that the framework counts as connected from a known revision.
            Ok(Preview::NoChange(_) | Preview::Repeat { .. } | Preview::Change) => {
                self.streams.comes(framework);
                self.log(command, now, Waiting::Subscribe(opening));
            }
        }
    }

    pub(crate) fn refuse_stream(&mut self, opening: PendingSubscription, refusal: Refusal) {
        self.outputs.push(Output::Subscribed {
            to: opening.reply,
            answer: Err(refusal),
        });
    }

    /// Opens the stream of an applied subscription, starting with a snapshot.
    pub(crate) fn open_stream(
        &mut self,
        opened: PendingSubscription,
        verdict: &Verdict,
        state: &State,
        now: Now,
    ) {
        let &Verdict::Subscribed {
            framework,
            incarnation,
            known,
        } = verdict
        else {
            let refusal = Refusal::new(
                Code::Internal,
                "internal error: unexpected verdict for a subscription",
            );
            self.refuse_stream(opened, refusal);
            return;
        };
        let present = state.framework(framework).map(|record| record.incarnation);
        if present != Some(incarnation) {
            // Superseded or torn down within the same batch.
            let detail = "a newer process of this framework has subscribed meanwhile";
            self.refuse_stream(opened, Refusal::new(Code::StaleIncarnation, detail));
            return;
        }
        if opened.outbox.is_closed() {
            self.log_disconnect(framework, state, now);
            return;
        }
        self.streams.close_older(framework);
        let since = since(opened.resume, incarnation, state);
        let subscribed = Subscribed {
            framework_id: framework.to_string(),
            incarnation,
            term: self.term,
            heartbeat_ms: self.timing.heartbeat.0,
            known,
            max_message_bytes: MESSAGE_BYTES,
            changes_only: since.is_some(),
            masters: self.masters.clone(),
        };
        let source = SnapshotSource::new(
            state.part_of(framework),
            subscribed,
            framework,
            self.returning.clone(),
            since,
        );
        opened.outbox.put(|queue| queue.open(Box::new(source)));
        self.streams.by_framework.insert(framework, opened.stream);
        let stream = Stream {
            framework,
            incarnation,
            outbox: opened.outbox,
            // Send one at once, so that the client learns its demand version.
            heartbeat_due: now.monotonic,
            demand: None,
            missed: None,
        };
        self.streams.open.insert(opened.stream, stream);
        // The new stream does not know the offers sent on the old one.
        let open = self.book.open_of_framework(framework, |_| true);
        self.rescind_quietly(&open, RescindReason::FrameworkAway, now);
        self.stale.framework(framework);
        self.outputs.push(Output::Subscribed {
            to: opened.reply,
            answer: Ok(framework),
        });
    }

    pub(crate) fn stream_closed(&mut self, stream: StreamId, state: &State, now: Now) {
        let Some(stream) = self.streams.open.remove(&stream) else {
            return;
        };
        self.streams.by_framework.remove(&stream.framework);
        self.framework_is_away(stream.framework, now);
        self.log_disconnect(stream.framework, state, now);
    }

    /// Logs that a framework is disconnected, unless the state already says so. If a subscription
    /// is in flight, a disconnect logged after it would wrongly outlast it.
    fn log_disconnect(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let Some(record) = state.framework(framework) else {
            return;
        };
        if record.away.is_some()
            || self.streams.is_connected_or_subscribing(framework)
            || !self.losses.log_framework(framework)
        {
            return;
        }
        let command = Command::Disconnect {
            framework,
            incarnation: record.incarnation,
        };
        self.log(command, now, Waiting::Left(framework));
    }

    /// Logs that a framework is connected if it has a stream but the state says that it is away.
    /// This happens when an old stream's disconnect is logged after a newer subscription.
    pub(crate) fn log_reconnect(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let Some(record) = state.framework(framework) else {
            return;
        };
        let here = self.streams.of(framework);
        let is_connected = here.is_some_and(|stream| stream.incarnation == record.incarnation);
        if record.away.is_none() || !is_connected || !self.losses.log_framework(framework) {
            return;
        }
        let command = Command::Subscribe(Subscribe {
            framework,
            principal: record.principal.clone(),
            name: record.name.clone(),
            incarnation: record.incarnation,
            settings: record.settings.clone(),
        });
        self.log(command, now, Waiting::Left(framework));
    }

    /// Logs disconnects for frameworks without a stream: those that did not reconnect after a
    /// failover, and those whose disconnect was refused.
    pub(crate) fn disconnect_missing(&mut self, state: &State, now: Now) {
        if now.monotonic < self.streams.awaited_until {
            return;
        }
        let missing = state.frameworks().filter(|record| record.away.is_none());
        let missing = missing.map(|record| record.id);
        let missing: Vec<FrameworkId> = missing
            .filter(|id| !self.streams.is_connected_or_subscribing(*id))
            .collect();
        for framework in missing {
            self.log_disconnect(framework, state, now);
        }
    }

    /// Whether a framework's failover timeout may remove it. It first gets time to reconnect to
    /// this leader, because it could not connect during the election.
    pub(crate) fn may_expire(&self, framework: FrameworkId, now: Now) -> bool {
        now.monotonic >= self.streams.awaited_until
            && !self.streams.is_connected_or_subscribing(framework)
    }

    /// Rescinds the offers of a disconnected framework.
    fn framework_is_away(&mut self, framework: FrameworkId, now: Now) {
        let open = self.book.open_of_framework(framework, |_| true);
        self.rescind(&open, RescindReason::FrameworkAway, now);
        self.stale.framework(framework);
    }

    /// Resends what the framework is owed, now that its outbox has drained. This only hands a copy
    /// of the state to the stream's reader.
    pub(crate) fn stream_drained(&mut self, stream: StreamId, state: &State) {
        let Some(stream) = self.streams.open.get_mut(&stream) else {
            return;
        };
        let missed = stream.missed.take();
        let source = ResendSource::new(
            state.part_of(stream.framework),
            stream.framework,
            self.returning.clone(),
            missed,
        );
        stream.outbox.put(|queue| {
            queue.caught_up();
            queue.open(Box::new(source));
        });
    }

    /// Queues events for a framework. Events for a full outbox or a disconnected framework are
    /// dropped and recomputed from the state later.
    pub(crate) fn send_to_framework(
        &mut self,
        framework: FrameworkId,
        events: Vec<ToFramework>,
        now: Now,
    ) {
        let mut dropped_offers: Vec<OfferId> = Vec::new();
        let mut overflows: u64 = 0;
        for event in events {
            match event {
                ToFramework::Event(event, mergeable) => {
                    let Some(stream) = self.streams.of_mut(framework) else {
                        continue;
                    };
                    let revision = event.revision;
                    let put = stream
                        .outbox
                        .put(|queue| queue.push_firm(*event, mergeable));
                    dropped_offers.extend(put.dropped_offers);
                    if !put.queued {
                        let first = stream.missed.unwrap_or(revision).min(revision);
                        stream.missed = Some(first);
                        overflows = overflows.saturating_add(1);
                    }
                }
                ToFramework::Fence(incarnation) => self.fence(framework, incarnation, now),
                ToFramework::End => {
                    let detail = "the framework was torn down or removed";
                    self.end_stream(framework, &Refusal::new(Code::TornDown, detail), now);
                    self.declines.forget_framework(framework);
                }
            }
        }
        self.counters.outbox_overflows = self.counters.outbox_overflows.saturating_add(overflows);
        self.rescind_quietly(&dropped_offers, RescindReason::FrameworkAway, now);
    }

    fn fence(&mut self, framework: FrameworkId, incarnation: u64, now: Now) {
        let is_older = self
            .streams
            .of(framework)
            .is_some_and(|stream| stream.incarnation < incarnation);
        if is_older {
            let detail = "a newer process of this framework has subscribed; stop this one";
            self.end_stream(
                framework,
                &Refusal::new(Code::StaleIncarnation, detail),
                now,
            );
        }
        self.end_order(framework, incarnation);
    }

    fn end_stream(&mut self, framework: FrameworkId, why: &Refusal, now: Now) {
        if let Some(stream) = self.streams.by_framework.remove(&framework)
            && let Some(stream) = self.streams.open.remove(&stream)
        {
            let open = self.book.open_of_framework(framework, |_| true);
            self.rescind_quietly(&open, RescindReason::FrameworkAway, now);
            end_outbox(&stream.outbox, why);
        }
        self.stale.framework(framework);
    }

    /// The outbox of a framework's stream, if it has one.
    pub(crate) fn outbox_of(&self, framework: FrameworkId) -> Option<&Arc<FrameworkOutbox>> {
        self.streams.of(framework).map(|stream| &stream.outbox)
    }

    pub(crate) fn send_heartbeats(&mut self, state: &State, now: Now) {
        self.send_beacons(now);
        let next = now.monotonic.after(self.timing.heartbeat.0);
        for stream in self.streams.open.values_mut() {
            if stream.heartbeat_due > now.monotonic {
                continue;
            }
            stream.heartbeat_due = next;
            let Some(record) = state.framework(stream.framework) else {
                continue;
            };
            let version = record.demand_version;
            let hash = match stream.demand {
                Some((told, hash)) if told == version => hash,
                Some(_) | None => state.demand_hash(stream.framework),
            };
            stream.demand = Some((version, hash));
            let heartbeat = Heartbeat {
                revision: state.revision(),
                demand_version: version,
                demand_hash: hash,
                suppressed_roles: record
                    .settings
                    .suppressed
                    .iter()
                    .map(|role| role.as_str().to_owned())
                    .collect(),
                leader_address: self.advertised.clone(),
            };
            stream.outbox.put(|queue| queue.push_heartbeat(heartbeat));
        }
    }
}
