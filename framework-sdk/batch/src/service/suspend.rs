//! Suspends and resumes jobs. The record says "suspended" whenever a process may be stopped, so that
//! either command can be repeated after a failure.

use mete_client::Caller;
use mete_proto::types::v1::Verdict;
use mete_sdk::Code;
use tonic::Status;

use super::{Api, verdict};
use crate::queue::{Alteration, suspension_limits, suspension_signals};
use crate::refused::Refused;
use crate::service::time_limit;
use crate::shared::signals;

impl Api {
    pub(super) async fn suspend(
        &self,
        caller: Caller,
        jobs: Vec<String>,
        suspends: bool,
        dry_run: bool,
    ) -> Result<Vec<Verdict>, Status> {
        let (what, only_checks) = (Alteration::Suspend(suspends), dry_run || !suspends);
        let _guard = self.shared.changing_time_limit.lock().await;
        let checked = self.alter(caller.clone(), jobs.clone(), what, only_checks);
        let mut verdicts = Box::pin(checked).await?;
        for (job, answer) in jobs.iter().zip(&mut verdicts) {
            if dry_run || answer.code != Code::Ok.as_str() {
                continue;
            }
            *answer = if suspends {
                verdict(Box::pin(self.stop(job)).await)
            } else {
                Box::pin(self.resume(&caller, job)).await?
            };
        }
        Ok(verdicts)
    }

    async fn stop(&self, job: &str) -> Result<(), Refused> {
        let stopped = async {
            self.update_limits(job).await?;
            self.signal_all(job, true).await
        };
        stopped.await.map_err(|mut refused| {
            refused.detail += "; the job counts as suspended, so suspend it again or resume it";
            refused
        })
    }

    async fn resume(&self, caller: &Caller, job: &str) -> Result<Verdict, Status> {
        if let Err(refused) = self.signal_all(job, false).await {
            return Ok(verdict(Err(refused)));
        }
        let (jobs, what) = (vec![job.to_owned()], Alteration::Suspend(false));
        let answer = self.alter(caller.clone(), jobs, what, false).await?.pop();
        // A job may end as soon as it continues.
        let is_fine = |it: &Verdict| {
            [Code::Ok, Code::AlreadyTerminal, Code::NotReady]
                .iter()
                .any(|code| it.code == code.as_str())
        };
        Ok(match answer.filter(|it| !is_fine(it)) {
            Some(failure) => failure,
            None => verdict(self.update_limits(job).await),
        })
    }

    async fn signal_all(&self, job: &str, suspends: bool) -> Result<(), Refused> {
        let shared = &self.shared;
        let signals = shared.read(|queue| suspension_signals(queue.table(), job, suspends))?;
        signals::send(&shared.session, signals).await
    }

    /// An element that no longer runs needs no limit.
    async fn update_limits(&self, job: &str) -> Result<(), Refused> {
        let limits = self
            .shared
            .read(|queue| suspension_limits(queue.table(), job));
        time_limit::enforce(&self.shared, job, limits.unwrap_or_default(), Vec::new()).await
    }
}
