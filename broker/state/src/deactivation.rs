//! The deactivation record of an agent that takes no new work, either until an operator reactivates
//! it or temporarily because it is flapping.

use std::fmt;

use mete_model::{Span, Timestamp};

/// The actor recorded for an automatic deactivation of a flapping agent.
pub const FLAPPING: &str = "flapping";

/// After this long without a deactivation, an agent's flapping backoff resets.
pub const BACKOFF_RESET: Span = Span::days(1);

/// An agent's last deactivation, if any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Activity(Option<Box<Deactivation>>);

/// Why and for how long an agent gets no new work. Its runs continue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Deactivation {
    /// Since when.
    pub since: Timestamp,
    /// When it expires; `None` = when an operator ends it.
    pub until: Option<Timestamp>,
    /// When it ended. The record is kept while it lengthens the next backoff.
    pub ended: Option<Timestamp>,
    /// The operator, or [`FLAPPING`].
    pub actor: String,
    /// A human-readable reason.
    pub reason: String,
    /// Consecutive deactivations for flapping.
    pub times: u32,
}

impl fmt::Display for Deactivation {
    /// Such as "deactivated by ops: bad fan".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("deactivated")?;
        if self.actor != FLAPPING {
            write!(f, " by {}", self.actor)?;
        }
        if !self.reason.is_empty() {
            write!(f, ": {}", self.reason)?;
        }
        Ok(())
    }
}

impl From<Option<Deactivation>> for Activity {
    fn from(deactivation: Option<Deactivation>) -> Self {
        Self(deactivation.map(Box::new))
    }
}

impl Activity {
    /// The last deactivation, which may be over.
    #[must_use]
    pub fn last(&self) -> Option<&Deactivation> {
        self.0.as_deref()
    }

    /// The deactivation in effect.
    #[must_use]
    pub fn deactivation(&self) -> Option<&Deactivation> {
        self.last().filter(|last| last.ended.is_none())
    }

    /// Consecutive deactivations for flapping that still count at `now`.
    #[must_use]
    pub fn times(&self, now: Timestamp) -> u32 {
        let Some(last) = self.last() else { return 0 };
        let is_reset = last
            .ended
            .is_some_and(|ended| ended.after(BACKOFF_RESET) <= now);
        if is_reset { 0 } else { last.times }
    }

    pub(crate) fn end(&mut self, now: Timestamp) {
        match self.0.take() {
            // Only flapping needs to be remembered.
            Some(mut last) if last.times > 0 => {
                last.ended = last.ended.or(Some(now));
                self.0 = Some(last);
            }
            Some(_) | None => {}
        }
    }
}
