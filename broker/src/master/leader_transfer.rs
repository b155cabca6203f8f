//! Rate-limits Raft leadership transfers: one attempt at a time, with a backoff after a failure.
//!
//! Nothing new is logged during a transfer, and naming another transferee aborts it. The replica
//! abandons an attempt after one election timeout.

use crate::event::Monotonic;

/// Milliseconds to wait after a failed attempt.
const BACKOFF: u64 = 5_000;

/// A reason is logged as a warning again after this many milliseconds without an attempt.
const WARN_AGAIN_AFTER: u64 = 60_000;

/// The requested transfer and the last attempt.
#[derive(Debug)]
pub(super) struct LeaderTransfer {
    /// To be passed to the replica's next step.
    transferee: Option<u64>,
    last: Option<Attempt>,
    /// The replica abandons an attempt after this time.
    timeout_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    at: Monotonic,
    why: &'static str,
}

impl LeaderTransfer {
    pub(super) fn new(timeout_ms: u64) -> Self {
        Self {
            transferee: None,
            last: None,
            timeout_ms,
        }
    }

    /// Starts a transfer at once, for an operator or a shutdown.
    pub(super) fn demand(&mut self, transferee: u64, now: Monotonic) {
        self.transferee = Some(transferee);
        let why = "the transfer was requested";
        self.last = Some(Attempt { at: now, why });
    }

    /// Starts a transfer, unless one is in progress or has just failed.
    pub(super) fn attempt(&mut self, transferee: u64, why: &'static str, now: Monotonic) {
        let wait = self.timeout_ms.saturating_add(BACKOFF);
        if self.last.is_some_and(|last| now.since(last.at) < wait) {
            return;
        }
        let is_repeat =
            |last: Attempt| last.why == why && now.since(last.at) < wait + WARN_AGAIN_AFTER;
        if self.last.is_some_and(is_repeat) {
            tracing::debug!(transferee, why, "retrying the leadership transfer");
        } else {
            tracing::warn!(transferee, why, "transferring leadership");
        }
        self.transferee = Some(transferee);
        self.last = Some(Attempt { at: now, why });
    }

    /// Clears the backoff, because this master is not the leader.
    pub(super) fn is_done(&mut self) {
        self.last = None;
    }

    pub(super) fn waits(&self) -> bool {
        self.transferee.is_some()
    }

    pub(super) fn take(&mut self) -> Option<u64> {
        self.transferee.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_delays_only_automatic_transfers() {
        let mut transfer = LeaderTransfer::new(500);
        let mut transferees = Vec::new();
        for tenth in 0..120 {
            // The best candidate changes each time.
            transfer.attempt(2 + tenth % 2, "a reason", Monotonic(tenth * 100));
            transferees.extend(transfer.take().map(|transferee| (tenth, transferee)));
        }
        assert_eq!(transferees, [(0, 2), (55, 3), (110, 2)]);

        transfer.demand(4, Monotonic(12_000));
        assert_eq!(transfer.take(), Some(4));
        transfer.attempt(2, "a reason", Monotonic(12_100));
        assert!(!transfer.waits(), "it would break off what was asked for");
    }
}
