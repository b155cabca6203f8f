//! The outputs of the event loop, other than the messages that it puts into stream outboxes.
//!
//! The loop's driver delivers each [`Output`]; an answer is produced only after its command is
//! durable. Messages to other masters go through an [`Outlet`].

use std::collections::BTreeMap;

use mete_model::FrameworkId;
use tokio::sync::oneshot;

use crate::event::{PeerHealth, ReplyTo, SubscribeTo};
use crate::replica::Outgoing;
use crate::request::{Refusal, Reply};

/// An action for the driver to perform.
#[derive(Debug)]
pub enum Output {
    /// The answer to a call.
    Reply {
        /// The waiting caller.
        to: ReplyTo,
        /// The answer.
        answer: Result<Reply, Refusal>,
    },
    /// The answer to a subscription.
    Subscribed {
        /// The waiting caller.
        to: SubscribeTo,
        /// The framework's id, or why not.
        answer: Result<FrameworkId, Refusal>,
    },
    /// A received snapshot was installed or was obsolete.
    SnapshotTaken {
        /// The waiting caller.
        to: oneshot::Sender<()>,
    },
    /// This master was removed from its cluster, so the process ends.
    Removed {
        /// The peer that reported it; `None` if its own log did.
        by: Option<u64>,
    },
    /// The loop has flushed and ends.
    Stopped,
}

/// The event loop's interface to the peer transport. It must not block, and it may drop messages,
/// because Raft resends them.
pub trait Outlet: Send {
    /// One message or snapshot for another master.
    fn send(&mut self, outgoing: Outgoing);

    /// Replaces the addresses of all masters by node id, this one included.
    fn directory(&mut self, addresses: &BTreeMap<u64, String>);

    /// Sets the health that is reported to all peers.
    fn health(&mut self, health: PeerHealth);

    /// A peer has connected, so a pending reconnect to it can skip its backoff.
    fn arrived(&mut self, _node: u64) {}
}

/// The transport of a master without peers.
#[derive(Debug, Default)]
pub struct Nobody;

impl Outlet for Nobody {
    fn send(&mut self, _outgoing: Outgoing) {}

    fn directory(&mut self, _addresses: &BTreeMap<u64, String>) {}

    fn health(&mut self, _health: PeerHealth) {}
}
