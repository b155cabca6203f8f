//! Background checks of the replicated state: its invariants, and a digest to compare with peers.
//!
//! Digests are comparable only at the same log index. The state's clock advances identically on all
//! replicas, so each master copies the state at the command that takes the clock past a full
//! minute. A background thread checks and digests the copy, and the masters exchange the results.
//!
//! Checks use at most 1% of the time: after a slow one the interval grows to 2, 4, 8 … minutes,
//! which are still check points of the other masters. Only one check runs at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_model::Timestamp;
use mete_state::{State, Violation, invariants};
use parking_lot::Mutex;

use crate::background;
use crate::format;
use crate::guard::run_guarded_inline;
use crate::replica::Encoding;

/// The base interval, in milliseconds of the state's clock.
const INTERVAL_MS: u64 = 60_000;

/// The interval is at least this many times the duration of the last check.
const IDLE_FACTOR: u32 = 100;

const MAX_INTERVAL_MINUTES: u64 = 64;

/// Number of recent digests kept.
const MAX_DIGESTS: usize = 8;

/// Maximum number of violations reported.
const MAX_VIOLATIONS: usize = 3;

/// The digest of the state at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateDigest {
    /// The log index.
    pub index: u64,
    /// The digest there.
    pub digest: u64,
}

/// The results of this master's state checks. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct StateChecks(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// False during startup replay.
    enabled: bool,
    running: bool,
    /// The current interval: 1, 2, 4 … minutes.
    minutes: u64,
    done: VecDeque<StateDigest>,
    /// The violations that the last check found.
    violations: Option<String>,
}

impl StateChecks {
    /// Enables the checks.
    pub fn begin(&self) {
        self.0.lock().enabled = true;
    }

    pub(crate) fn disable(&self) {
        self.0.lock().enabled = false;
    }

    /// The result of the last check.
    #[must_use]
    pub fn newest(&self) -> Option<StateDigest> {
        self.0.lock().done.back().copied()
    }

    /// The digest at `index`, if a recent check ran there.
    #[must_use]
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        let inner = self.0.lock();
        let mut done = inner.done.iter();
        let found = done.find(|checked| checked.index == index);
        found.map(|checked| checked.digest)
    }

    /// The violations that the last check found.
    #[must_use]
    pub fn violations(&self) -> Option<String> {
        self.0.lock().violations.clone()
    }

    /// Whether a check is due after the state's clock moved from `before` to `after`.
    pub(crate) fn is_due(&self, before: Timestamp, after: Timestamp) -> bool {
        if before.0 / INTERVAL_MS == after.0 / INTERVAL_MS {
            return false;
        }
        let inner = self.0.lock();
        let every = INTERVAL_MS.saturating_mul(inner.minutes.max(1));
        inner.enabled && !inner.running && before.0 / every != after.0 / every
    }

    /// Checks a copy of the state at `index`.
    pub(crate) fn run(&self, index: u64, state: State, encoding: Encoding) {
        self.0.lock().running = true;
        let running = RunningCheck(self.clone());
        let work = move || {
            // Inline mode must be deterministic, so it does not read the clock.
            let started = (encoding == Encoding::Thread).then(Instant::now);
            // A bug in the check must not stop the master.
            let result = run_guarded_inline(|| check_state(&state));
            let elapsed = started.map_or(Duration::ZERO, |started| started.elapsed());
            running.0.note(index, result, elapsed);
        };
        match encoding {
            Encoding::Inline => work(),
            Encoding::Thread => {
                if let Err(error) = background::spawn("mete-check", work) {
                    tracing::warn!(%error, "cannot start the state check thread");
                }
            }
        }
    }

    fn note(&self, index: u64, result: Result<(u64, Vec<Violation>), String>, elapsed: Duration) {
        let mut inner = self.0.lock();
        inner.minutes = minutes_after(elapsed);
        let (digest, findings) = match result {
            Ok(result) => result,
            Err(panic) => {
                tracing::error!(index, %panic, "the state check panicked");
                return;
            }
        };
        let elapsed = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        tracing::debug!(index, digest, took = elapsed, "state check finished");
        if inner.done.len() >= MAX_DIGESTS {
            inner.done.pop_front();
        }
        inner.done.push_back(StateDigest { index, digest });
        let messages: Vec<String> = findings
            .iter()
            .take(MAX_VIOLATIONS)
            .map(Violation::to_string)
            .collect();
        inner.violations = (!messages.is_empty()).then(|| {
            let (messages, count) = (messages.join("; "), findings.len());
            tracing::error!(index, count, told = %messages, "the state violates its invariants");
            format!("{count} found at revision {index}: {messages}")
        });
    }
}

/// Marks the check as finished when dropped.
struct RunningCheck(StateChecks);

impl Drop for RunningCheck {
    fn drop(&mut self) {
        self.0.0.lock().running = false;
    }
}

fn minutes_after(elapsed: Duration) -> u64 {
    let rest = elapsed.saturating_mul(IDLE_FACTOR).as_millis();
    let minutes = u64::try_from(rest)
        .unwrap_or(u64::MAX)
        .div_ceil(INTERVAL_MS);
    minutes.clamp(1, MAX_INTERVAL_MINUTES).next_power_of_two()
}

fn check_state(state: &State) -> (u64, Vec<Violation>) {
    (format::digest(state.to_parts()), invariants::check(state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_scales_with_check_duration() {
        let after = |milliseconds| minutes_after(Duration::from_millis(milliseconds));
        assert_eq!([0, 600, 601, 3_000, 1 << 40].map(after), [1, 1, 2, 8, 64]);

        let checks = StateChecks::default();
        let due = |minutes: [u64; 2]| {
            let [before, after] = minutes.map(|minutes| Timestamp(minutes * INTERVAL_MS + 5));
            checks.is_due(before, after)
        };
        assert!(!due([1, 2]), "not before it has begun");
        checks.begin();
        assert!(due([1, 2]) && !due([2, 2]) && due([2, 3]));
        checks.0.lock().minutes = 4;
        assert!(!due([1, 2]) && !due([2, 3]) && due([3, 4]) && due([5, 9]));
    }
}
