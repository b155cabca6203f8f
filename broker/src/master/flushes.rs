//! Detects a slow disk from the median latency of recent log flushes, with hysteresis.
//!
//! The event loop blocks during a flush, which delays commits and heartbeats. The disk counts as
//! slow once the median has stayed above a threshold for five seconds, and as healthy again once it
//! has stayed below half of that. The caller supplies latencies and the time.

use std::collections::VecDeque;
use std::time::Duration;

use mete_model::Span;

use crate::event::Monotonic;

const MAX_SAMPLES: usize = 64;

/// Older samples are dropped, in milliseconds.
const MAX_SAMPLE_AGE: u64 = 60_000;

/// With fewer samples the disk does not count as slow.
const MIN_SAMPLES: usize = 8;

/// How long the median must disagree with the verdict to change it, in milliseconds.
const HOLD_TIME: u64 = 5_000;

/// Milliseconds between two evaluations.
const CHECK_INTERVAL: u64 = 1_000;

/// Statistics of the recent flushes; all zero if there were none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushTimes {
    /// The number of samples.
    pub count: usize,
    /// The median latency in microseconds.
    pub median: u32,
    /// The highest latency in microseconds.
    pub longest: u32,
    /// The disk has been slow for a while.
    pub slow: bool,
}

/// Recent flush latencies and the verdict on the disk.
#[derive(Debug)]
pub(super) struct Flushes {
    /// The threshold in microseconds: half the Raft heartbeat interval.
    limit: u32,
    recent: VecDeque<(Monotonic, u32)>,
    next_check: Monotonic,
    times: FlushTimes,
    /// Since when the median has disagreed with the verdict.
    disagrees_since: Option<Monotonic>,
}

impl Flushes {
    /// `heartbeat` is the Raft heartbeat interval.
    pub(super) fn new(heartbeat: Span) -> Self {
        let limit = heartbeat.0.saturating_mul(1_000) / 2;
        Self {
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            recent: VecDeque::new(),
            next_check: Monotonic::default(),
            times: FlushTimes::default(),
            disagrees_since: None,
        }
    }

    /// Records a flush.
    pub(super) fn note(&mut self, latency: Duration, now: Monotonic) {
        if self.recent.len() >= MAX_SAMPLES {
            self.recent.pop_front();
        }
        let latency = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        // Zero means unknown.
        self.recent.push_back((now, latency.max(1)));
    }

    /// The result of the last evaluation.
    pub(super) fn times(&self) -> FlushTimes {
        self.times
    }

    /// Evaluates the recent flushes, at most once a second.
    pub(super) fn evaluate(&mut self, now: Monotonic) -> FlushTimes {
        if now < self.next_check {
            return self.times;
        }
        self.next_check = now.after(CHECK_INTERVAL);
        self.recent
            .retain(|(at, _)| now.since(*at) < MAX_SAMPLE_AGE);
        let mut latencies: Vec<u32> = self
            .recent
            .iter()
            .map(|(_, latencies)| *latencies)
            .collect();
        latencies.sort_unstable();
        let median = latencies.get(latencies.len() / 2).copied().unwrap_or(0);
        let was_slow = self.times.slow;
        let limit = if was_slow { self.limit / 2 } else { self.limit };
        let is_slow = latencies.len() >= MIN_SAMPLES && median >= limit;
        let since = *self.disagrees_since.get_or_insert(now);
        let changes = is_slow != was_slow && now.since(since) >= HOLD_TIME;
        if changes || is_slow == was_slow {
            self.disagrees_since = None;
        }
        self.times = FlushTimes {
            count: latencies.len(),
            median,
            longest: latencies.last().copied().unwrap_or(0),
            slow: was_slow != changes,
        };
        self.times
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records ten flushes per second with the given latency and duration, and returns the result.
    fn write(flushes: &mut Flushes, at: &mut u64, seconds: u64, latency: u64) -> FlushTimes {
        for _ in 0..seconds * 10 {
            flushes.note(Duration::from_millis(latency), Monotonic(*at));
            flushes.evaluate(Monotonic(*at));
            *at += 100;
        }
        flushes.times()
    }

    #[test]
    fn slow_verdict_has_hysteresis() {
        let (mut flushes, mut at) = (Flushes::new(Span(100)), 0);
        assert!(!write(&mut flushes, &mut at, 20, 5).slow);
        // A brief spike does not count.
        assert!(!write(&mut flushes, &mut at, 3, 400).slow);
        let healthy = write(&mut flushes, &mut at, 5, 5);
        assert_eq!((healthy.slow, healthy.longest), (false, 400_000));

        assert!(!write(&mut flushes, &mut at, 4, 120).slow);
        let slow = write(&mut flushes, &mut at, 10, 120);
        assert_eq!(
            (slow.slow, slow.count, slow.median),
            (true, MAX_SAMPLES, 120_000)
        );

        // Faster, but not below the recovery threshold.
        assert!(write(&mut flushes, &mut at, 20, 30).slow);
        assert!(!write(&mut flushes, &mut at, 20, 20).slow);
    }

    #[test]
    fn threshold_follows_heartbeat_interval() {
        let slow = |heartbeat| {
            let mut flushes = Flushes::new(Span(heartbeat));
            write(&mut flushes, &mut 0, 20, 120).slow
        };
        assert_eq!(
            [40, 100, 240, 250, 1_000].map(slow),
            [true, true, true, false, false]
        );
    }

    #[test]
    fn idle_disk_has_no_statistics() {
        let (mut flushes, mut at) = (Flushes::new(Span(100)), 0);
        assert!(write(&mut flushes, &mut at, 20, 120).slow);
        for _ in 0..70 {
            at += 1_000;
            flushes.evaluate(Monotonic(at));
        }
        assert_eq!(flushes.times(), FlushTimes::default());
    }
}
