//! Handles frameworks' streams: proposes subscriptions and disconnects, delivers events, and
//! rescinds the offers of a stream that ends.

use std::sync::Arc;

use mete_model::{Code, FrameworkId, OfferId};
use mete_proto::framework::v1::Subscribed;
use mete_state::command::Subscribe;
use mete_state::{Command, Preview, State, Verdict};

use super::LeaderTerm;
use crate::event::{StreamId, SubscribeRequest, SubscribeTo};
use crate::leader::clock::Now;
use crate::leader::dispatch::ToFramework;
use crate::leader::frameworks::PendingSubscription;
use crate::leader::frameworks::snapshot::MESSAGE_BYTES;
use crate::leader::pending::Waiting;
use crate::request::Refusal;
use crate::session::framework::FrameworkOutbox;

impl LeaderTerm {
    pub(super) fn subscribe(
        &mut self,
        stream: StreamId,
        request: SubscribeRequest,
        outbox: Arc<FrameworkOutbox>,
        reply: SubscribeTo,
        state: &State,
        now: Now,
    ) {
        let existing = state.framework_of_name(&request.principal, &request.name);
        let framework = existing.map_or_else(|| self.mint.framework(), |existing| existing.id);
        let opening = PendingSubscription::new(framework, stream, &request, outbox, reply);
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
                let refused = Box::new((opening, refusal));
                self.pending.confirm(Waiting::NoStream(refused));
            }
            Err(refusal) => self.refuse_stream(opening, refusal),
            // Always logged, so that the framework counts as connected from a known revision.
            Ok(Preview::NoChange(_) | Preview::Repeat { .. } | Preview::Change) => {
                self.frameworks.begin_subscription(framework);
                self.pending
                    .propose(command, now, Waiting::Subscribe(opening));
            }
        }
    }

    pub(super) fn refuse_stream(&mut self, opening: PendingSubscription, refusal: Refusal) {
        self.pending
            .answer_subscription(opening.reply, Err(refusal));
    }

    /// Opens the stream of an applied subscription, starting with a snapshot.
    pub(super) fn open_stream(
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
        if opened.is_closed() {
            self.log_disconnect(framework, state, now);
            return;
        }
        let subscribed = Subscribed {
            now_ms: now.at.0,
            framework_id: framework.to_string(),
            incarnation,
            term: self.term,
            heartbeat_ms: self.timing.heartbeat.0,
            known,
            max_message_bytes: MESSAGE_BYTES,
            divides_offers: true,
            restored_ms: state.restored().map_or(0, |it| it.at.0),
            held: state.framework(framework).is_some_and(|it| it.held),
            changes_only: false,
            masters: self.masters.clone(),
        };
        let recovering = self.agents.recovering();
        let reply = self
            .frameworks
            .open(framework, opened, subscribed, recovering, state, now);
        // The new stream does not know the offers sent on the old one.
        self.offers.stream_ended(framework, now);
        self.offers.note_framework(framework);
        self.pending.answer_subscription(reply, Ok(framework));
    }

    pub(super) fn stream_closed(&mut self, stream: StreamId, state: &State, now: Now) {
        if let Some(framework) = self.frameworks.closed(stream) {
            self.offers.stream_ended(framework, now);
            self.offers.note_framework(framework);
            self.log_disconnect(framework, state, now);
        }
    }

    /// Logs that a framework is disconnected, unless the state already says so. If a subscription
    /// is in flight, a disconnect logged after it would wrongly outlast it.
    fn log_disconnect(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let Some(record) = state.framework(framework) else {
            return;
        };
        if record.away.is_some()
            || self.frameworks.is_connected_or_subscribing(framework)
            || !self.losses.log_framework(framework)
        {
            return;
        }
        let command = Command::Disconnect {
            framework,
            incarnation: record.incarnation,
        };
        self.pending.propose(command, now, Waiting::Left(framework));
    }

    /// Logs that a framework is connected if it has a stream but the state says that it is away.
    /// This happens when an old stream's disconnect is logged after a newer subscription.
    pub(super) fn log_reconnect(&mut self, framework: FrameworkId, state: &State, now: Now) {
        let Some(record) = state.framework(framework) else {
            return;
        };
        let is_connected = self.frameworks.incarnation(framework) == Some(record.incarnation);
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
        self.pending.propose(command, now, Waiting::Left(framework));
    }

    /// Logs disconnects for frameworks without a stream: those that did not reconnect after a
    /// failover, and those whose disconnect was refused.
    pub(super) fn disconnect_missing(&mut self, state: &State, now: Now) {
        if self.frameworks.is_reconnect_window(now) {
            return;
        }
        let missing = state.frameworks().filter(|record| record.away.is_none());
        let missing = missing.map(|record| record.id);
        let missing: Vec<FrameworkId> = missing
            .filter(|id| !self.frameworks.is_connected_or_subscribing(*id))
            .collect();
        for framework in missing {
            self.log_disconnect(framework, state, now);
        }
    }

    /// Whether a framework's failover timeout may remove it. It first gets time to reconnect to
    /// this leader, because it could not connect during the election. If it is unknown how long
    /// there was no leader, the whole timeout must pass in this term.
    pub(super) fn may_expire(&self, framework: FrameworkId, state: &State, now: Now) -> bool {
        let timeout = state
            .framework(framework)
            .and_then(|it| it.settings.failover_timeout);
        (self.knows_outage || timeout <= Some(now.at.since(self.started.at)))
            && !self.frameworks.is_reconnect_window(now)
            && !self.frameworks.is_connected_or_subscribing(framework)
    }

    /// Queues events for a framework. Events for a full outbox or a disconnected framework are
    /// dropped and recomputed from the state later.
    pub(super) fn send_to_framework(
        &mut self,
        framework: FrameworkId,
        events: Vec<ToFramework>,
        now: Now,
    ) {
        let mut dropped_offers: Vec<OfferId> = Vec::new();
        for event in events {
            match event {
                ToFramework::Event(event, mergeable) => {
                    let counters = &mut self.counters;
                    dropped_offers.extend(
                        self.frameworks
                            .send_event(framework, *event, mergeable, counters),
                    );
                }
                ToFramework::Fence(incarnation) => self.fence(framework, incarnation, now),
                ToFramework::End => {
                    self.end_stream(framework, &torn_down(), now);
                    self.offers.forget_declines_of(framework);
                }
            }
        }
        self.offers.rescind_undelivered(&dropped_offers, now);
    }

    fn fence(&mut self, framework: FrameworkId, incarnation: u64, now: Now) {
        let connected = self.frameworks.incarnation(framework);
        if connected.is_some_and(|connected| connected < incarnation) {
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
        if self.frameworks.end(framework, why) {
            self.offers.stream_ended(framework, now);
        }
        self.offers.note_framework(framework);
    }

    pub(super) fn framework_removed(&mut self, framework: FrameworkId, state: &State, now: Now) {
        self.offers
            .framework_removed(framework, &self.frameworks, now);
        self.teardowns.add(framework, state, now.monotonic);
        let waiting = self.orders.forget(framework);
        if !waiting.is_empty() {
            self.refuse_all(waiting, &torn_down());
        }
    }
}

fn torn_down() -> Refusal {
    Refusal::new(Code::TornDown, "the framework was torn down or removed")
}
