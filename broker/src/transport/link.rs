//! Maintains the outgoing connection to one peer: connects, sends batches of frames, and reconnects
//! with backoff.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mete_common::Backoff;
use mete_model::Code;
use mete_proto::internal::v1 as wire;
use mete_proto::internal::v1::peer_service_client::PeerServiceClient;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use super::{Frames, MESSAGE_BYTES, PeerContext};
use crate::event::{Event, PeerEvent};

/// Initial and maximum backoff.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// A connection that lasted this long is retried without backoff.
const STABLE_AFTER: Duration = Duration::from_millis(200);

/// A connection that lasted this long shows that the peer understood its opening.
const COMPATIBLE_AFTER: Duration = Duration::from_secs(5);

/// Minimum time between two attempts.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How often a busy master says so.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// Capacity of the connection's channel, in batches.
const BATCHES: usize = 4;

/// Why a connection ended.
enum Ended {
    /// The peer says that this master was removed from the cluster.
    Removed(String),
    /// The peer rejects this master's identity, which needs an operator.
    Refused(String),
    /// The connection was refused.
    Gone,
    /// Anything else; it is tried again.
    Lost(String),
}

impl From<Status> for Ended {
    fn from(status: Status) -> Self {
        let reason = status.get_details_error_info().map(|info| info.reason);
        let is = |code: Code| reason.as_deref() == Some(code.as_str());
        if is(Code::MasterRemoved) {
            Self::Removed(status.message().to_owned())
        } else if is(Code::Denied) {
            Self::Refused(status.message().to_owned())
        } else {
            Self::Lost(status.message().to_owned())
        }
    }
}

/// The remote end of a link.
pub(super) struct Remote {
    pub(super) node: u64,
    /// Its send queue.
    pub(super) frames: Arc<Frames>,
    /// Its address.
    pub(super) address: watch::Receiver<String>,
    /// Signalled when it connects to this master.
    pub(super) arrived: Arc<Notify>,
}

/// Maintains the connection to one peer until the task is aborted.
pub(super) async fn keep(context: PeerContext, other: Remote) {
    let Remote {
        node: to,
        frames,
        mut address,
        arrived,
    } = other;
    let mut backoff = Backoff::new(BACKOFF.0, BACKOFF.1).with_jitter();
    let mut refused: Option<String> = None;
    // A proxy in between may not know the greeting of masters.
    let mut use_greeting = true;
    loop {
        let started = Instant::now();
        let dialled = address.borrow_and_update().clone();
        let (ended, uptime) = tokio::select! {
            ended = exchange(&context, to, &frames, &dialled, use_greeting) => ended,
            changed = address.changed() => match changed {
                Ok(()) => (Ended::Lost("the address has changed".to_owned()), STABLE_AFTER),
                Err(_) => return,
            },
        };
        frames.clear();
        // A restarted peer may be newer, so try the greeting again.
        use_greeting = matches!(ended, Ended::Gone) || uptime >= COMPATIBLE_AFTER || !use_greeting;
        let event = match ended {
            Ended::Removed(why) => {
                tracing::error!(by = to, address = %dialled, why, "a peer reports that this master was removed from the cluster");
                PeerEvent::Removed { by: to }
            }
            Ended::Refused(why) => {
                // Log each reason once, because the retries repeat it.
                if refused.as_deref() != Some(&*why) {
                    tracing::warn!(to, address = %dialled, why, "a peer rejected this master's connection");
                    refused = Some(why);
                }
                PeerEvent::Unreachable { node: to }
            }
            Ended::Gone => {
                tracing::debug!(to, address = %dialled, "a peer is not listening");
                PeerEvent::Gone { node: to }
            }
            Ended::Lost(why) => {
                tracing::debug!(to, address = %dialled, why, "connection to a master ended");
                PeerEvent::Unreachable { node: to }
            }
        };
        if context
            .handle
            .send_with_backpressure(Event::Peer(event))
            .await
            .is_err()
        {
            return;
        }
        if uptime >= STABLE_AFTER {
            backoff.reset();
            // Retry at once: only the next attempt shows whether the peer's process has ended.
            continue;
        }
        let peer_connected = tokio::time::timeout(backoff.next_delay(), arrived.notified());
        if peer_connected.await.is_ok() {
            backoff.reset();
        }
        tokio::time::sleep_until(started + MIN_RETRY_INTERVAL).await;
    }
}

/// Runs one connection, and returns why it ended and how long it lasted.
async fn exchange(
    context: &PeerContext,
    to: u64,
    frames: &Frames,
    address: &str,
    use_greeting: bool,
) -> (Ended, Duration) {
    let dial = if use_greeting {
        &context.dial
    } else {
        &context.bulk
    };
    let channel = match dial.dial(address).await {
        Ok(channel) => channel,
        Err(error) if is_refused(&error) => return (Ended::Gone, Duration::ZERO),
        Err(error) => return (Ended::Lost(error.to_string()), Duration::ZERO),
    };
    let open = Instant::now();
    let ended = send_frames(context, to, frames, channel).await;
    (ended, open.elapsed())
}

/// Sends the hello, then the queued frames.
async fn send_frames(context: &PeerContext, to: u64, frames: &Frames, channel: Channel) -> Ended {
    let mut client = PeerServiceClient::new(channel)
        .max_encoding_message_size(MESSAGE_BYTES)
        .max_decoding_message_size(MESSAGE_BYTES);
    let (batches, stream) = mpsc::channel(BATCHES);
    let hello = wire::peer_message::Message::Hello(context.hello(to));
    let first = batches.send(message(hello)).await;
    if first.is_err() {
        return Ended::Lost("cannot send the hello".to_owned());
    }
    // Frames queued earlier are still valid: Raft sends its state, not its history.
    let pump = async {
        let mut checks = tokio::time::interval(BUSY_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let (batch, busy_under) = tokio::select! {
                biased;
                _ = checks.tick() => match context.handle.watchdog().busy_under(std::time::Instant::now()) {
                    None => continue,
                    leader => (Vec::new(), leader),
                },
                batch = frames.next() => match batch {
                    Some(batch) => (batch, None),
                    None => break,
                },
            };
            let batch = wire::peer_message::Message::Frames(wire::PeerFrames {
                frames: batch,
                busy_under,
                health: Some(context.health()),
            });
            if batches.send(message(batch)).await.is_err() {
                return Ended::Lost("the stream has ended".to_owned());
            }
        }
        Ended::Lost("the send queue for this peer overflowed".to_owned())
    };
    let answered = client.exchange(ReceiverStream::new(stream));
    tokio::select! {
        answer = answered => match answer {
            Ok(_) => Ended::Lost("the peer closed the stream".to_owned()),
            Err(status) => status.into(),
        },
        ended = pump => ended,
    }
}

/// Whether the error is a refused connection.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    let io = error.downcast_ref::<io::Error>();
    let is_refused = io.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    is_refused || error.source().is_some_and(self::is_refused)
}

fn message(message: wire::peer_message::Message) -> wire::PeerMessage {
    wire::PeerMessage {
        message: Some(message),
    }
}

#[cfg(test)]
mod tests {
    use mete_client::Dialer;

    use super::*;
    use crate::event::PeerIdentity;
    use crate::handle::channel;

    #[tokio::test]
    async fn refused_connection_reports_peer_gone() {
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let address = port.and_then(|port| port.local_addr()).expect("a port");
        let (handle, _inlet) = channel(1, Arc::default());
        let dialer = Dialer::default().connect_timeout(Duration::from_secs(10));
        let context = PeerContext {
            handle,
            dial: dialer.clone().peer().shared(),
            bulk: dialer.shared(),
            cluster: [1; 16],
            own: Arc::new(parking_lot::Mutex::new(PeerIdentity {
                node: 1,
                address: String::new(),
                version: String::new(),
                level: 1,
                store_id: 1,
            })),
            health: Arc::default(),
        };
        for use_greeting in [true, false] {
            let frames = Frames::default();
            let (ended, _) =
                exchange(&context, 2, &frames, &address.to_string(), use_greeting).await;
            assert!(matches!(ended, Ended::Gone), "greets: {use_greeting}");
        }
    }
}
