//! Changed time limits of running tasks, as the masters know them.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::RunId;
use mete_proto::convert::write_run;
use mete_proto::framework::v1 as fw;

use crate::calls::ask_within;
use crate::error::{Error, Result};
use crate::session::Session;
use crate::wire::span;
use crate::{Code, Reason};

const TIMEOUT: Duration = Duration::from_secs(5);

impl Session {
    /// Tells the masters the time limit that running tasks have now, for backfill and preemption,
    /// and replaces the values of these of their labels. Other runs are left as they are.
    ///
    /// [`NodeClient::set_time_limit`](crate::node::NodeClient::set_time_limit) changes the limit
    /// itself. Record `None` before that call and the new limit after it: the masters then never
    /// count on an end that does not come.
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
        match ask_within(&self.core, request, TIMEOUT).await {
            Err(Error::Refused(reason)) if reason.code == "GRPC_Unimplemented" => {
                let detail = "the masters cannot change time limits; upgrade them first";
                Err(Error::Refused(Reason::new(Code::Unsupported, detail)))
            }
            answer => answer.map(drop),
        }
    }
}
