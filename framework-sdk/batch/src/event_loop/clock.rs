//! Notices steps of the cluster's time before any timer is evaluated.

use mete_common::clock::StepDetector;
use mete_sdk::model::Timestamp;
use tokio::time::Instant;

use super::EventLoop;

pub(super) struct Steps {
    origin: Instant,
    detector: StepDetector,
}

impl Steps {
    pub(super) fn new() -> Self {
        Self {
            origin: Instant::now(),
            detector: StepDetector::default(),
        }
    }
}

impl EventLoop {
    /// Reads the clock, and moves the timers along if it was stepped.
    pub(super) fn read_clock(&mut self) -> Timestamp {
        let now = self.shared.now();
        let elapsed = u64::try_from(self.steps.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        if let Some(step) = self.steps.detector.observe(now, elapsed)
            && self.loaded
        {
            tracing::warn!(
                ?step,
                "the clock was stepped; timers keep their remaining time"
            );
            self.demand_retry_at = self.demand_retry_at.map(|at| step.apply(at));
            self.suspects = Default::default();
            self.shared.change(|queue| queue.clock_stepped(step, now));
        }
        now
    }
}
