//! The expected start times of waiting jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_proto::batch::v1::{EstimateStartsRequest, JobRow};
use mete_proto::explain::v1::ExpectedStart;

use crate::command::Client;
use crate::output::display;

/// How long a list waits for a new forecast.
pub const SHORT_WAIT: Duration = Duration::from_millis(300);

/// The same for a command that asks about start times.
pub const LONG_WAIT: Duration = Duration::from_secs(5);

/// For more jobs, all estimates are fetched.
const MAX_NAMED: usize = 1_000;

/// Estimates by job.
#[derive(Clone, Debug, Default)]
pub struct Starts {
    /// A job without an estimate is absent.
    pub by_job: BTreeMap<String, ExpectedStart>,
    /// A later call may know more.
    pub is_partial: bool,
}

impl Starts {
    /// Asks the batch framework about those jobs that wait. A failure gives no estimates.
    pub async fn fetch(client: &Client, jobs: &[&JobRow], wait: Duration) -> Self {
        let mut jobs: Vec<String> = jobs
            .iter()
            .filter(|it| it.pending > 0)
            .take(MAX_NAMED + 1)
            .map(|it| it.job.clone())
            .collect();
        match jobs.len() {
            0 => return Self::default(),
            1..=MAX_NAMED => {}
            _ => jobs.clear(),
        }
        Self::fetch_named(client, jobs, wait).await
    }

    /// The same for jobs with these ids, or for all if there are none.
    pub async fn fetch_named(client: &Client, jobs: Vec<String>, wait: Duration) -> Self {
        let request = EstimateStartsRequest {
            jobs,
            wait_ms: wait_ms(client, wait),
        };
        let answer = client
            .cluster
            .ask_batch(|mut batch| async move { batch.estimate_starts(request).await });
        let answer = Box::pin(answer).await.unwrap_or_default();
        Self {
            by_job: answer
                .starts
                .into_iter()
                .map(|it| (it.job.clone(), it))
                .collect(),
            is_partial: answer.partial,
        }
    }

    /// A job's expected start; 0 if it has none.
    #[must_use]
    pub fn of(&self, job: &str) -> u64 {
        self.by_job.get(job).map_or(0, |it| it.start_ms)
    }
}

/// A wait that leaves most of the request timeout for the call itself.
pub(super) fn wait_ms(client: &Client, wait: Duration) -> u64 {
    u64::try_from(wait.min(client.cluster.timeout() / 3).as_millis()).unwrap_or(0)
}

/// The time until a start, in whole seconds; empty if it is unknown.
#[must_use]
pub fn remaining(start_ms: u64) -> String {
    match start_ms {
        0 => String::new(),
        _ => display::span(
            start_ms
                .saturating_sub(display::now().0)
                .max(1)
                .next_multiple_of(1000),
        ),
    }
}

/// `expected to start in 2h, at TIME`.
#[must_use]
pub fn describe(start_ms: u64) -> String {
    format!(
        "expected to start in {}, at {}",
        remaining(start_ms),
        display::local_time(start_ms)
    )
}
