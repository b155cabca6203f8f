//! The Raft transport: one connection to each other master, plus snapshot transfers.
//!
//! The event loop puts frames into a bounded queue per peer, and a task sends them in batches. If
//! the queue overflows or the peer is unreachable, the frames are dropped and the loop is notified;
//! Raft resends them.

mod link;
mod snapshot_receive;
mod snapshot_send;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mete_proto::dial::SharedDial;
use mete_proto::internal::v1 as wire;
use parking_lot::Mutex;
use prost::bytes::Bytes;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::event::{PeerHealth, PeerIdentity};
use crate::handle::Handle;
use crate::output::Outlet;
use crate::replica::{FRAME_LIMIT, Outgoing};
use crate::store::ClusterId;

pub use snapshot_receive::{Offer, PartialSnapshot, SnapshotReceiver};

/// The largest message between masters: a full frame plus its envelope.
pub const MESSAGE_BYTES: usize = FRAME_LIMIT + (1 << 20);

/// Maximum bytes queued for one peer.
const QUEUE_BYTES: usize = 32 << 20;

/// Size at which a batch is complete.
const BATCH_BYTES: usize = 1 << 20;

/// The context shared by all outgoing peer connections.
#[derive(Clone, Debug)]
pub struct PeerContext {
    /// Reports connection events to the event loop.
    pub handle: Handle,
    /// How connections for messages are opened.
    pub dial: SharedDial,
    /// Opens plain connections: for snapshots, and for peers that do not understand the greeting.
    pub bulk: SharedDial,
    /// The cluster.
    pub cluster: ClusterId,
    /// This master's identity. A joining master may learn its address only from the log.
    pub own: Arc<Mutex<PeerIdentity>>,
    /// This master's health, sent with each batch.
    pub health: Arc<Mutex<PeerHealth>>,
}

impl PeerContext {
    fn health(&self) -> wire::PeerHealth {
        let health = *self.health.lock();
        wire::PeerHealth {
            space_low: health.space_low,
            takes_no_entries: health.takes_no_entries,
            upkeep_fails: health.upkeep_fails,
            disk_slow: health.disk_slow,
            overloaded: health.overloaded,
            flush_us: health.flush_us,
            state_broken: health.state_broken,
            checked_index: health.checked.map_or(0, |checked| checked.index),
            checked_digest: health.checked.map_or(0, |checked| checked.digest),
            wall_ms: health.wall.map_or(0, |wall| wall.0),
        }
    }

    fn hello(&self, to: u64) -> wire::PeerHello {
        let local = self.own.lock();
        wire::PeerHello {
            cluster: Bytes::copy_from_slice(&self.cluster),
            from: local.node,
            to,
            address: local.address.clone(),
            version: local.version.clone(),
            level: local.level,
            birth: local.store_id,
        }
    }
}

/// The outgoing connections to all peers.
pub struct Links {
    context: PeerContext,
    /// For messages.
    runtime: Runtime,
    /// For snapshots.
    bulk: Runtime,
    links: BTreeMap<u64, Link>,
    /// The transfer of a snapshot to each other master.
    transfers: BTreeMap<u64, AbortHandle>,
}

struct Link {
    frames: Arc<Frames>,
    arrived: Arc<Notify>,
    address: watch::Sender<String>,
    task: AbortHandle,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links")
            .field("way", &self.context)
            .field("to", &self.links.keys())
            .finish_non_exhaustive()
    }
}

impl Links {
    /// Sends messages on `runtime` and snapshots on `bulk`. Connections open once addresses are
    /// known.
    #[must_use]
    pub fn new(context: PeerContext, runtime: Runtime, bulk: Runtime) -> Self {
        Self {
            context,
            runtime,
            bulk,
            links: BTreeMap::new(),
            transfers: BTreeMap::new(),
        }
    }
}

impl Outlet for Links {
    fn send(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::Message { to, bytes } => {
                if let Some(link) = self.links.get(&to) {
                    link.frames.put(bytes);
                }
            }
            Outgoing::Snapshot {
                to,
                announcement,
                manifest,
            } => {
                let address = self
                    .links
                    .get(&to)
                    .map(|link| link.address.borrow().clone());
                let snapshot = snapshot_send::Snapshot {
                    to,
                    address,
                    announcement,
                    manifest,
                };
                let sending = snapshot_send::send(self.context.clone(), snapshot);
                let sending = self.bulk.spawn(sending).abort_handle();
                // An earlier transfer belongs to an earlier term, so its result is not needed.
                if let Some(earlier) = self.transfers.insert(to, sending) {
                    earlier.abort();
                }
            }
        }
    }

    fn health(&mut self, health: PeerHealth) {
        *self.context.health.lock() = health;
    }

    fn arrived(&mut self, node: u64) {
        if let Some(link) = self.links.get(&node) {
            link.arrived.notify_one();
        }
    }

    fn directory(&mut self, addresses: &BTreeMap<u64, String>) {
        let local = self.context.own.lock().node;
        if let Some(address) = addresses.get(&local) {
            self.context.own.lock().address.clone_from(address);
        }
        self.links.retain(|node, _| addresses.contains_key(node));
        for (node, address) in addresses.iter().filter(|(node, _)| **node != local) {
            if let Some(link) = self.links.get(node) {
                link.address.send_if_modified(|current| {
                    let changed = current != address;
                    current.clone_from(address);
                    changed
                });
                continue;
            }
            let frames = Arc::new(Frames::default());
            let arrived = Arc::new(Notify::new());
            let (sender, current) = watch::channel(address.clone());
            let other = link::Remote {
                node: *node,
                frames: Arc::clone(&frames),
                address: current,
                arrived: Arc::clone(&arrived),
            };
            let task = link::keep(self.context.clone(), other);
            let link = Link {
                frames,
                arrived,
                address: sender,
                task: self.runtime.spawn(task).abort_handle(),
            };
            self.links.insert(*node, link);
        }
    }
}

/// The send queue for one peer.
#[derive(Debug, Default)]
struct Frames {
    inner: Mutex<Inner>,
    arrived: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    frames: VecDeque<Vec<u8>>,
    bytes: usize,
    /// A frame was dropped, so the connection must be reopened.
    overflowed: bool,
}

impl Frames {
    fn put(&self, frame: Vec<u8>) {
        let mut inner = self.inner.lock();
        if inner.bytes + frame.len() > QUEUE_BYTES {
            inner.overflowed = true;
        } else {
            inner.bytes += frame.len();
            inner.frames.push_back(frame);
        }
        drop(inner);
        self.arrived.notify_one();
    }

    /// The frames that go next; `None` if some were dropped since the last call.
    async fn next(&self) -> Option<Vec<Bytes>> {
        loop {
            if let Some(batch) = self.take() {
                return batch;
            }
            self.arrived.notified().await;
        }
    }

    fn take(&self) -> Option<Option<Vec<Bytes>>> {
        let mut inner = self.inner.lock();
        if std::mem::take(&mut inner.overflowed) {
            return Some(None);
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(frame) = inner.frames.front()
            && (batch.is_empty() || bytes + frame.len() <= BATCH_BYTES)
            && let Some(frame) = inner.frames.pop_front()
        {
            bytes += frame.len();
            batch.push(Bytes::from(frame));
        }
        inner.bytes -= bytes;
        (!batch.is_empty()).then_some(Some(batch))
    }

    /// Drops the frames queued for a closed connection.
    fn clear(&self) {
        let mut inner = self.inner.lock();
        *inner = Inner::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_batch_in_order_and_report_overflow() {
        let frames = Frames::default();
        let big = vec![7_u8; BATCH_BYTES];
        frames.put(vec![1]);
        frames.put(big.clone());
        frames.put(vec![2]);

        assert_eq!(frames.next().await, Some(vec![Bytes::from(vec![1])]));
        assert_eq!(frames.next().await, Some(vec![Bytes::from(big.clone())]));
        for _ in 0..QUEUE_BYTES / BATCH_BYTES + 1 {
            frames.put(big.clone());
        }
        assert_eq!(frames.next().await, None);
        frames.clear();
        frames.put(vec![3]);
        assert_eq!(frames.next().await, Some(vec![Bytes::from(vec![3])]));
    }
}
