//! Measures how far a master is behind with its work.
//!
//! A probe takes the path of a call: through the network threads, the request queue and the loop,
//! and on a leader until the log before it has applied. Its duration is the *lag*. The leader uses it
//! to slow new work, and to keep its own delay out of others' timeouts. The idea of a failure detector
//! that watches its own health is from [Lifeguard](https://arxiv.org/abs/1707.00788).

mod watchdog;

use mete_model::Span;

use crate::event::Monotonic;
pub(crate) use watchdog::Watchdog;

/// The leader slows new work until its lag is below this.
pub(crate) const TARGET_LAG: Span = Span(400);

const PROBE_INTERVAL: Span = Span(50);

/// A master is overloaded once its slow probes add up to this. Each counts for a third at most, so
/// one pause is no overload.
const OVERLOADED_AFTER: Span = Span::seconds(3);

/// It has recovered after this long without a slow probe.
const RECOVERED_AFTER: Span = Span::seconds(10);

/// How many times more slowly than real time the peak decays.
const DECAY: u64 = 4;

/// Under overload, agents' timeouts are this many times longer, because heartbeats also wait where no
/// probe passes, such as in socket buffers.
const TIMEOUT_FACTOR: u64 = 4;
/// The load at one iteration of the loop.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// The duration of the last probe, or the age of the current one if that is more.
    pub(crate) lag: Span,
    /// The highest recent lag.
    pub(crate) peak: Span,
    /// The duration of a probe that has just returned.
    pub(crate) sample: Option<Span>,
    /// The part of the time since the last iteration in which the master was unresponsive.
    pub(crate) stalled: Span,
    /// The part that does not count as an agent's silence.
    pub(crate) excused: Span,
    pub(crate) is_overloaded: bool,
}

/// Turns the times of probes into a [`Load`].
#[derive(Debug, Default)]
pub(crate) struct LagMeter {
    /// A probe's time beyond this is a stall. The rest counts towards timeouts, so that even a leader
    /// that is always behind detects a dead agent.
    stall_after: Span,
    /// When the current probe was due, or the next one is.
    pub(crate) due: Monotonic,
    updated: Monotonic,
    last_sample: Span,
    /// When the peak will have decayed to zero.
    peak_ends: Monotonic,
    slow_total: Span,
    last_slow: Monotonic,
}

impl LagMeter {
    /// `silence` is the agents' heartbeat timeout.
    pub(crate) fn new(silence: Span, now: Monotonic) -> Self {
        Self {
            stall_after: Span(silence.0 / 15).clamp(Span(100), Span::seconds(1)),
            due: now,
            ..Self::default()
        }
    }

    /// Called before each iteration.
    pub(crate) fn update(&mut self, now: Monotonic, has_returned: bool) -> Load {
        let age = Span(now.since(self.due));
        let stalled = Span(now.since(self.due.after(self.stall_after.0).max(self.updated)));
        let counted = (now.0 / TIMEOUT_FACTOR).saturating_sub(self.updated.0 / TIMEOUT_FACTOR);
        let slowed = Span(now.since(self.updated).saturating_sub(counted));
        self.updated = now;
        self.peak_ends = self.peak_ends.max(now.after(age.0.saturating_mul(DECAY)));
        if age > TARGET_LAG {
            self.last_slow = now;
            self.slow_total.0 += u64::from(has_returned) * age.0.min(OVERLOADED_AFTER.0 / 3);
        } else if now.since(self.last_slow) >= RECOVERED_AFTER.0 {
            self.slow_total = Span::ZERO;
        }
        if has_returned {
            (self.last_sample, self.due) = (age, now.after(PROBE_INTERVAL.0));
        }
        let is_overloaded = self.slow_total >= OVERLOADED_AFTER;
        Load {
            lag: age.max(self.last_sample),
            peak: Span(self.peak_ends.since(now) / DECAY),
            sample: has_returned.then_some(age),
            stalled,
            excused: if is_overloaded {
                stalled.max(slowed)
            } else {
                stalled
            },
            is_overloaded,
        }
    }
}
