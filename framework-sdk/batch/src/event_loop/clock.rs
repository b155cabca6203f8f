//! Notices steps of the wall clock before any timer is evaluated.

use mete_common::clock::{Step, StepDetector};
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

/// Converts the cluster's times to this host's clock, given a reading of both.
pub(super) fn to_local(
    cluster: Option<Timestamp>,
    now: Timestamp,
) -> impl Fn(Timestamp) -> Timestamp {
    let skew = cluster.and_then(|it| Step::between(it, now));
    move |at| skew.map_or(at, |it| it.apply(at))
}

impl EventLoop {
    /// Reads the clock, and moves the timers along if it was stepped.
    pub(super) fn read_clock(&mut self) -> Timestamp {
        let now = (self.now)();
        let elapsed = u64::try_from(self.steps.origin.elapsed().as_millis()).unwrap_or(u64::MAX);
        if let Some(step) = self.steps.detector.observe(now, elapsed) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_keeps_run_time() {
        for (cluster, started) in [
            (Some(90_000), 80_000),
            (Some(50_100), 40_000),
            (None, 40_000),
        ] {
            let convert = to_local(cluster.map(Timestamp), Timestamp(50_000));
            assert_eq!(convert(Timestamp(started)), Timestamp(40_000));
        }
    }
}
