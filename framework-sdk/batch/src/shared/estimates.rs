//! Expected start times. The leader computes them on request, and all users share the result.

use std::sync::Arc;
use std::time::Duration;

use mete_client::admin::explain;
use mete_proto::batch::v1::{EstimateStartsRequest, EstimateStartsResponse};
use mete_proto::explain::v1::{ExpectedStart, ForecastStartsRequest, ForecastStartsResponse};
use prost::Message as _;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Streaming;

use crate::job::Job;
use crate::shared::Shared;
use crate::shared::estimate_cache::MAX_AGE;

const MAX_WAIT: Duration = Duration::from_secs(60);
const MAX_BYTES: usize = 3 << 20;

/// The pause after a forecast, as a multiple of its duration. It bounds the leader's load.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_secs(120);

impl Shared {
    pub(crate) async fn estimate(
        self: &Arc<Self>,
        request: &EstimateStartsRequest,
    ) -> EstimateStartsResponse {
        let (arrived, mut estimates) = (Instant::now(), self.estimates.subscribe());
        let deadline = arrived + Duration::from_millis(request.wait_ms).min(MAX_WAIT);
        let partial = loop {
            if estimates.borrow_and_update().covers(&request.jobs, arrived) {
                break false;
            }
            let now = Instant::now();
            if self.estimates.send_if_modified(|it| it.try_begin(now)) {
                mete_client::spawn(Arc::clone(self).renew_estimates(now));
            }
            let until = estimates
                .borrow()
                .paused_until
                .filter(|it| *it > now)
                .unwrap_or(deadline);
            if now >= deadline || until > deadline {
                break true;
            }
            drop(timeout_at(until, estimates.changed()).await);
        };
        EstimateStartsResponse {
            starts: self.known_starts(&request.jobs),
            partial,
        }
    }

    fn known_starts(&self, jobs: &[String]) -> Vec<ExpectedStart> {
        let (estimates, now, mut bytes) = (self.estimates.borrow(), self.now().0, 0);
        let mut starts: Vec<&ExpectedStart> = match jobs {
            [] => estimates.starts.values().map(|it| &it.1).collect(),
            jobs => jobs
                .iter()
                .filter_map(|it| Some(&estimates.starts.get(it)?.1))
                .collect(),
        };
        self.read(|queue| {
            starts.retain(|it| queue.table().by_id(&it.job).is_some_and(Job::is_expected))
        });
        starts.sort_by_key(|it| it.start_ms);
        let starts = starts.into_iter().take_while(|it| {
            bytes += it.encoded_len();
            bytes < MAX_BYTES
        });
        starts
            .map(|it| ExpectedStart {
                start_ms: it.start_ms.max(now),
                ..it.clone()
            })
            .collect()
    }

    async fn renew_estimates(self: Arc<Self>, began: Instant) {
        let receive = async {
            let mut stream = self.forecast(None).await?;
            while let Some(message) = stream.message().await.ok()? {
                let starts = message
                    .starts
                    .into_iter()
                    .map(|it| (it.job.clone(), (began, it)));
                self.estimates.send_modify(|it| it.starts.extend(starts));
            }
            Some(())
        };
        let has_failed = timeout(MAX_AGE, receive).await != Ok(Some(()));
        self.estimates.send_modify(|estimates| {
            estimates.starts.retain(|_, it| has_failed || it.0 == began);
            let pause = began.elapsed() * if has_failed { 1 } else { PAUSE_FACTOR };
            (estimates.is_running, estimates.paused_until) =
                (false, Some(Instant::now() + pause.min(MAX_PAUSE)));
        });
    }

    /// When a job would start if it were submitted now.
    pub(crate) async fn estimate_new(&self, job: &Job, wait: Duration) -> Option<ExpectedStart> {
        let find = async {
            let mut stream = self.forecast(Some(job)).await?;
            loop {
                let starts = stream.message().await.ok()??.starts;
                if let Some(start) = starts.into_iter().find(|it| it.job == job.name) {
                    return Some(ExpectedStart {
                        job: String::new(),
                        ..start
                    });
                }
            }
        };
        if wait.is_zero() || !job.is_expected() {
            return None;
        }
        timeout(wait.min(MAX_WAIT), find).await.ok()?
    }

    async fn forecast(&self, new: Option<&Job>) -> Option<Streaming<ForecastStartsResponse>> {
        let request = ForecastStartsRequest {
            framework: self.framework().to_owned(),
            ..self.read(|queue| queue.forecast_request(new, self.now()))
        };
        let call = |channel| async { explain(channel).forecast_starts(request.clone()).await };
        let stream = Box::pin(self.inventory.client()?.read(call)).await;
        stream
            .inspect_err(|error| tracing::debug!(%error, "no forecast of start times"))
            .ok()
    }
}
