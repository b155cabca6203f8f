//! The inputs of the master's event loop.
//!
//! Time is an input too: each [`LoopInput`] carries both clocks, so the same loop runs on real time, on
//! tokio's virtual time and in the simulator.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use mete_model::{FrameworkId, Inventory, Status, Timestamp};
use mete_state::command::{AdmitAgent, FrameworkSettings};
use tokio::sync::oneshot;

use crate::replica::Received;
use crate::request::{Refusal, Reply, Request};
use crate::session::agent::AgentOutbox;
use crate::session::framework::FrameworkOutbox;
use crate::state_checks::StateDigest;

/// Identifies one stream of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Identifies one stream of a framework.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Milliseconds on a monotonic clock with an arbitrary origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// This time plus a number of milliseconds.
    #[must_use]
    pub fn after(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Milliseconds since `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The input of one loop iteration.
#[derive(Debug, Default)]
pub struct LoopInput {
    /// The wall clock.
    pub now: Timestamp,
    /// The monotonic clock.
    pub monotonic: Monotonic,
    /// A tick of the replica is due.
    pub tick: bool,
    /// In order of arrival.
    pub events: Vec<Event>,
}

/// The reply channel of a call.
pub type ReplyTo = oneshot::Sender<Result<Reply, Refusal>>;

/// The reply channel of a subscription.
pub type SubscribeTo = oneshot::Sender<Result<FrameworkId, Refusal>>;

/// An input from outside the event loop.
pub enum Event {
    /// A call.
    Call {
        /// The request.
        request: Request,
        /// The reply channel.
        reply: ReplyTo,
    },
    /// An agent has opened its stream and sent its hello.
    AgentHello {
        /// The stream.
        link: LinkId,
        /// Its hello; the id in it is ignored.
        hello: Box<AdmitAgent>,
        /// Why the node is unhealthy; empty if it is healthy.
        problems: Vec<String>,
        /// The stream's outbox.
        outbox: Arc<AgentOutbox>,
    },
    /// Statuses from an agent, checked, in order.
    AgentStatuses {
        /// The stream.
        link: LinkId,
        /// In order per run.
        statuses: Vec<(FrameworkId, Status)>,
    },
    /// An agent's heartbeat.
    AgentBeacon {
        /// The stream.
        link: LinkId,
        /// Rises with each turn of the agent's loop.
        progress: u64,
    },
    /// The load of an agent's machine, which some heartbeats carry.
    AgentLoad {
        /// The stream.
        link: LinkId,
        /// Replaces the last report.
        load: mete_proto::types::v1::HostLoad,
    },
    /// The agent's hardware has changed.
    AgentInventory {
        /// The stream.
        link: LinkId,
        /// The current inventory.
        inventory: Box<Inventory>,
    },
    /// The node's health has changed.
    AgentHealth {
        /// The stream.
        link: LinkId,
        /// Why the node is unhealthy; empty if it is healthy.
        problems: Vec<String>,
        /// Why the agent asks for its node to be deactivated, if it does.
        deactivation: Option<String>,
        /// Problems that concern only devices.
        devices: mete_proto::agent::v1::DeviceReport,
    },
    /// The present load of the GPUs that an agent's tasks hold.
    AgentGpuLoads {
        /// The stream.
        link: LinkId,
        /// One for each GPU.
        loads: Vec<mete_proto::node::v1::DeviceLoad>,
    },
    /// The container images on an agent's node.
    AgentImages {
        /// The stream.
        link: LinkId,
        /// All of them.
        images: Vec<mete_allocator::view::ImageId>,
    },
    /// The agent's outbox overflowed and has drained, so dropped messages can be sent again.
    AgentDrained {
        /// The stream.
        link: LinkId,
    },
    /// The agent's stream has closed.
    AgentClosed {
        /// The stream.
        link: LinkId,
    },
    /// A framework asks for its stream.
    Subscribe {
        /// The stream.
        stream: StreamId,
        /// The framework's identity and settings.
        request: Box<SubscribeRequest>,
        /// The stream's outbox.
        outbox: Arc<FrameworkOutbox>,
        /// The reply channel.
        reply: SubscribeTo,
    },
    /// The framework's outbox overflowed and has drained, so dropped events can be sent again.
    StreamDrained {
        /// The stream.
        stream: StreamId,
    },
    /// The framework's stream has closed.
    StreamClosed {
        /// The stream.
        stream: StreamId,
    },
    /// An event from the peer transport.
    Peer(PeerEvent),
    /// A read-only query of the master.
    Query(Query),
    /// Graceful shutdown: flush, close the streams and refuse new calls.
    Stop,
}

/// An event on the connections to another master.
pub enum PeerEvent {
    /// A peer connected and identified itself.
    Hello(PeerIdentity),
    /// A peer works but is behind, so its Raft messages may be late.
    Busy {
        /// The sender's node id.
        from: u64,
        /// The leader that it knows.
        leader: u64,
    },
    /// Raft messages from a peer, in order, with their length checked.
    Frames {
        /// The sender's node id.
        from: u64,
        /// The encoded messages.
        frames: Vec<Vec<u8>>,
    },
    /// A peer reported a change in its health.
    Health {
        /// Its node id.
        from: u64,
        /// Its current health.
        health: PeerHealth,
    },
    /// The connection to a peer failed.
    Unreachable {
        /// Its node id.
        node: u64,
    },
    /// A peer refused the connection, so its process has ended.
    Gone {
        /// Its node id.
        node: u64,
    },
    /// A snapshot transfer has ended.
    SnapshotSent {
        /// The receiving master.
        to: u64,
        /// The snapshot's index.
        index: u64,
        /// The peer received all of it.
        finished: bool,
    },
    /// A complete snapshot has arrived from the leader.
    SnapshotReceived {
        /// The file and its announcement.
        received: Box<Received>,
        /// Signalled after the loop iteration that handled the snapshot.
        taken: oneshot::Sender<()>,
    },
    /// A peer reports that this master was removed from the cluster.
    Removed {
        /// That peer.
        by: u64,
    },
}

/// The identity that a master sends in its hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Its node id.
    pub node: u64,
    /// Its address, `host:port`.
    pub address: String,
    /// Its release.
    pub version: String,
    /// The highest level its release knows.
    pub level: u32,
    /// The random id of its store; 0 if unknown.
    pub store_id: u64,
}

/// The health that a master reports to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerHealth {
    /// It is behind with its work. That is no reason for a transfer, since the work would follow.
    pub overloaded: bool,
    /// Its disk is nearly full: it must not lead if another one can.
    pub space_low: bool,
    /// Its disk is full, and it accepts no log entries.
    pub takes_no_entries: bool,
    /// A snapshot or a log compaction failed and will be retried.
    pub upkeep_fails: bool,
    /// Its disk has been slow for a while.
    pub disk_slow: bool,
    /// The median of its recent flush times in microseconds; 0 if unknown.
    pub flush_us: u32,
    /// Its last state check found a violated invariant.
    pub state_broken: bool,
    /// The result of that check, for comparison at the same log index.
    pub checked: Option<StateDigest>,
    /// Its host's clock.
    pub wall: Option<Timestamp>,
}

impl PeerHealth {
    /// Only the flags, without the measurements that change constantly.
    #[must_use]
    pub fn flags(self) -> Self {
        Self {
            flush_us: 0,
            checked: None,
            wall: None,
            overloaded: false,
            ..self
        }
    }

    /// Whether it reports no problem.
    #[must_use]
    pub fn is_healthy(self) -> bool {
        self.flags() == Self::default()
    }
}

/// A read-only query. It runs on the event loop's thread, so it must be short.
///
/// Its argument is the `Master`. The type is erased because the master and the leader import this
/// module; `Handle::read` restores it.
pub struct Query(pub Box<QueryFn>);

type QueryFn = dyn FnOnce(&dyn Any) + Send;

/// A framework's request to subscribe.
#[derive(Clone, Debug)]
pub struct SubscribeRequest {
    /// As authenticated.
    pub principal: String,
    /// 1 to 128 characters.
    pub name: String,
    /// 0 = a new process.
    pub incarnation: u64,
    /// The last revision this process has seen; 0 = it has seen nothing.
    pub resume_revision: u64,
    /// Offers on this stream state the resources of each slot.
    pub describe_slots: bool,
    /// The roles and other settings.
    pub settings: FrameworkSettings,
}

impl fmt::Debug for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Query")
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { request, .. } => f.debug_tuple("Call").field(request).finish(),
            Self::AgentHello { link, hello, .. } => {
                write!(f, "AgentHello({link:?}, {})", hello.node_name)
            }
            Self::AgentStatuses { link, statuses } => {
                write!(f, "AgentStatuses({link:?}, {})", statuses.len())
            }
            Self::AgentBeacon { link, progress } => write!(f, "AgentBeacon({link:?}, {progress})"),
            Self::AgentInventory { link, .. } => write!(f, "AgentInventory({link:?})"),
            Self::AgentHealth { link, .. } => write!(f, "AgentHealth({link:?})"),
            Self::AgentLoad { link, .. } => write!(f, "AgentLoad({link:?})"),
            Self::AgentGpuLoads { link, .. } => write!(f, "AgentGpuLoads({link:?})"),
            Self::AgentImages { link, .. } => write!(f, "AgentImages({link:?})"),
            Self::AgentDrained { link } => write!(f, "AgentDrained({link:?})"),
            Self::AgentClosed { link } => write!(f, "AgentClosed({link:?})"),
            Self::Subscribe {
                stream, request, ..
            } => write!(f, "Subscribe({stream:?}, {})", request.name),
            Self::StreamDrained { stream } => write!(f, "StreamDrained({stream:?})"),
            Self::StreamClosed { stream } => write!(f, "StreamClosed({stream:?})"),
            Self::Peer(peer) => peer.fmt(f),
            Self::Query(_) => f.write_str("Query"),
            Self::Stop => f.write_str("Stop"),
        }
    }
}

impl fmt::Debug for PeerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hello(identity) => write!(f, "PeerHello({})", identity.node),
            Self::Frames { from, frames } => {
                write!(f, "PeerFrames({from}, {})", frames.len())
            }
            Self::Health { from, health } => write!(f, "PeerHealth({from}, {health:?})"),
            Self::Unreachable { node } => write!(f, "PeerUnreachable({node})"),
            Self::Busy { from, leader } => write!(f, "PeerBusy({from}, {leader})"),
            Self::Gone { node } => write!(f, "PeerGone({node})"),
            Self::SnapshotSent { to, finished, .. } => {
                write!(f, "SnapshotSent({to}, {finished})")
            }
            Self::SnapshotReceived { received, .. } => {
                write!(f, "SnapshotReceived({})", received.manifest.file)
            }
            Self::Removed { by } => write!(f, "RemovedByPeer({by})"),
        }
    }
}
