//! Outgoing queues for the streams to agents and frameworks.
//!
//! The event loop puts messages into an [`outbox`], and the transport takes them at the reader's
//! pace. An outbox never holds the only copy of anything that matters: what is dropped or lost with
//! a stream is recomputed from the state and sent again.

pub mod agent;
pub mod framework;
pub mod outbox;

/// Bytes that may wait for the reader of one stream.
pub const OUTBOX_BYTES: usize = 8 << 20;
