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
    retry_at: u64,
    why: String,
}

/// A maintenance task that failed and will be retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceFailure {
    /// The task that failed.
    pub task: &'static str,
    /// The last error.
    pub why: String,
    /// Failures in a row.
    pub failures: u32,
    /// Ticks until it is tried again.
    pub retry_in: u64,
}

impl Backoff {
    /// True while it has to wait after a failure.
    pub(super) fn is_waiting(&self, tick: u64) -> bool {
        self.failed
            .as_ref()
            .is_some_and(|failed| tick < failed.retry_at)
    }

    /// True if it has failed and may be tried again.
    pub(super) fn is_retry_due(&self, tick: u64) -> bool {
        self.failed.is_some() && !self.is_waiting(tick)
    }

    /// Records a failure.
    pub(super) fn failed(&mut self, task: &'static str, error: &MaintenanceError, tick: u64) {
        let before = self.failed.as_ref().map_or(0, |failed| failed.in_a_row);
        let wait = (INITIAL_BACKOFF << before.min(8)).min(MAX_BACKOFF);
        let why = crate::replica::error_text(error);
        tracing::warn!(what = task, %why, failures = before + 1, "log maintenance failed and will be retried");
        self.failed = Some(Failed {
            in_a_row: before.saturating_add(1),
            retry_at: tick + wait,
            why,
        });
    }

    /// Records a success.
    pub(super) fn done(&mut self, task: &'static str) {
        if self.failed.take().is_some() {
            tracing::info!(
                what = task,
                "log maintenance succeeded after earlier failures"
            );
        }
    }

    /// The current failure, for status output.
    pub(super) fn failure(&self, task: &'static str, tick: u64) -> Option<MaintenanceFailure> {
        self.failed.as_ref().map(|failed| MaintenanceFailure {
            task,
            why: failed.why.clone(),
            failures: failed.in_a_row,
            retry_in: failed.retry_at.saturating_sub(tick),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_cap_and_resets() {
        let error = || MaintenanceError {
            action: "write",
            path: "there".into(),
            source: std::io::Error::other("no"),
        };
        let mut backoff = Backoff::default();
        let (mut tick, mut delays) = (0, Vec::new());
        for _ in 0..12 {
            backoff.failed("a test", &error(), tick);
            let wait = backoff
                .failure("a test", tick)
                .expect("it has failed")
                .retry_in;
            assert!(backoff.is_waiting(tick + wait - 1) && backoff.is_retry_due(tick + wait));
            delays.push(wait);
            tick += wait;
        }
        assert_eq!(
            delays[..3],
            [INITIAL_BACKOFF, 2 * INITIAL_BACKOFF, 4 * INITIAL_BACKOFF]
        );
        assert_eq!(delays[11], MAX_BACKOFF);

        backoff.done("a test");
        assert!(!backoff.is_waiting(tick) && !backoff.is_retry_due(tick));
        assert_eq!(backoff.failure("a test", tick), None);
    }
}
