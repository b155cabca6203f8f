//! Changed time limits of elements that run in reused executors.

use mete_sdk::{Code, Reason, RunId};

use super::{Executor, Order, Sessions};
use crate::job::Job;
use crate::job::table::JobTable;
use crate::refused::Refused;

impl Sessions {
    /// The executors of an array that reuses grants.
    fn executors_of(&self, jobs: &JobTable, job: &Job) -> Vec<(RunId, &Executor)> {
        let session = jobs.session_of(job.number).filter(|_| job.spec.reuse > 0);
        let found = session.and_then(|it| jobs.get(&it).zip(self.open.get(&it)));
        let all = found.into_iter().flat_map(|(job, session)| {
            let executors = session.executors.iter();
            executors.filter_map(|(at, executor)| Some((job.run(*at)?, executor)))
        });
        all.collect()
    }

    /// Sends a job's time limit to the executors that work on its elements.
    pub(crate) fn send_timeouts(&mut self, jobs: &JobTable, number: u64) {
        let Some(job) = jobs.get(&number) else {
            return;
        };
        let orders = self
            .executors_of(jobs, job)
            .into_iter()
            .filter_map(|(run, executor)| {
                let work = executor.work.clone()?;
                Some((run, Order::SetTimeout(work, job.spec.time_limit_ms)))
            });
        let orders: Vec<_> = orders.collect();
        self.orders.extend(orders);
    }

    /// Sends the current limit to an executor that has just attached, because an order may have been
    /// lost with its last stream.
    pub(crate) fn resend_timeout(&mut self, jobs: &JobTable, run: &RunId) {
        let Some((_, _, executor)) = self.executor(jobs, run) else {
            return;
        };
        let work = executor.work.clone();
        if let Some((number, _)) = work.and_then(|work| jobs.locate(&work)) {
            self.send_timeouts(jobs, number);
        }
    }

    /// The executors that work for a job, or may, and do not get its new time limit now.
    pub(crate) fn executors_without_timeout(
        &self,
        jobs: &JobTable,
        job: &str,
    ) -> Result<Vec<(RunId, Reason)>, Refused> {
        let executors = self.executors_of(jobs, jobs.named(job)?).into_iter();
        let busy = executors.filter(|(_, it)| it.awaiting_report || it.work.is_some());
        let away = || Reason::new(Code::Unreachable, "this executor is not connected");
        let missed = busy
            .filter(|(_, it)| !it.connected)
            .map(|(run, _)| (run, away()));
        Ok(missed.collect())
    }
}
