//! Sends a snapshot to a peer in checksummed pieces, resuming at the offset that the peer reports.

use std::io::Read as _;
use std::time::Duration;

use mete_proto::internal::v1 as wire;
use mete_proto::internal::v1::peer_service_client::PeerServiceClient;
use prost::bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{MESSAGE_BYTES, PeerContext};
use crate::event::{Event, PeerEvent};
use crate::store::{Manifest, SnapshotSource};

/// The maximum content bytes of one message.
pub(crate) const PIECE: usize = 1 << 20;

/// Capacity of the connection's channel, in pieces.
const PIECES: usize = 4;

/// The transfer fails if the receiver takes no piece for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay after a failed transfer.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A snapshot and its destination.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) to: u64,
    pub(super) address: Option<String>,
    pub(super) announcement: Vec<u8>,
    pub(super) manifest: Manifest,
}

/// Sends the snapshot and always reports the result, because Raft pauses the peer until then.
pub(super) async fn send(context: PeerContext, snapshot: Snapshot) {
    let (to, index) = (snapshot.to, snapshot.manifest.at.index);
    let file = snapshot.manifest.file.clone();
    let handle = context.handle.clone();
    let sent = attempt(context, snapshot).await;
    match &sent {
        Ok(()) => tracing::info!(to, %file, "snapshot sent"),
        Err(why) => tracing::warn!(to, %file, why, "cannot send the snapshot"),
    }
    let finished = sent.is_ok();
    if !finished {
        // Raft retries as soon as it gets the result. Wait, so that a receiver that is full or
        // still starting is not called ten times a second.
        tokio::time::sleep(RETRY_DELAY).await;
    }
    // The loop may have ended already.
    drop(
        handle
            .send_with_backpressure(Event::Peer(PeerEvent::SnapshotSent {
                to,
                index,
                finished,
            }))
            .await,
    );
}

async fn attempt(context: PeerContext, snapshot: Snapshot) -> Result<(), String> {
    let address = snapshot.address.ok_or("the peer's address is unknown")?;
    let manifest = snapshot.manifest.clone();
    let opened = context
        .handle
        .read(move |master| master.replica().snapshot(&manifest));
    let source = opened
        .await
        .map_err(|refusal| refusal.to_string())?
        .map_err(|fault| fault.to_string())?;
    let channel = context.bulk.dial(&address).await;
    let channel = channel.map_err(|error| error.to_string())?;
    let mut client = PeerServiceClient::new(channel).max_encoding_message_size(MESSAGE_BYTES);
    let offer = wire::SnapshotOffer {
        hello: Some(context.hello(snapshot.to)),
        announcement: snapshot.announcement.into(),
        bytes: snapshot.manifest.bytes,
        digest: snapshot.manifest.digest,
        offset: 0,
    };
    let resume = client.offer_snapshot(offer.clone()).await;
    let resume = resume.map_err(|status| status.message().to_owned())?;
    let offer = wire::SnapshotOffer {
        offset: resume.into_inner().offset,
        ..offer
    };
    let (pieces, stream) = mpsc::channel(PIECES);
    let read = mete_client::spawn(read_pieces(source, offer, pieces));
    let response = client.send_snapshot(ReceiverStream::new(stream)).await;
    read.abort();
    response
        .map(|_| ())
        .map_err(|status| status.message().to_owned())
}

/// Reads the content from the offset on. A source that fails ends the stream early, which the
/// receiver notices by the missing bytes.
async fn read_pieces(
    mut source: Box<dyn SnapshotSource>,
    offer: wire::SnapshotOffer,
    pieces: mpsc::Sender<wire::SnapshotMessage>,
) {
    let mut to_skip = offer.offset;
    let first = wire::snapshot_message::Message::Offer(offer);
    if pieces.send(message(first)).await.is_err() {
        return;
    }
    loop {
        let read = tokio::task::spawn_blocking(move || {
            let mut piece = Vec::with_capacity(PIECE);
            let max = PIECE as u64;
            let read = source.by_ref().take(max).read_to_end(&mut piece);
            (source, read.map(|_| piece))
        });
        let Ok((returned, Ok(mut piece))) = read.await else {
            return;
        };
        source = returned;
        if piece.is_empty() {
            return;
        }
        let skipped = usize::try_from(to_skip).map_or(piece.len(), |skip| skip.min(piece.len()));
        to_skip -= skipped as u64;
        piece.drain(..skipped);
        if piece.is_empty() {
            continue;
        }
        let checksum = crc32c::crc32c(&piece);
        let content = Bytes::from(piece);
        let bytes =
            wire::snapshot_message::Message::Bytes(wire::SnapshotBytes { content, checksum });
        let sent = tokio::time::timeout(STALL_TIMEOUT, pieces.send(message(bytes)));
        if !matches!(sent.await, Ok(Ok(()))) {
            return;
        }
    }
}

fn message(message: wire::snapshot_message::Message) -> wire::SnapshotMessage {
    wire::SnapshotMessage {
        message: Some(message),
    }
}
