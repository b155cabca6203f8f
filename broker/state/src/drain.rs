//! The drain record of an agent whose runs must leave by a deadline.

use mete_model::quota::NO_DEADLINE;
use mete_model::{Span, Timestamp};

/// An agent's drain, if any. The empty value does not affect hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Draining(pub(crate) Option<Box<Drain>>);

/// A drain in effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Drain {
    /// Since when.
    pub since: Timestamp,
    /// When the remaining runs are evicted.
    pub deadline: Timestamp,
    /// The longest time from SIGTERM to SIGKILL at the eviction.
    pub kill_grace: Span,
    /// The requester.
    pub actor: String,
}

impl Drain {
    /// The actor of a drain that follows a cordon of the agent's Kubernetes Node.
    pub const CORDON: &str = "a Kubernetes cordon";

    /// The actor of a drain that lasts as long as a maintenance window.
    pub const MAINTENANCE: &str = "a maintenance window";

    /// The actor of a drain that keeps a node for a shared booking.
    pub const BOOKING: &str = "a shared booking";

    /// Whether it will evict the runs that remain.
    #[must_use]
    pub fn has_deadline(&self) -> bool {
        self.deadline.since(self.since) < NO_DEADLINE
    }

    /// Whether the calendar started it.
    #[must_use]
    pub fn is_by_calendar(&self) -> bool {
        self.actor == Self::MAINTENANCE || self.is_booking()
    }

    /// Whether a shared booking started it.
    #[must_use]
    pub fn is_booking(&self) -> bool {
        self.actor == Self::BOOKING
    }

    /// Whether a cordon started it.
    #[must_use]
    pub fn is_cordon(&self) -> bool {
        self.actor == Self::CORDON
    }
}

impl From<Option<Drain>> for Draining {
    fn from(drain: Option<Drain>) -> Self {
        Self(drain.map(Box::new))
    }
}
