//! Exponential backoff for failed maintenance: snapshots and log compaction.
//!
//! A failed attempt is undone and loses nothing, but the log grows until one succeeds. Delays are
//! counted in ticks.

use crate::store::MaintenanceError;

/// Ticks to wait after the first failure: five seconds by default.
const INITIAL_BACKOFF: u64 = 250;

/// Maximum ticks to wait: one minute by default.
const MAX_BACKOFF: u64 = 3_000;

/// The backoff state of one maintenance task.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    failed: Option<Failed>,
}

#[derive(Debug)]
struct Failed {
    in_a_row: u32,
    /// The tick from which on it may be tried again.
    again: u64,
    why: String,
}

/// A maintenance task that failed and will be retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceFailure {
    /// What could not be done.
    pub what: &'static str,
    /// Why, the last time.
    pub why: String,
    /// Failures in a row.
    pub failures: u32,
    /// Ticks until it is tried again.
    pub again_in: u64,
}

impl Backoff {
    /// True while it has to wait after a failure.
    pub(super) fn waits(&self, tick: u64) -> bool {
        self.failed
            .as_ref()
            .is_some_and(|failed| tick < failed.again)
    }

    /// True if it has failed and may be tried again.
    pub(super) fn is_owed(&self, tick: u64) -> bool {
        self.failed.is_some() && !self.waits(tick)
    }

    /// Records a failure.
    pub(super) fn failed(&mut self, what: &'static str, setback: &MaintenanceError, tick: u64) {
        let before = self.failed.as_ref().map_or(0, |failed| failed.in_a_row);
        let wait = (INITIAL_BACKOFF << before.min(8)).min(MAX_BACKOFF);
        let why = crate::replica::error_text(setback);
        tracing::warn!(what, %why, failures = before + 1, "log maintenance failed and will be retried");
        self.failed = Some(Failed {
            in_a_row: before.saturating_add(1),
            again: tick + wait,
            why,
        });
    }

    /// Records a success.
    pub(super) fn done(&mut self, what: &'static str) {
        if self.failed.take().is_some() {
            tracing::info!(what, "log maintenance succeeded after earlier failures");
        }
    }

    /// The current failure, for status output.
    pub(super) fn trouble(&self, what: &'static str, tick: u64) -> Option<MaintenanceFailure> {
        self.failed.as_ref().map(|failed| MaintenanceFailure {
            what,
            why: failed.why.clone(),
            failures: failed.in_a_row,
            again_in: failed.again.saturating_sub(tick),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_in_a_row_waits_longer_up_to_a_bound_and_a_success_forgets_them() {
        let setback = || MaintenanceError {
            action: "write",
            path: "there".into(),
            source: std::io::Error::other("no"),
        };
        let mut upkeep = Backoff::default();
        let (mut tick, mut waits) = (0, Vec::new());
        for _ in 0..12 {
            upkeep.failed("a test", &setback(), tick);
            let wait = upkeep
                .trouble("a test", tick)
                .expect("it has failed")
                .again_in;
            assert!(upkeep.waits(tick + wait - 1) && upkeep.is_owed(tick + wait));
            waits.push(wait);
            tick += wait;
        }
        assert_eq!(
            waits[..3],
            [INITIAL_BACKOFF, 2 * INITIAL_BACKOFF, 4 * INITIAL_BACKOFF]
        );
        assert_eq!(waits[11], MAX_BACKOFF);

        upkeep.done("a test");
        assert!(!upkeep.waits(tick) && !upkeep.is_owed(tick));
        assert_eq!(upkeep.trouble("a test", tick), None);
    }
}
