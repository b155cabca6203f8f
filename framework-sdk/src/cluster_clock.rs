//! Estimates the cluster's time from the leader's messages, which may arrive late.

use std::time::Duration;

use mete_model::Timestamp;
use tokio::time::Instant;

use crate::util::span;

/// Readings that differ by no more than this many milliseconds agree.
const TOLERANCE_MS: u64 = 500;

/// How long earlier readings must agree with each other before the estimate moves back.
const CONFIRM_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Timestamp,
    received: Instant,
}

impl Reading {
    fn time_at(self, now: Instant) -> Timestamp {
        self.at.after(span(now.duration_since(self.received)))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterClock {
    accepted: Option<Reading>,
    /// A reading that was either delayed or follows a step back.
    earlier: Option<Reading>,
}

impl ClusterClock {
    pub(crate) fn time_at(&self, now: Instant) -> Option<Timestamp> {
        self.accepted.map(|it| it.time_at(now))
    }

    /// Records the time in a message.
    pub(crate) fn observe(&mut self, now_ms: u64, received: Instant) {
        let at = Timestamp(now_ms);
        let reading = Some(Reading { at, received });
        let agrees = |it: &Reading| it.time_at(received).0.abs_diff(now_ms) <= TOLERANCE_MS;
        let earlier = self.earlier.take().filter(agrees);
        if self.time_at(received).is_none_or(|it| it < at)
            || earlier.is_some_and(|it| received.duration_since(it.received) >= CONFIRM_AFTER)
        {
            self.accepted = reading;
        } else if !self.accepted.as_ref().is_some_and(agrees) {
            self.earlier = earlier.or(reading);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_steps_not_delays() {
        let (mut clock, start) = (ClusterClock::default(), Instant::now());
        for (second, sent, expected) in [
            (0, 100_000, 100_000),
            // A backlog.
            (20, 103_000, 120_000),
            (20, 106_000, 120_000),
            // A step forward, and one back.
            (21, 900_000, 900_000),
            (24, 124_000, 903_000),
            (27, 127_000, 127_000),
        ] {
            let now = start + Duration::from_secs(second);
            clock.observe(sent, now);
            assert_eq!(clock.time_at(now), Some(Timestamp(expected)));
        }
    }
}
