//! Maintains the agent's gRPC stream to the leader.
//!
//! It tries the masters in turn, follows redirects at once, and backs off with full jitter after
//! failures. Messages may be lost, because the core and the leader resend them after the next
//! welcome. While disconnected it discards outgoing messages, so the loop never waits for the
//! network.

mod gpus;
mod load;
mod refusals;
pub mod wire;

pub use self::gpus::GpuChannel;
pub use self::refusals::Rejection;

#[cfg(feature = "node")]
pub(crate) use self::wire::read_key;

use std::time::Duration;

use mete_client::security::Credentials;
use mete_client::{AuthError, Connector, Failure, Outage, RetryHint, RetryPolicy};
use mete_model::{FrameworkId, Inventory, NodeKey, Status};
use mete_proto::agent::v1::agent_service_client::AgentServiceClient;
use mete_proto::agent::v1::{AgentMessage, MasterMessage, master_message};
use mete_proto::dial::{Dialing, SharedDial};
use mete_proto::masters::leader_of;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Streaming;
use tonic_types::StatusExt;

use self::load::LoadReports;
use self::refusals::RejectionPolicy;
use crate::core::{Event, HeldRun};

const MAX_UNSENT: usize = 64;

const RETRY: RetryPolicy = RetryPolicy {
    min_delay: Duration::from_millis(100),
    first_delay: Duration::from_millis(200),
    // A leader that returns waits 15 s for its agents.
    max_delay: Duration::from_secs(8),
    hint: RetryHint::Slot,
};

/// A stream without a message for this long is dead. The leader sends a heartbeat every 3 s.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// The stream is closed if the master accepts no message for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for the answer to the hello, which a master may delay by up to 2 s.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_BYTES: usize = 4 << 20;

/// This agent's identity.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Created at the first start.
    pub node_key: NodeKey,
    /// Unique among the nodes of a cluster.
    pub node_name: String,
    /// Whether an earlier agent process has registered with this identity.
    pub registered: bool,
}

/// Where masters are and how to reach them.
#[derive(Clone, Debug)]
pub struct LinkSettings {
    masters: Vec<String>,
    dial: SharedDial,
    credentials: Option<Credentials>,
    problems: watch::Receiver<Vec<String>>,
    deactivation: watch::Sender<Option<String>>,
    gpus: GpuChannel,
    images: watch::Receiver<Vec<String>>,
    /// `None` for a simulated machine.
    load: Option<LoadReports>,
}

impl LinkSettings {
    /// Masters as `host:port`, tried in this order at first.
    #[must_use]
    pub fn new(masters: Vec<String>, dial: SharedDial) -> Self {
        Self {
            masters,
            dial,
            credentials: None,
            problems: watch::channel(Vec::new()).1,
            deactivation: watch::Sender::default(),
            gpus: GpuChannel::default(),
            images: watch::channel(Vec::new()).1,
            load: None,
        }
    }

    /// Reports a real machine's health to the leader: its problems, at registration and when they
    /// change, and its load.
    #[must_use]
    pub fn with_problems(self, problems: watch::Receiver<Vec<String>>) -> Self {
        Self {
            problems,
            load: Some(LoadReports::default()),
            ..self
        }
    }

    /// While `deactivation` has a reason, asks the leader to deactivate the node, and then clears it.
    #[must_use]
    pub fn with_deactivation(self, deactivation: watch::Sender<Option<String>>) -> Self {
        Self {
            deactivation,
            ..self
        }
    }

    /// Reports the load of GPUs to the leader, and receives its policy for idle ones.
    #[must_use]
    pub fn with_gpus(self, gpus: GpuChannel) -> Self {
        Self { gpus, ..self }
    }

    /// Reports the node's container images to each leader, and again when they change.
    #[must_use]
    pub fn with_images(self, images: watch::Receiver<Vec<String>>) -> Self {
        Self { images, ..self }
    }

    /// Passes the masters' addresses in each welcome on to `credentials`.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        Self {
            credentials,
            ..self
        }
    }
}

/// The first message of a stream.
#[derive(Clone, Debug)]
pub struct Hello {
    /// What the machine has.
    pub inventory: Inventory,
    /// All of its runs.
    pub held: Vec<HeldRun>,
}

/// A message from the link to the loop.
#[derive(Debug)]
pub enum FromLink {
    /// Requests the hello for a new stream.
    HelloWanted(oneshot::Sender<Hello>),
    /// The leader has admitted this agent and set its heartbeat interval.
    Welcomed(Vec<Event>, Duration),
    /// Events, in order.
    Events(Vec<Event>),
    /// The leader's heartbeat, with the last agent heartbeat that it acknowledges, if any.
    Heartbeat(u64),
}

/// A message from the loop to the link.
#[derive(Debug)]
pub enum ToLink {
    /// Statuses, in order per run.
    Statuses(Vec<(FrameworkId, Status)>),
    /// The machine has changed.
    Inventory(Box<Inventory>),
    /// A heartbeat, with the loop's iteration count.
    Beacon(u64),
}

/// Why a stream ended.
enum End {
    /// Another attempt follows.
    Retry(Failure),
    /// The same, after no stream could be opened for this reason.
    Unreachable(String),
    /// The master rejected this agent.
    Refused(Rejection),
    /// The loop is gone.
    Closed,
}

const LOST: End = End::Retry(Failure::Unavailable);

struct StreamOutcome {
    end: End,
    /// A master admitted this agent on the stream.
    welcomed: bool,
}

/// Keeps a stream open until the loop closes its channels, then announces the shutdown.
///
/// # Errors
/// [`Rejection`] if this agent is a clone, or has never registered and cannot.
pub async fn link(
    identity: Identity,
    settings: LinkSettings,
    to_driver: mpsc::Sender<FromLink>,
    mut from_driver: mpsc::Receiver<ToLink>,
) -> Result<(), Rejection> {
    let mut refusals = RejectionPolicy::new(identity.registered);
    let mut outage = Outage::default();
    let mut connector = Connector::new(settings.masters, settings.dial, RETRY);
    while let Some(address) = connector.next_address() {
        let target = Target {
            address: &address,
            connector: &mut connector,
            credentials: settings.credentials.as_ref(),
            problems: settings.problems.clone(),
            deactivation: settings.deactivation.clone(),
            gpus: settings.gpus.clone(),
            images: settings.images.clone(),
            load: settings.load.clone(),
        };
        let stream = stream(&identity, target, &to_driver, &mut from_driver);
        let StreamOutcome { end, welcomed } = stream.await;
        if welcomed {
            connector.connected();
            outage.connected();
            refusals.welcomed();
            let lost = FromLink::Events(vec![Event::LinkLost]);
            if to_driver.send(lost).await.is_err() {
                break;
            }
        }
        let failure = match end {
            End::Closed => break,
            End::Refused(refused) if refusals.must_exit(&refused, Instant::now()) => {
                return Err(refused);
            }
            End::Refused(refused) => {
                if settings.credentials.is_some() && refused.is_removal() {
                    discarding(&mut from_driver, discard_all(&to_driver)).await;
                }
                Failure::Refused
            }
            End::Retry(failure) => failure,
            End::Unreachable(cause) => {
                outage.failed(&address, &cause);
                Failure::Unavailable
            }
        };
        if let Some(delay) = connector.failed(&address, failure) {
            let slept = discarding(&mut from_driver, tokio::time::sleep(delay));
            if slept.await.is_none() {
                break;
            }
        }
    }
    Ok(())
}

/// Kills the runs of a removed node. In a secure cluster it gets no welcome that would list them.
async fn discard_all(to_driver: &mpsc::Sender<FromLink>) -> Option<()> {
    let (reply, hello) = oneshot::channel();
    to_driver.send(FromLink::HelloWanted(reply)).await.ok()?;
    let runs = hello
        .await
        .ok()?
        .held
        .into_iter()
        .map(|it| Event::Discard(it.key))
        .collect();
    to_driver.send(FromLink::Events(runs)).await.ok()
}

/// Waits for `future` and discards what the loop sends meanwhile. `None` if the loop is gone.
async fn discarding<T>(
    from_driver: &mut mpsc::Receiver<ToLink>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = std::pin::pin!(future);
    loop {
        tokio::select! {
            value = &mut future => return Some(value),
            message = from_driver.recv() => drop(message?),
        }
    }
}

/// The master to connect to, and the connector whose list its welcome may update.
struct Target<'a> {
    address: &'a str,
    connector: &'a mut Connector,
    credentials: Option<&'a Credentials>,
    problems: watch::Receiver<Vec<String>>,
    deactivation: watch::Sender<Option<String>>,
    gpus: GpuChannel,
    images: watch::Receiver<Vec<String>>,
    load: Option<LoadReports>,
}

async fn stream(
    identity: &Identity,
    mut target: Target<'_>,
    to_driver: &mpsc::Sender<FromLink>,
    from_driver: &mut mpsc::Receiver<ToLink>,
) -> StreamOutcome {
    let address = target.address;
    let opening = open(
        identity,
        target.connector.dial(address),
        address,
        &mut target.problems,
        to_driver,
    );
    let opened = discarding(from_driver, tokio::time::timeout(WELCOME_TIMEOUT, opening)).await;
    let end = match opened {
        Some(Ok(Ok(opened))) => {
            return exchange(identity, target, opened, to_driver, from_driver).await;
        }
        Some(Ok(Err(end))) => end,
        Some(Err(_late)) => End::Unreachable(format!("no answer within {WELCOME_TIMEOUT:?}")),
        None => End::Closed,
    };
    StreamOutcome {
        end,
        welcomed: false,
    }
}

/// What a master sends.
trait Incoming: Stream<Item = Result<MasterMessage, tonic::Status>> + Unpin {}

impl<S: Stream<Item = Result<MasterMessage, tonic::Status>> + Unpin> Incoming for S {}

/// Carries messages both ways until the stream ends, or the master is silent for too long.
async fn exchange(
    identity: &Identity,
    target: Target<'_>,
    (sender, mut incoming): (mpsc::Sender<AgentMessage>, impl Incoming),
    to_driver: &mpsc::Sender<FromLink>,
    from_driver: &mut mpsc::Receiver<ToLink>,
) -> StreamOutcome {
    let Target {
        address,
        connector,
        credentials,
        mut problems,
        deactivation,
        gpus,
        mut images,
        mut load,
    } = target;
    let mut requests = deactivation.subscribe();
    if requests.borrow().is_some() {
        requests.mark_changed();
    }
    let mut devices = gpus.report.subscribe();
    if *devices.borrow() != Default::default() {
        devices.mark_changed();
    }
    if !images.borrow().is_empty() {
        images.mark_changed();
    }
    let mut welcomed = false;
    // Only received messages extend the deadline.
    let mut silent_at = Instant::now() + WELCOME_TIMEOUT;
    let end = loop {
        tokio::select! {
            message = tokio::time::timeout_at(silent_at, incoming.next()) => {
                let message = match message {
                    Ok(Some(Ok(message))) => message,
                    Ok(Some(Err(status))) => break end_of(&status, identity, address),
                    Ok(None) => break LOST,
                    Err(_silence) => {
                        tracing::info!(address, "the master's heartbeat timed out; reconnecting");
                        break LOST;
                    }
                };
                if let Some(master_message::Message::Welcome(welcome)) = &message.message
                    && let Some(credentials) = credentials
                {
                    credentials.learn_masters(&welcome.masters);
                }
                if let Some(master_message::Message::Deactivated(_)) = &message.message {
                    deactivation.send_replace(None);
                }
                if let Some(master_message::Message::Beacon(beacon)) = &message.message {
                    let _repeated_later = gpus.answer(beacon).map(|it| sender.try_send(it).is_ok());
                }
                match receive(message, identity, address, connector) {
                    Received::Batch(batch) => {
                        welcomed = welcomed || matches!(batch, FromLink::Welcomed(..));
                        match forward(batch, to_driver, from_driver, &sender).await {
                            Forwarded::Done => {}
                            Forwarded::Stalled => break LOST,
                            Forwarded::Closed => break End::Closed,
                        }
                    }
                    Received::End(end) => break end,
                }
                let timeout = if welcomed { HEARTBEAT_TIMEOUT } else { WELCOME_TIMEOUT };
                silent_at = Instant::now() + timeout;
            }
            message = from_driver.recv() => {
                let Some(message) = message else { break End::Closed };
                let mut message = wire::outgoing(message);
                if let Some(load) = &mut load {
                    load.add_to(&mut message);
                }
                // The loop blocks while this waits, hence the timeout.
                let sending = sender.send_timeout(message, SEND_TIMEOUT);
                if sending.await.is_err() {
                    break LOST;
                }
            }
            Ok(()) = images.changed(), if welcomed => {
                let report = wire::images(images.borrow_and_update().clone());
                if sender.send_timeout(report, SEND_TIMEOUT).await.is_err() {
                    break LOST;
                }
            }
            Ok(()) = requests.changed() => problems.mark_changed(),
            Ok(()) = devices.changed() => problems.mark_changed(),
            Ok(()) = problems.changed(), if welcomed => {
                let request = requests.borrow_and_update().clone();
                let report = devices.borrow_and_update().clone();
                let health = wire::health(problems.borrow_and_update().clone(), request, report);
                if sender.send_timeout(health, SEND_TIMEOUT).await.is_err() {
                    break LOST;
                }
            }
        }
    };
    if matches!(end, End::Closed)
        && sender
            .send_timeout(wire::goodbye(), SEND_TIMEOUT)
            .await
            .is_ok()
    {
        drop(sender);
        // The master closes its side once it has read everything.
        let closed = async { while let Some(Ok(_)) = incoming.next().await {} };
        let _late = tokio::time::timeout(SEND_TIMEOUT, closed).await;
    }
    StreamOutcome { end, welcomed }
}

fn end_of(status: &tonic::Status, identity: &Identity, address: &str) -> End {
    if let Some(leader) = leader_of(status) {
        return End::Retry(Failure::Redirect(leader));
    }
    match refusals::of_status(&identity.node_name, address, status) {
        Some(refused) => End::Refused(refused),
        None => {
            let info = status.get_details_retry_info();
            let delay = info.and_then(|info| info.retry_delay);
            End::Retry(delay.map_or(Failure::Unavailable, Failure::RetryAfter))
        }
    }
}

enum Forwarded {
    Done,
    /// The master accepts no messages. The stream is closed, and the next welcome resends them.
    Stalled,
    Closed,
}

/// Passes events to the loop while still draining its output. Both queues are bounded, so waiting
/// on only one could deadlock.
async fn forward(
    batch: FromLink,
    to_driver: &mpsc::Sender<FromLink>,
    from_driver: &mut mpsc::Receiver<ToLink>,
    sender: &mpsc::Sender<AgentMessage>,
) -> Forwarded {
    let mut stalled = false;
    let mut delivery = std::pin::pin!(to_driver.send(batch));
    loop {
        tokio::select! {
            result = &mut delivery => return match (result, stalled) {
                (Err(_), _) => Forwarded::Closed,
                (Ok(()), true) => Forwarded::Stalled,
                (Ok(()), false) => Forwarded::Done,
            },
            message = from_driver.recv() => {
                let Some(message) = message else { return Forwarded::Closed };
                // Send nothing after a dropped message, or a later sequence number would skip it.
                stalled = stalled || sender.try_send(wire::outgoing(message)).is_err();
            }
        }
    }
}

type Opened = (mpsc::Sender<AgentMessage>, Streaming<MasterMessage>);

async fn open(
    identity: &Identity,
    dialing: Dialing,
    address: &str,
    problems: &mut watch::Receiver<Vec<String>>,
    to_driver: &mpsc::Sender<FromLink>,
) -> Result<Opened, End> {
    let channel = dialing.await.map_err(|error| {
        let cause = mete_client::root_cause(&error);
        if AuthError::find(&error).is_none() {
            return End::Unreachable(cause);
        }
        // Unlike an unreachable master, this is never routine.
        tracing::warn!(
            address,
            cause,
            "cannot authenticate; retrying while tasks keep running"
        );
        LOST
    })?;
    let (answer, hello) = oneshot::channel();
    to_driver
        .send(FromLink::HelloWanted(answer))
        .await
        .map_err(|_closed| End::Closed)?;
    let hello = hello.await.map_err(|_closed| End::Closed)?;
    let opening = wire::opening(identity, &hello, problems.borrow_and_update().clone());
    let (sender, outgoing) = mpsc::channel(MAX_UNSENT.saturating_add(opening.len()));
    for message in opening {
        // The channel is new, so it has capacity.
        let _ = sender.try_send(message);
    }
    let mut client = AgentServiceClient::new(channel)
        .max_decoding_message_size(MAX_BYTES)
        .max_encoding_message_size(MAX_BYTES);
    let response =
        client
            .link(ReceiverStream::new(outgoing))
            .await
            .map_err(|status| match end_of(&status, identity, address) {
                End::Retry(Failure::Unavailable) => End::Unreachable(status.message().to_owned()),
                end @ (End::Retry(_) | End::Unreachable(_) | End::Refused(_) | End::Closed) => end,
            })?;
    Ok((sender, response.into_inner()))
}

enum Received {
    Batch(FromLink),
    End(End),
}

fn receive(
    message: MasterMessage,
    identity: &Identity,
    address: &str,
    connector: &mut Connector,
) -> Received {
    match message.message {
        Some(master_message::Message::Welcome(welcome)) => {
            if let Some(masters) = connector.learn(&welcome.masters) {
                tracing::info!(?masters, "updated the list of masters from the leader");
            }
            let beacon = Duration::from_millis(welcome.beacon_ms);
            let events = wire::incoming(master_message::Message::Welcome(welcome));
            // An unreadable welcome does not count.
            let is_read = events
                .iter()
                .any(|event| matches!(event, Event::Welcome { .. }));
            Received::Batch(if is_read {
                FromLink::Welcomed(events, beacon)
            } else {
                FromLink::Events(events)
            })
        }
        Some(master_message::Message::Redirect(redirect)) => {
            // Redirects and retry delays are routine; anything else needs an operator's attention.
            let is_final = redirect.leader_address.is_empty() && redirect.retry_after_ms == 0;
            let (node, code, detail) = (&identity.node_name, &redirect.code, &redirect.detail);
            let refused = refusals::read(node, address, code, detail);
            if let Some(refused) = refused.filter(|_| is_final) {
                return Received::End(End::Refused(refused));
            }
            // A master that stops or loses leadership is routine too.
            let needs_operator = !["NOT_LEADER", "NO_LEADER"].contains(&&*redirect.code);
            if is_final && needs_operator {
                tracing::warn!(
                    address,
                    code = %redirect.code,
                    detail = %redirect.detail,
                    to = %redirect.leader_address,
                    "the master rejected this agent"
                );
            } else {
                tracing::info!(
                    address,
                    code = %redirect.code,
                    detail = %redirect.detail,
                    to = %redirect.leader_address,
                    "the master closed the stream"
                );
            }
            let failure = if !redirect.leader_address.is_empty() {
                Failure::Redirect(redirect.leader_address)
            } else if redirect.retry_after_ms > 0 {
                Failure::RetryAfter(Duration::from_millis(redirect.retry_after_ms))
            } else {
                Failure::Unavailable
            };
            Received::End(End::Retry(failure))
        }
        Some(master_message::Message::Beacon(beacon)) => {
            Received::Batch(FromLink::Heartbeat(beacon.heard()))
        }
        None => Received::Batch(FromLink::Events(Vec::new())),
        Some(other) => Received::Batch(FromLink::Events(wire::incoming(other))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mete_proto::agent::v1::MasterBeacon;

    /// Returns how long a stream lasts if the master sends `heartbeats` messages, one every three
    /// seconds, and then falls silent, while the loop keeps sending its own.
    async fn exchanged_for(heartbeats: u64, read: bool) -> Duration {
        let started_at = Instant::now();
        let identity = Identity {
            node_key: NodeKey(uuid::Uuid::nil()),
            node_name: "n1".to_owned(),
            registered: true,
        };
        let target = Target {
            address: "a:1",
            connector: &mut Connector::new(vec!["a:1".to_owned()], mete_client::dialer(), RETRY),
            credentials: None,
            problems: watch::channel(Vec::new()).1,
            deactivation: watch::Sender::default(),
            gpus: GpuChannel::default(),
            images: watch::channel(Vec::new()).1,
            load: None,
        };
        let (sender, mut sent) = mpsc::channel(1);
        let (from_master, incoming) = mpsc::channel(1);
        let (to_driver, mut from_link) = mpsc::channel(1);
        let (to_link, mut from_driver) = mpsc::channel(1);
        let master = async {
            for sequence in 0..heartbeats {
                tokio::time::sleep(Duration::from_secs(3)).await;
                let beacon = master_message::Message::Beacon(MasterBeacon {
                    term: 1,
                    heard: Some(sequence),
                    idle_gpu_warn_ms: None,
                });
                let message = MasterMessage {
                    message: Some(beacon),
                };
                from_master
                    .send(Ok(message))
                    .await
                    .expect("the stream is open");
            }
            std::future::pending::<()>().await;
        };
        let reading = async {
            while read && sent.recv().await.is_some() {}
            std::future::pending::<()>().await;
        };
        let driver = async {
            let mut beacons = tokio::time::interval(Duration::from_millis(500));
            loop {
                tokio::select! {
                    _ = beacons.tick() => drop(to_link.send(ToLink::Beacon(1)).await),
                    _ = from_link.recv() => {}
                }
            }
        };
        let stream = (sender, ReceiverStream::new(incoming));
        let elapsed = tokio::select! {
            elapsed = exchange(&identity, target, stream, &to_driver, &mut from_driver) => elapsed,
            () = master => unreachable!("it goes on for ever"),
            () = reading => unreachable!("it goes on for ever"),
            () = driver => unreachable!("it goes on for ever"),
        };
        assert!(matches!(elapsed.end, End::Retry(Failure::Unavailable)));
        started_at.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_master_times_out() {
        assert_eq!(exchanged_for(0, true).await, WELCOME_TIMEOUT);
        let active = Duration::from_secs(4 * 3);
        assert_eq!(exchanged_for(4, true).await, active + WELCOME_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_master_does_not_block_loop() {
        let took = exchanged_for(100, false).await;
        assert!(took <= SEND_TIMEOUT + Duration::from_secs(1), "{took:?}");
    }

    #[test]
    fn temporary_refusal_sets_retry_delay() {
        let identity = Identity {
            node_key: NodeKey(uuid::Uuid::nil()),
            node_name: "n1".to_owned(),
            registered: true,
        };
        let wait = Duration::from_millis(500);
        let mut details = tonic_types::ErrorDetails::new();
        details
            .set_error_info("BUSY", "mete", std::collections::HashMap::new())
            .set_retry_info(Some(wait));
        let grpc = tonic::Code::Unavailable;
        let busy = tonic::Status::with_error_details(grpc, "said", details);

        let end = end_of(&busy, &identity, "a:1");

        assert!(matches!(end, End::Retry(Failure::RetryAfter(delay)) if delay == wait));
    }
}
