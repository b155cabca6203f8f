//! Ticket ids, and the rules under which tasks are preempted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Span;
use crate::text::BadText;

/// The time to the deadline of a drain that lets tasks run on, and of its tickets.
pub const NO_DEADLINE: Span = Span::days(3650);

/// Whether a drain or a ticket with this much time left will evict anything.
#[must_use]
pub fn is_deadline(left: Span) -> bool {
    left.0 < NO_DEADLINE.0 / 2
}

/// A reclaim ticket, counted by the state machine. Written `t-17`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct TicketId(pub u64);

impl fmt::Display for TicketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("t-{}", self.0))
    }
}

impl FromStr for TicketId {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        text.strip_prefix("t-")
            .and_then(|number| number.parse().ok())
            .map(Self)
            .ok_or_else(|| BadText::new("ticket", text, "t-NUMBER"))
    }
}

/// The preemption rule. Every victim is preempted under exactly one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Cause {
    /// A claim of a higher band.
    R0,
    /// A role below its guarantee.
    R1,
    /// Like R1, but a borrowed victim partly fitted its role's guarantee.
    R1L,
    /// A role below its fair share.
    R2,
    /// Like R2, for a large claim that has waited long. Only earlier releases open such tickets.
    R2L,
    /// The limit of the role itself was lowered.
    #[serde(rename = "LIMIT")]
    Limit,
    /// The node is drained.
    #[serde(rename = "DRAIN")]
    Drain,
    /// Moved toward a better packing.
    #[serde(rename = "MOVE")]
    Move,
}

impl Cause {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::R0,
        Self::R1,
        Self::R1L,
        Self::R2,
        Self::R2L,
        Self::Limit,
        Self::Drain,
        Self::Move,
    ];

    /// Whether the rule serves fair sharing only, rather than a guarantee, limit or band.
    #[must_use]
    pub fn is_fair(self) -> bool {
        matches!(self, Self::R2 | Self::R2L)
    }

    /// The code on the wire, in tables and in records.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::R0 => "R0",
            Self::R1 => "R1",
            Self::R1L => "R1L",
            Self::R2 => "R2",
            Self::R2L => "R2L",
            Self::Limit => "LIMIT",
            Self::Drain => "DRAIN",
            Self::Move => "MOVE",
        }
    }

    /// The rule's name in the manual, such as `fair share`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::R0 => "higher band",
            Self::R1 => "guarantee",
            Self::R1L => "guarantee, indivisible victim",
            Self::R2 => "fair share",
            Self::R2L => "fair share, large claim",
            Self::Limit => "lowered limit",
            Self::Drain => "node drain",
            Self::Move => "defragmentation",
        }
    }

    /// Name and code, as messages show the rule: `fair share (R2)`.
    #[must_use]
    pub fn label(self) -> String {
        format!("{} ({self})", self.name())
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Cause {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let found = Self::ALL.into_iter().find(|cause| cause.as_str() == text);
        found.ok_or_else(|| BadText::new("cause", text, "R0, R1, R1L, R2, R2L, LIMIT, DRAIN, MOVE"))
    }
}
