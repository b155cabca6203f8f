//! Keeps a session's event stream open: finds the leader, subscribes, reads and reconnects.
//!
//! Each session runs one driver task. It tries all masters, follows redirects immediately,
//! otherwise backs off with jitter, and treats a heartbeat timeout as a dead stream. It stops
//! only on a fatal error: a newer process, a teardown, a restore or an invalid request.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mete_client::{Connector, Failure, Outage, RetryHint, RetryPolicy};
use mete_proto::framework::v1::{self as fw, event::Event as Wire};
use tokio::time::Instant;
use tonic::Streaming;

use crate::acknowledge::acknowledge;
use crate::call_stream::CallStream;
use crate::client::{Advice, advise, framework_client};
use crate::core::{Connection, Core, Identity, Link, LinkState};
use crate::error::{Error, Result};
use crate::event::{Connected, Event, Rescinded, Snapshot};
use crate::task::TaskUpdate;
use crate::view::{Receipt, ReceivedSnapshot};
use crate::wire;

const RETRY: RetryPolicy = RetryPolicy {
    min_delay: Duration::ZERO,
    first_delay: Duration::from_millis(50),
    max_delay: Duration::from_secs(5),
    hint: RetryHint::Minimum,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The fraction of the heartbeat timeout after which the other masters are asked who leads. One
/// heartbeat has been missed by then.
const LEADER_CHECK_FRACTION: f32 = 0.4;

/// Why a stream ended, and so what comes next.
enum End {
    /// Go to the leader, if it is known.
    Elsewhere(Option<String>),
    /// Try again, not before this time has passed.
    Lost { why: String, after: Duration },
    /// The session is over.
    Fatal(Error),
}

impl From<Advice> for End {
    fn from(advice: Advice) -> Self {
        match advice {
            Advice::Elsewhere(leader) => Self::Elsewhere(leader),
            Advice::Later { after, reason } => Self::Lost {
                why: reason.to_string(),
                after,
            },
            Advice::No(error) => Self::Fatal(error),
        }
    }
}

pub(crate) struct Driver {
    core: Arc<Core>,
    connector: Connector,
    outage: Outage,
    /// The master of the current stream.
    address: String,
    identity: Option<Identity>,
    generation: u64,
    report_waiting: bool,
}

impl Driver {
    pub(crate) fn new(core: Arc<Core>, report_waiting: bool) -> Self {
        let masters = core.config.masters.clone();
        let connector = Connector::new(masters, Arc::clone(core.dial()), RETRY);
        Self {
            core,
            connector,
            outage: Outage::default(),
            address: String::new(),
            identity: None,
            generation: 0,
            report_waiting,
        }
    }

    pub(crate) async fn run(mut self) {
        let core = Arc::clone(&self.core);
        let why = tokio::select! {
            why = self.run_until_closed() => why,
            why = core.until_closed() => why,
        };
        self.core.close(why);
        // Report the first error, so that our own teardown is not blamed on the master.
        let why = self.core.closed().unwrap_or(Error::Closed);
        self.core.events.push(Event::Closed(why));
    }

    async fn run_until_closed(&mut self) -> Error {
        loop {
            // `Session::open` rejects an empty list of masters.
            let address = self.connector.next_address().unwrap_or_default();
            tracing::debug!(%address, "opening the event stream");
            let previous_generation = self.generation;
            self.address.clone_from(&address);
            let Err(end) = self.read(&address).await;
            if self.generation != previous_generation {
                self.core.link.send_if_modified(mark_down);
                self.core.connection.send_replace(Connection::Connecting);
                // The master rescinds all offers when the stream ends.
                self.core.offers.clear();
                self.core.events.push(Event::Disconnected(end.to_string()));
            }
            let failure = match end {
                End::Elsewhere(leader) => leader.map_or(Failure::Unavailable, Failure::Redirect),
                End::Lost { why, after } => {
                    tracing::debug!(%address, why, "event stream lost");
                    if after.is_zero() {
                        self.outage.failed(&address, &why);
                        Failure::Unavailable
                    } else {
                        Failure::RetryAfter(after)
                    }
                }
                End::Fatal(error) => return error,
            };
            if let Some(delay) = self.connector.failed(&address, failure) {
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// One stream, from connecting to its end.
    async fn read(&mut self, address: &str) -> Result<!, End> {
        let channel = tokio::time::timeout(CONNECT_TIMEOUT, self.connector.dial(address))
            .await
            .map_err(|_| lost("timed out connecting"))?
            .map_err(|error| {
                lost(format!(
                    "cannot connect: {}",
                    mete_client::root_cause(&error)
                ))
            })?;
        let mut client = framework_client(channel);
        let heartbeat_timeout = self.core.config.silence;
        let request = self.subscribe_request();
        let mut stream = tokio::time::timeout(heartbeat_timeout, client.subscribe(request))
            .await
            .map_err(|_| lost("the master did not answer the subscribe request"))?
            .map_err(|status| End::from(advise(&status)))?
            .into_inner();

        let (identity, connected) = self.snapshot(&mut stream).await?;
        self.identity = Some(identity.clone());
        *self.core.identity.lock() = Some(identity.clone());
        self.generation += 1;
        self.connector.connected();
        self.outage.connected();
        let link = Arc::new(Link {
            generation: self.generation,
            client,
            calls: OnceLock::new(),
            identity,
        });
        self.core.link.send_if_modified(|state| {
            if matches!(state, LinkState::Closed(_)) {
                return false;
            }
            *state = LinkState::Up(Arc::clone(&link));
            true
        });
        mete_client::spawn(open_call_stream(Arc::clone(&self.core), link));
        self.core.connection.send_replace(Connection::Connected {
            address: address.to_owned(),
        });
        for event in connected {
            self.core.events.push(event);
        }
        self.deltas(&mut stream).await
    }

    fn subscribe_request(&self) -> fw::SubscribeRequest {
        let config = &self.core.config;
        let roles = self.core.roles.lock().clone();
        let (suppressed_roles, resume_revision) = {
            let view = self.core.view();
            (view.suppressed.clone(), view.resume_revision())
        };
        fw::SubscribeRequest {
            name: config.name.clone(),
            roles: roles.iter().map(ToString::to_string).collect(),
            suppressed_roles,
            incarnation: self.identity.as_ref().map_or(0, |id| id.incarnation),
            failover_timeout_ms: config
                .failover_timeout
                .map(|span| crate::util::span(span).0),
            ephemeral: config.ephemeral,
            plain_offers: config.plain_offers,
            labels: config.labels.clone(),
            service_address: config.service_address.clone(),
            resume_revision,
            describe_slots: false,
            report_waiting: self.report_waiting,
        }
    }

    /// Reads the initial snapshot. Returns the framework's identity and the events to deliver.
    async fn snapshot(
        &mut self,
        stream: &mut Streaming<fw::Event>,
    ) -> Result<(Identity, Vec<Event>), End> {
        let mut subscribed = None;
        let mut received = ReceivedSnapshot::default();
        loop {
            // Its revision is that of the whole snapshot, of which this is a part.
            let (_, message) = self.message(stream).await?;
            match message {
                Wire::Subscribed(hello) => {
                    received.changes_only = hello.changes_only;
                    self.connector.learn(&hello.masters);
                    self.core.view().restored_ms = hello.restored_ms;
                    self.core.view().held = hello.held;
                    self.core.view().clock.observe(hello.now_ms, Instant::now());
                    subscribed = Some((self.identity_of(&hello)?, hello.known));
                }
                Wire::Snapshot(page) => add_page(&mut received, page).map_err(End::Fatal)?,
                Wire::SnapshotEnd(end) => {
                    let (identity, known) = subscribed
                        .ok_or_else(|| lost("the event stream did not identify the framework"))?;
                    received.revision = end.revision;
                    return Ok((identity, self.restore(received, known)));
                }
                Wire::Moved(moved) => return Err(moved_end(moved)),
                Wire::Heartbeat(_) => {}
                Wire::Offers(_)
                | Wire::Rescinded(_)
                | Wire::Status(_)
                | Wire::AgentChanged(_)
                | Wire::RunsReplaceable(_)
                | Wire::Reclaim(_) => {
                    return Err(lost(
                        "the event stream sent an update before its snapshot was complete",
                    ));
                }
            }
        }
    }

    fn identity_of(&self, hello: &fw::Subscribed) -> Result<Identity, End> {
        let identity = Identity {
            framework_id: hello.framework_id.clone(),
            incarnation: hello.incarnation,
        };
        match &self.identity {
            // Calls are numbered within an incarnation: another one cannot continue them.
            Some(known) if *known != identity => Err(End::Fatal(Error::Protocol(format!(
                "this process is {} incarnation {}, but the master reports {} incarnation {}; \
                 restart it",
                known.framework_id, known.incarnation, identity.framework_id, identity.incarnation
            )))),
            Some(_) | None => Ok(identity),
        }
    }

    fn restore(&self, received: ReceivedSnapshot, known: bool) -> Vec<Event> {
        let revision = received.revision;
        let (unhandled, snapshot) = {
            let mut view = self.core.view();
            let unhandled = view.restore(received);
            (unhandled, view.snapshot())
        };
        let connected = Connected {
            resumed: known,
            snapshot: Snapshot {
                revision,
                ..snapshot
            },
        };
        std::iter::once(Event::Connected(connected))
            .chain(unhandled.into_iter().map(Event::Update))
            .collect()
    }

    async fn deltas(&mut self, stream: &mut Streaming<fw::Event>) -> Result<!, End> {
        let core = Arc::clone(&self.core);
        loop {
            let (revision, message) = tokio::select! {
                message = self.next_when_ready(stream) => message?,
                () = core.redirect_signal.notified() => {
                    match core.take_redirect(self.generation) {
                        Some(leader) => return Err(End::Elsewhere(leader)),
                        None => continue,
                    }
                }
            };
            match message {
                Wire::Offers(offers) => self.offers(offers),
                Wire::Rescinded(rescinded) => self.rescinded(rescinded),
                Wire::Status(status) => match wire::status_from(status) {
                    Ok(update) => self.status(update),
                    // Not acknowledged: a newer release of this framework may understand it.
                    Err(error) => tracing::warn!(%error, "skipped an unreadable status update"),
                },
                Wire::AgentChanged(change) => match wire::agent_changed_from(change) {
                    Ok(change) => {
                        self.core.view().agent_changed(&change);
                        core.events.push(Event::AgentChanged(change));
                    }
                    Err(error) => tracing::warn!(%error, "skipped an unreadable agent change"),
                },
                Wire::RunsReplaceable(runs) => match wire::replaceable_from(runs) {
                    Ok(runs) => {
                        self.core.view().replaceable(&runs);
                        core.events.push(Event::Replaceable(runs));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "ignored a malformed Replaceable event from the master")
                    }
                },
                Wire::Reclaim(notice) => match wire::reclaim_from(notice) {
                    Ok(notice) => core.events.push(Event::Reclaim(notice)),
                    Err(error) => tracing::warn!(%error, "skipped an unreadable preemption notice"),
                },
                Wire::Heartbeat(beat) => {
                    let mut view = self.core.view();
                    view.demand_version = view.demand_version.max(beat.demand_version);
                    view.suppressed = beat.suppressed_roles;
                    view.held = beat.held;
                    view.clock.observe(beat.now_ms, Instant::now());
                }
                Wire::Moved(moved) => return Err(moved_end(moved)),
                Wire::Subscribed(_) | Wire::Snapshot(_) | Wire::SnapshotEnd(_) => {
                    return Err(lost("the event stream sent a second snapshot"));
                }
            }
            core.view().observe_revision(revision);
        }
    }

    /// Reads the next message, once the event queue has room. Meanwhile the master merges statuses
    /// and rescinds offers.
    async fn next_when_ready(&self, stream: &mut Streaming<fw::Event>) -> Result<(u64, Wire), End> {
        if !self.core.events.has_capacity() {
            self.core.stalled.store(true, Ordering::SeqCst);
            self.core.events.wait_for_capacity().await;
        }
        self.core.stalled.store(false, Ordering::SeqCst);
        self.message(stream).await
    }

    /// The next message that this release understands, and its revision. Fails on a heartbeat
    /// timeout.
    async fn message(&self, stream: &mut Streaming<fw::Event>) -> Result<(u64, Wire), End> {
        let heartbeat_timeout = self.core.config.silence;
        let check_after = heartbeat_timeout.mul_f32(LEADER_CHECK_FRACTION);
        loop {
            let mut event = tokio::time::timeout(check_after, stream.message()).await;
            if event.is_err() {
                if let Some(leader) = self.connector.other_leader(&self.address).await {
                    return Err(End::Elsewhere(Some(leader)));
                }
                let rest = heartbeat_timeout.saturating_sub(check_after);
                event = tokio::time::timeout(rest, stream.message()).await;
            }
            let event = event
                .map_err(|_| lost("heartbeat timeout"))?
                .map_err(|status| End::from(advise(&status)))?
                .ok_or_else(|| lost("the master ended the stream"))?;
            for waiting in event.waiting.into_iter().filter_map(wire::waiting_from) {
                self.core.events.push(Event::Waiting(waiting));
            }
            let marks = event.ownership.into_iter().filter_map(wire::ownership_from);
            let changed = self.core.view().mark(marks);
            if !changed.is_empty() {
                self.core.events.push(Event::Ownership(changed));
            }
            // An event type from a newer release decodes as `None`.
            if let Some(message) = event.event {
                return Ok((event.revision, message));
            }
        }
    }

    fn offers(&self, wire_offers: fw::Offers) {
        let now = Instant::now();
        let mut offers = Vec::with_capacity(wire_offers.offers.len());
        for offer in wire_offers.offers {
            match wire::offer_from(offer, now) {
                Ok(offer) => offers.push(offer),
                Err(error) => tracing::warn!(%error, "skipped an unreadable offer; it will expire"),
            }
        }
        self.core.offers.push(offers);
    }

    fn rescinded(&self, rescinded: fw::Rescinded) {
        let ids = rescinded.offers.into_iter();
        let offers: Vec<_> = ids
            .filter_map(|id| wire::offer_id_from(Some(id)).ok())
            .collect();
        self.core.offers.rescind(&offers);
        let reason = rescinded.reason;
        let rescinded = Rescinded { offers, reason };
        self.core.events.push(Event::Rescinded(rescinded));
    }

    fn status(&self, mut update: TaskUpdate) {
        let receipt = self.core.view().receive(&mut update);
        match receipt {
            Receipt::New => self.core.events.push(Event::Update(update)),
            Receipt::Duplicate => {}
            Receipt::Handled => {
                acknowledge(&self.core, [(update.run(), update.sequence)]);
            }
        }
    }
}

fn lost(why: impl Into<String>) -> End {
    End::Lost {
        why: why.into(),
        after: Duration::ZERO,
    }
}

fn mark_down(state: &mut LinkState) -> bool {
    let up = matches!(state, LinkState::Up(_));
    if up {
        *state = LinkState::Down;
    }
    up
}

fn add_page(received: &mut ReceivedSnapshot, page: fw::Snapshot) -> Result<()> {
    for run in page.runs {
        received.runs.push(wire::run_status_from(run)?);
    }
    for claim in page.claims {
        match wire::claim_from(claim) {
            Ok(claim) => received.claims.push(claim),
            Err(error) => tracing::warn!(%error, "skipped an unreadable claim"),
        }
    }
    received.demand_version = received.demand_version.max(page.demand_version);
    for role in page.suppressed_roles {
        if !received.suppressed.contains(&role) {
            received.suppressed.push(role);
        }
    }
    Ok(())
}

fn moved_end(moved: fw::Moved) -> End {
    use mete_model::Code;
    let code: Option<Code> = moved.code.parse().ok();
    let leader = Some(moved.leader_address).filter(|address| !address.is_empty());
    if code == Some(Code::StaleIncarnation) {
        End::Fatal(Error::Superseded)
    } else if code == Some(Code::Restored) {
        End::Fatal(Error::Restored)
    } else if code == Some(Code::TornDown) {
        End::Fatal(Error::TornDown)
    } else if code == Some(Code::NotLeader) {
        End::Elsewhere(leader)
    } else {
        End::Lost {
            why: format!("{} (code {})", moved.detail, moved.code),
            after: Duration::from_millis(moved.retry_after_ms),
        }
    }
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Elsewhere(Some(leader)) => write!(f, "the leader is at {leader}"),
            Self::Elsewhere(None) => f.write_str("the master is no longer the leader"),
            Self::Lost { why, .. } => f.write_str(why),
            Self::Fatal(error) => error.fmt(f),
        }
    }
}

/// Opens the link's call stream in the background, unless the link is lost first.
async fn open_call_stream(core: Arc<Core>, link: Arc<Link>) {
    let generation = link.generation;
    let opened = tokio::select! {
        opened = CallStream::open(link.client.clone()) => opened,
        () = core.link_lost(generation) => return,
    };
    match opened {
        // This is the only writer, so `set` cannot fail.
        Ok(calls) => drop(link.calls.set(calls)),
        Err(status) => tracing::debug!(%status, "cannot open the call stream; using unary calls"),
    }
}
