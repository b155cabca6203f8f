//! Converts between timestamps and the time that counts for timers and charges.
//!
//! A leader measures time with its monotonic clock. Nobody measures an outage, a period without a
//! leader: its length comes from wall clocks, which may be wrong. Timers therefore stand still
//! during an outage.

use std::ops::Range;

use mete_model::{Span, Timestamp};

/// Older outages are forgotten.
const MAX_OUTAGES: usize = 64;

/// The jumps of the cluster's clock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Timeline {
    /// Periods without a leader, oldest first.
    pub outages: Vec<Range<Timestamp>>,
    /// The sum of all jumps since the usage retention was set. Usage is kept this much longer.
    pub skipped: Span,
    /// How long after its last contact an agent is marked unreachable.
    pub agent_timeout: Span,
}

impl Default for Timeline {
    fn default() -> Self {
        Self {
            outages: Vec::new(),
            skipped: Span::ZERO,
            agent_timeout: Span::seconds(15),
        }
    }
}

impl Timeline {
    /// When a timer of length `span` that began at `start` expires.
    pub(crate) fn after(&self, start: Timestamp, span: Span) -> Timestamp {
        self.outages_since(start)
            .fold(start.after(span), |end, outage| {
                if outage.start < end {
                    end.after(length(&outage))
                } else {
                    end
                }
            })
    }

    /// The part of `period` with a leader. The period must not end before the last outage does.
    pub(crate) fn measured(&self, period: Range<Timestamp>) -> Span {
        let outages = self.outages_since(period.start).map(|it| length(&it).0);
        Span(outages.fold(length(&period).0, u64::saturating_sub))
    }

    pub(crate) fn outages_since(&self, start: Timestamp) -> impl Iterator<Item = Range<Timestamp>> {
        let later = self.outages.iter().filter(move |it| it.end > start);
        later.map(move |it| it.start.max(start)..it.end)
    }

    pub(crate) fn add_outage(&mut self, outage: Range<Timestamp>) {
        if self.outages.len() >= MAX_OUTAGES {
            self.outages.remove(0);
        }
        self.outages.push(outage);
    }

    /// What `at` becomes when the clock is stepped by `by` milliseconds. A step back shortens the
    /// latest outages first, because a master that starts with its clock ahead records a false one.
    /// Times before it then keep their dates.
    pub(crate) fn stepped(&self, at: Timestamp, by: i64) -> Timestamp {
        if by >= 0 {
            return Timestamp(at.0.saturating_add_signed(by));
        }
        let outages = self.outages_since(at).map(|it| length(&it).0);
        Timestamp(at.0.saturating_sub(outages.fold(by.unsigned_abs(), u64::saturating_sub)))
    }
}

pub(crate) fn length(period: &Range<Timestamp>) -> Span {
    period.end.since(period.start)
}
