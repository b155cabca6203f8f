//! The latest expected start times, and the state of their forecast.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_proto::explain::v1::ExpectedStart;
use tokio::time::Instant;

/// Older estimates are not shown, and a forecast is given up at this age.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct Estimates {
    /// By job, with the time at which their forecast began.
    pub starts: BTreeMap<String, (Instant, ExpectedStart)>,
    began: Option<Instant>,
    pub is_running: bool,
    pub paused_until: Option<Instant>,
}

impl Estimates {
    /// Whether a forecast that began at `since` or later has dealt with these jobs, or with all.
    pub(crate) fn covers(&self, jobs: &[String], since: Instant) -> bool {
        let has = |job| self.starts.get(job).is_some_and(|it| it.0 >= since);
        self.began >= Some(since) && (!self.is_running || !jobs.is_empty() && jobs.iter().all(has))
    }

    pub(crate) fn try_begin(&mut self, now: Instant) -> bool {
        let is_due = !self.is_running && self.paused_until <= Some(now);
        if is_due {
            (self.began, self.is_running) = (Some(now), true);
            self.starts.retain(|_, it| it.0.elapsed() < MAX_AGE);
        }
        is_due
    }
}
