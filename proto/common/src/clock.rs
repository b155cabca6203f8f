//! Detects steps of the wall clock by comparing it with a monotonic one.

use mete_model::Timestamp;

/// Smaller differences, in milliseconds, may come from a delay between the two readings.
const MIN_STEP: u64 = 2_000;

/// A step of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step(i64);

impl Step {
    /// The step, if any, that made the clock show `actual` instead of `expected`.
    #[must_use]
    pub fn between(expected: Timestamp, actual: Timestamp) -> Option<Self> {
        let by = actual.0.wrapping_sub(expected.0).cast_signed();
        (by.unsigned_abs() > MIN_STEP).then_some(Self(by))
    }

    /// Converts a time from before the step.
    #[must_use]
    pub fn apply(self, at: Timestamp) -> Timestamp {
        Timestamp(at.0.saturating_add_signed(self.0))
    }
}

/// Compares successive readings of both clocks.
#[derive(Debug, Default)]
pub struct StepDetector {
    origin: Option<Timestamp>,
}

impl StepDetector {
    /// The step since the last call.
    pub fn observe(&mut self, wall: Timestamp, monotonic_ms: u64) -> Option<Step> {
        let origin = Timestamp(wall.0.wrapping_sub(monotonic_ms));
        Step::between(self.origin.replace(origin)?, origin)
    }
}

/// The start of something that took `elapsed_ms`, on the clock that dated its end.
#[must_use]
pub fn corrected_start(started_ms: u64, ended_ms: u64, elapsed_ms: u64) -> u64 {
    let corrected = ended_ms.saturating_sub(elapsed_ms);
    Step::between(Timestamp(started_ms), Timestamp(corrected)).map_or(started_ms, |_| corrected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_each_step_once() {
        let mut detector = StepDetector::default();
        let readings = [
            (50_000, 0),
            (90_100, 40_000),
            (10_100, 41_000),
            (11_100, 42_000),
        ];
        let steps = readings.map(|(wall, monotonic)| detector.observe(Timestamp(wall), monotonic));
        assert_eq!(steps, [None, None, Some(Step(-81_000)), None]);
    }
}
