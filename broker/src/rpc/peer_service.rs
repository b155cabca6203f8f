//! `mete.internal.v1.PeerService`: receives Raft messages and snapshots from other masters.
//!
//! Every call starts with a hello that names the cluster, the sender and the receiver. Frames go to
//! the event loop unparsed, and the replica validates them. A removed master gets only
//! `MASTER_REMOVED`.

use mete_model::Code;
use mete_proto::internal::v1 as wire;
use mete_proto::internal::v1::peer_service_server::PeerService;
use tonic::{Request, Response, Status, Streaming};

use super::status;
use crate::event::{Event, PeerEvent, PeerHealth, PeerIdentity};
use crate::handle::Handle;
use crate::state_checks::StateDigest;
use crate::transport::{Offer, PartialSnapshot, SnapshotReceiver};

/// The service.
#[derive(Clone, Debug)]
pub struct Peers {
    handle: Handle,
    snapshots: SnapshotReceiver,
}

fn removed(master: u64) -> Status {
    status::refuse(
        Code::MasterRemoved,
        format!("master {master} was removed from this cluster and must stop"),
    )
}

impl Peers {
    /// Creates the service.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Self {
            snapshots: SnapshotReceiver::new(handle.clone()),
            handle,
        }
    }

    /// Checks the cluster, the sender and the receiver that a hello names.
    async fn admit(&self, hello: Option<wire::PeerHello>) -> Result<PeerIdentity, Status> {
        let hello = hello.ok_or_else(|| status::invalid_field("hello", "is missing"))?;
        let from = hello.from;
        let query = self.handle.read(|master| master.replica().identity());
        let local = query.await?;
        let node = local.node;
        if hello.cluster[..] != local.cluster {
            self.check_restored_cluster(&hello)?;
            let (local, other) = (uuid(&local.cluster), uuid(&hello.cluster));
            return Err(status::refuse(
                Code::Denied,
                format!(
                    "master {from} belongs to cluster {other}, but this master belongs to \
                     cluster {local}; check the addresses of the masters"
                ),
            ));
        }
        if hello.to != node || from == node || from == 0 {
            let to = hello.to;
            return Err(status::refuse(
                Code::Denied,
                format!(
                    "master {from} dialled master {to}, but this is master {node}; check the \
                     addresses of the masters"
                ),
            ));
        }
        if self.handle.state().has_left(from) {
            return Err(removed(from));
        }
        if hello.level < mete_state::PREVIOUS_LEVEL {
            let version = &hello.version;
            return Err(status::refuse(
                Code::Denied,
                format!(
                    "master {from} runs release {version}, which is too old to work with this one; \
                     stop all masters and upgrade them together"
                ),
            ));
        }
        self.check_store_id(&hello)?;
        Ok(PeerIdentity {
            node: from,
            address: hello.address,
            version: hello.version,
            level: hello.level,
            store_id: hello.birth,
        })
    }

    /// Rejects a master of the cluster from whose backup this one was restored.
    fn check_restored_cluster(&self, hello: &wire::PeerHello) -> Result<(), Status> {
        let state = self.handle.state();
        let restored = state.restored();
        if restored.is_some_and(|restored| hello.cluster[..] == restored.cluster) {
            let from = hello.from;
            return Err(status::refuse(
                Code::MasterRemoved,
                format!(
                    "this cluster was restored from a backup of the cluster that master {from} \
                     belongs to; the old cluster must stay stopped"
                ),
            ));
        }
        Ok(())
    }

    /// Rejects a known node id with a different store, which may have forgotten votes and
    /// acknowledgements.
    fn check_store_id(&self, hello: &wire::PeerHello) -> Result<(), Status> {
        let from = hello.from;
        if self.handle.state().is_other_store(from, hello.birth) {
            return Err(status::refuse(
                Code::MasterRemoved,
                format!(
                    "master {from} was initialized with another state directory; a master that \
                     lost its directory could vote twice under its old id. Rejoin from an empty \
                     directory: mete master init --state-dir DIR --join ANOTHER --advertise OWN \
                     --replaces m{from}"
                ),
            ));
        }
        Ok(())
    }

    async fn send_event(&self, event: Event) -> Result<(), Status> {
        Ok(self.handle.send_with_backpressure(event).await?)
    }

    /// Receives pieces until the snapshot is complete. If the stream breaks, they are saved for a
    /// resume.
    async fn receive(
        &self,
        mut partial: PartialSnapshot,
        incoming: &mut Streaming<wire::SnapshotMessage>,
    ) -> Result<PartialSnapshot, Status> {
        while !partial.is_complete() {
            let message = match incoming.message().await {
                Ok(Some(message)) => message.message,
                broken => {
                    self.snapshots.keep(Some(partial));
                    broken?;
                    let detail = "the stream ended before the snapshot was complete; send the rest";
                    return Err(status::refuse(Code::Busy, detail));
                }
            };
            let Some(wire::snapshot_message::Message::Bytes(piece)) = message else {
                return Err(status::invalid_field(
                    "message",
                    "only snapshot pieces may follow the first message",
                ));
            };
            let content = piece.content.to_vec();
            let written = self.snapshots.write(partial, content, piece.checksum);
            partial = written.await?;
        }
        Ok(partial)
    }
}

fn uuid(bytes: &[u8]) -> String {
    uuid::Uuid::from_slice(bytes).map_or_else(|_| "unknown".to_owned(), |id| id.to_string())
}

fn read_health(health: wire::PeerHealth) -> PeerHealth {
    let wire::PeerHealth {
        space_low,
        takes_no_entries,
        upkeep_fails,
        disk_slow,
        flush_us,
        state_broken,
        checked_index,
        checked_digest,
        wall_ms,
        overloaded,
    } = health;
    PeerHealth {
        overloaded,
        space_low,
        takes_no_entries,
        upkeep_fails,
        disk_slow,
        flush_us,
        state_broken,
        wall: (wall_ms > 0).then_some(mete_model::Timestamp(wall_ms)),
        checked: (checked_index > 0).then_some(StateDigest {
            index: checked_index,
            digest: checked_digest,
        }),
    }
}

fn read_offer(offer: wire::SnapshotOffer) -> Offer {
    Offer {
        announcement: offer.announcement.to_vec(),
        bytes: offer.bytes,
        digest: offer.digest,
        offset: offer.offset,
    }
}

#[tonic::async_trait]
impl PeerService for Peers {
    async fn exchange(
        &self,
        request: Request<Streaming<wire::PeerMessage>>,
    ) -> Result<Response<wire::PeerEnd>, Status> {
        use wire::peer_message::Message;
        let mut incoming = request.into_inner();
        let first = incoming.message().await?.and_then(|first| first.message);
        let Some(Message::Hello(hello)) = first else {
            let fault = "the first message of the stream must be a hello";
            return Err(status::invalid_field("hello", fault));
        };
        let identity = self.admit(Some(hello)).await?;
        let from = identity.node;
        self.send_event(Event::Peer(PeerEvent::Hello(identity)))
            .await?;
        let mut last_health = None;
        while let Some(message) = incoming.message().await? {
            match message.message {
                Some(Message::Frames(frames)) => {
                    if self.handle.has_left(from) {
                        return Err(removed(from));
                    }
                    let health = read_health(frames.health.unwrap_or_default());
                    if last_health.replace(health) != Some(health) {
                        let event = PeerEvent::Health { from, health };
                        self.send_event(Event::Peer(event)).await?;
                    }
                    if let Some(leader) = frames.busy_under {
                        self.send_event(Event::Peer(PeerEvent::Busy { from, leader }))
                            .await?;
                    }
                    let frames = frames.frames.iter().map(|frame| frame.to_vec()).collect();
                    self.send_event(Event::Peer(PeerEvent::Frames { from, frames }))
                        .await?;
                }
                Some(Message::Hello(_)) => {
                    return Err(status::invalid_field("hello", "was sent twice"));
                }
                // An unknown message from a newer master.
                None => {}
            }
        }
        Ok(Response::new(wire::PeerEnd {}))
    }

    async fn offer_snapshot(
        &self,
        request: Request<wire::SnapshotOffer>,
    ) -> Result<Response<wire::SnapshotWanted>, Status> {
        let offer = request.into_inner();
        self.admit(offer.hello.clone()).await?;
        let offset = self.snapshots.received_bytes(&read_offer(offer)).await?;
        Ok(Response::new(wire::SnapshotWanted { offset }))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotMessage>>,
    ) -> Result<Response<wire::SnapshotTaken>, Status> {
        let mut incoming = request.into_inner();
        let first = incoming.message().await?.and_then(|first| first.message);
        let Some(wire::snapshot_message::Message::Offer(offer)) = first else {
            return Err(status::invalid_field("offer", "must be the first message"));
        };
        self.admit(offer.hello.clone()).await?;
        let partial = self.snapshots.begin(read_offer(offer)).await?;
        let partial = self.receive(partial, &mut incoming).await?;
        self.snapshots.finish(partial).await?;
        Ok(Response::new(wire::SnapshotTaken {}))
    }
}
