//! The time that the event loop passes to the leader.

use mete_model::Timestamp;

use crate::event::Monotonic;

/// A reading of both clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The wall clock, for timestamps.
    pub at: Timestamp,
    /// The monotonic clock, for deadlines.
    pub monotonic: Monotonic,
}
