//! Keeps the leader's own delay out of the timeouts of agents and frameworks.

use mete_model::{Span, Timestamp};

use super::LeaderTerm;
use crate::event::Monotonic;
use crate::leader::clock::Now;
use crate::load::Load;

impl LeaderTerm {
    /// Called before each iteration.
    pub(crate) fn set_load(&mut self, load: Load) {
        self.peak_lag = load.peak;
        self.offers.set_load(load);
        // Clients may have given up their connections, as in a failover.
        let reconnect_by = self
            .latest
            .monotonic
            .after(load.stalled.0)
            .after(self.timing.silence.0);
        if load.excused > Span::ZERO {
            self.agents.excuse(load.excused, reconnect_by);
        }
        if load.stalled > Span::ZERO {
            self.frameworks.await_until(reconnect_by);
        }
    }

    /// The time for deadlines that a framework must meet. What it sent later may still be queued here.
    pub(super) fn caught_up_to(&self, now: Now) -> Now {
        Now {
            at: Timestamp(now.at.0.saturating_sub(self.peak_lag.0)),
            monotonic: Monotonic(now.monotonic.0.saturating_sub(self.peak_lag.0)),
        }
    }
}
