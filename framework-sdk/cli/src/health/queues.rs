//! How full the batch frameworks' queues are, and whether their jobs start and their history is written.

use std::time::Duration;

use futures_util::future::join_all;
use mete_client::admin::serves_batch;
use mete_client::security::wire::MemberKind;
use mete_model::{Bytes, Code};
use mete_proto::admin::v1::{Filter, Framework, Kind};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{GetQueueStatusRequest, GetQueueStatusResponse};

use crate::command::Client;
use crate::error::{CliError, Outcome};
use crate::objects::framework_of;
use crate::output::display;

/// A report does without a framework that takes longer. `--check` waits longer than others.
const TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

const NEARLY_FULL_PERCENT: u64 = 90;

/// A shorter outage of the history database is not a problem.
const HISTORY_GRACE_MS: u64 = 60_000;

/// The queue of one batch framework.
#[derive(Clone, Debug, Default)]
pub struct Queue {
    /// The framework's name.
    pub framework: String,
    /// Its answer.
    pub status: GetQueueStatusResponse,
}

/// Asks each connected batch framework once. Returns the queues, and the names of the frameworks that
/// did not answer. Those that are too old are left out.
pub async fn fetch(client: &Client) -> (Vec<Queue>, Vec<String>) {
    let listed = client.cluster.list(Kind::Framework, Filter::default());
    let frameworks = listed.await.unwrap_or_default().1.into_iter();
    let frameworks = frameworks.filter_map(framework_of);
    let limit = if client.globals.check {
        CHECK_TIMEOUT
    } else {
        TIMEOUT
    };
    let calls = frameworks
        .filter(|it| serves_batch(it) && it.state == "connected")
        .map(|it| async move {
            (
                tokio::time::timeout(limit, Box::pin(ask(&it))).await,
                it.name,
            )
        });
    let (mut queues, mut silent) = (Vec::new(), Vec::new());
    for (answer, framework) in join_all(calls).await {
        match answer {
            Ok(Ok(status)) => queues.push(Queue { framework, status }),
            Ok(Err(error)) if !error.is_transient() => {}
            Ok(Err(_)) | Err(_) => silent.push(framework),
        }
    }
    (queues, silent)
}

async fn ask(framework: &Framework) -> Outcome<GetQueueStatusResponse> {
    let dialing =
        mete_client::Dialer::default().dial_as(MemberKind::Framework, &framework.service_address);
    let channel = dialing
        .await
        .map_err(|it| CliError::new(Code::Unreachable, it.to_string()))?;
    Ok(BatchServiceClient::new(channel)
        .get_queue_status(GetQueueStatusRequest {})
        .await?
        .into_inner())
}

/// The number of jobs that could start, but of which the masters do not know yet.
#[must_use]
pub fn backlog(queues: &[Queue]) -> u64 {
    queues.iter().map(|it| it.status.backlog).sum()
}

fn is_nearly_full(used: u64, max: u64) -> bool {
    max > 0 && used.saturating_mul(100) >= max.saturating_mul(NEARLY_FULL_PERCENT)
}

impl Queue {
    /// What makes `--check` fail at this time, each with a next step.
    #[must_use]
    pub fn problems(&self, now_ms: u64) -> Vec<String> {
        let (name, status, mut problems) = (&self.framework, &self.status, Vec::new());
        let full = format!("the queue of framework {name} is nearly full");
        if is_nearly_full(status.jobs, status.max_jobs) {
            let (jobs, max) = (status.jobs, status.max_jobs);
            problems.push(format!(
                "{full}, with {jobs} of {max} jobs; raise queue.max_jobs, or cancel jobs"
            ));
        }
        let bytes = [
            (
                "unfinished jobs",
                (status.job_bytes, status.max_job_bytes),
                "cancel jobs, or limit each user with queue.max_jobs_per_user",
            ),
            (
                "all jobs",
                (status.store_bytes, status.max_store_bytes),
                "see mete help STORE_FULL",
            ),
        ];
        for (who, (used, max), advice) in bytes {
            if is_nearly_full(used, max) {
                let (used, max) = (Bytes(used), Bytes(max));
                problems.push(format!("{full}: {who} take {used} of {max}; {advice}"));
            }
        }
        if let Some(failure) = self.history_failure(now_ms)
            && !self.is_failure_recent(now_ms)
        {
            problems.push(format!(
                "framework {name}: {failure}; check the database that history.database names"
            ));
        }
        if !status.mail_error.is_empty() {
            let span = display::span(now_ms.saturating_sub(status.mail_error_since_ms));
            problems.push(format!(
                "framework {name}: mail has failed for {span}: {}; check mail.program",
                status.mail_error
            ));
        }
        if !status.start_error.is_empty() {
            let span = display::span(now_ms.saturating_sub(status.start_error_since_ms));
            problems.push(format!(
                "framework {name}: for {span}, {}; see mete help STARTS_FAILING",
                status.start_error
            ));
        }
        problems
    }

    /// A failure of the history database that is not among the [`Queue::problems`] yet.
    #[must_use]
    pub fn recent_failure(&self, now_ms: u64) -> Option<String> {
        self.history_failure(now_ms)
            .filter(|_| self.is_failure_recent(now_ms))
    }

    fn is_failure_recent(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.status.history_error_since_ms) <= HISTORY_GRACE_MS
    }

    fn history_failure(&self, now_ms: u64) -> Option<String> {
        let error = &self.status.history_error;
        let span = display::span(now_ms.saturating_sub(self.status.history_error_since_ms));
        let text = format!("writes to the history database have failed for {span}: {error}");
        (!error.is_empty()).then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(jobs: u64, job_bytes: u64, store_bytes: u64) -> Queue {
        Queue {
            framework: "batch".to_owned(),
            status: GetQueueStatusResponse {
                jobs,
                max_jobs: 100,
                job_bytes,
                max_job_bytes: 100,
                store_bytes,
                max_store_bytes: 100,
                ..GetQueueStatusResponse::default()
            },
        }
    }

    #[test]
    fn reports_each_limit() {
        assert!(queue(89, 89, 89).problems(0).is_empty());
        assert!(Queue::default().problems(0).is_empty());
        for (queue, advice) in [
            (queue(90, 0, 0), "raise queue.max_jobs"),
            (queue(0, 90, 0), "queue.max_jobs_per_user"),
            (queue(0, 0, 90), "STORE_FULL"),
        ] {
            let problems = queue.problems(0);
            assert!(
                matches!(&problems[..], [only] if only.contains(advice)),
                "{problems:?}"
            );
        }
    }

    #[test]
    fn tolerates_short_outage() {
        let mut queue = queue(0, 0, 0);
        assert!(queue.recent_failure(0).is_none() && queue.problems(u64::MAX).is_empty());
        queue.status.history_error = "refused".to_owned();
        queue.status.history_error_since_ms = 1_000;
        assert!(queue.recent_failure(61_000).is_some() && queue.problems(61_000).is_empty());
        assert!(queue.recent_failure(61_001).is_none());
        assert!(queue.problems(61_001)[0].contains("history.database"));
    }
}
