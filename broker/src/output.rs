//! The outputs of the event loop, other than the messages that it puts into stream outboxes.
//!
//! The loop's driver delivers them. An answer is produced only after its command is durable.

use mete_model::FrameworkId;
use tokio::sync::oneshot;

use crate::event::{ReplyTo, SubscribeTo};
use crate::request::{Refusal, Reply};

/// One thing for the driver to carry out.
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
    /// A received snapshot was taken in, or found out of date.
    SnapshotTaken {
        /// The waiting caller.
        to: oneshot::Sender<()>,
    },
    /// This master was taken out of its cluster: the process ends.
    Removed {
        /// The peer that reported it; `None` if its own log did.
        by: Option<u64>,
    },
    /// The loop has flushed and ends.
    Stopped,
}
