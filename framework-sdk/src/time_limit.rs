//! Reports changed time limits of running tasks to the masters.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::RunId;
use mete_proto::convert::write_run;
use mete_proto::framework::v1 as fw;

use crate::calls::invoke_within;
use crate::error::Result;
use crate::session::Session;
use crate::util::span;

const TIMEOUT: Duration = Duration::from_secs(5);

impl Session {
    /// Records the current time limit of running tasks for backfill and preemption, and updates
    /// those of `labels` that they already have. Runs that are not running are left unchanged.
    ///
    /// [`NodeClient::set_time_limit`](crate::node::NodeClient::set_time_limit) changes the limit
    /// itself. Record `None` before that call and the new limit after it, so that the masters never
    /// plan with an outdated end time.
    ///
    /// # Errors
    /// `UNSUPPORTED` until every master has a release that knows this call.
    /// [`Error::Unavailable`] if no master answers within five seconds.
    pub async fn record_time_limit(
        &self,
        runs: &[RunId],
        limit: Option<Duration>,
        labels: BTreeMap<String, String>,
    ) -> Result<()> {
        let request = fw::RecordTimeLimitRequest {
            header: None,
            runs: runs.iter().map(write_run).collect(),
            time_limit_ms: limit.map_or(0, |limit| span(limit).0),
            labels,
        };
        invoke_within(&self.core, request, TIMEOUT).await.map(drop)
    }
}
