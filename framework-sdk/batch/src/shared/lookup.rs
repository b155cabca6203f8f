//! Finds single jobs wherever they are: in the queue or in the history database.

use std::collections::BTreeSet;

use mete_sdk::Code;

use crate::history::{self, History};
use crate::job::Job;
use crate::queue::Queue;
use crate::records::Jobs;
use crate::refused::Refused;
use crate::shared::Shared;

/// The numbers that `train-41`, `41`, `train-41/7` or `41_7` may name.
pub(crate) fn numbers_in(selector: &str) -> impl Iterator<Item = u64> {
    let job = selector.split('/').next().unwrap_or_default();
    let array = job.rsplit_once('_').map(|it| it.0);
    let names = [job].into_iter().chain(array);
    names.filter_map(|it| it.rsplit('-').next()?.parse().ok())
}

async fn load(history: &History, ids: &BTreeSet<u64>) -> Result<Jobs, history::Error> {
    history
        .reading(async {
            let (mut reader, mut jobs) = (history.reader().await?, Vec::new());
            let mut ids: Vec<u64> = ids.iter().copied().collect();
            while !ids.is_empty() {
                let found = reader.by_ids(&ids).await?;
                ids.retain(|id| found.stopped_at.is_some_and(|last| *id > last));
                jobs.extend(found.jobs.into_values());
            }
            reader.close().await;
            Ok(jobs)
        })
        .await
}

impl Shared {
    /// Tells a user why the database could not be read. In a secure cluster, only the log has the
    /// database's own message, which may name hosts, users and files.
    pub(crate) fn unavailable(&self, error: &history::Error) -> String {
        if self.credentials.is_none() {
            return format!("the history database cannot be read: {error}");
        }
        tracing::warn!(%error, "cannot read the history database");
        format!("the history database cannot be read: {}", error.summary())
    }

    /// The jobs with these ids that only the database has.
    async fn archived_jobs(&self, mut ids: BTreeSet<u64>) -> Result<Jobs, Refused> {
        let has_removed = self.read(|queue| {
            ids.retain(|id| queue.table().has_left(*id));
            queue.ended_jobs.removed_until().0 > 0
        });
        let Some(history) = self.history.as_ref().filter(|_| !ids.is_empty()) else {
            return Ok(Vec::new());
        };
        match load(history, &ids).await {
            Ok(jobs) => Ok(jobs),
            Err(error) if has_removed => {
                let detail = format!(
                    "the job has left the queue, and {}",
                    self.unavailable(&error)
                );
                Err(Refused::new(Code::HistoryUnavailable, detail))
            }
            Err(_) => Ok(Vec::new()),
        }
    }

    /// A queue with only the job that `selector` names, if that has left the real one.
    pub(crate) async fn archived_queue(&self, selector: &str) -> Result<Option<Queue>, Refused> {
        let jobs = self.archived_jobs(numbers_in(selector).collect()).await?;
        Ok((!jobs.is_empty()).then(|| Queue::of_archived(jobs)))
    }

    /// Calls `read` on the queue, or if that lacks the job, on the job from the database.
    pub(crate) async fn look_up<T>(
        &self,
        selector: &str,
        read: impl Fn(&Queue) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let refused = match self.read(&read) {
            Err(refused) if matches!(refused.code, Code::NotFound | Code::Ambiguous) => refused,
            found => return found,
        };
        let archived = self.archived_queue(selector).await?;
        archived.map_or(Err(refused), |queue| read(&queue))
    }

    /// The job with all the details that the database has; `None` if it cannot be read.
    pub(crate) async fn completed(&self, mut job: Box<Job>) -> Option<Box<Job>> {
        let history = self.history.as_ref()?;
        let completing = history.reading(async {
            let mut reader = history.reader().await?;
            reader.complete(&mut job).await?;
            reader.close().await;
            Ok(())
        });
        completing.await.ok().map(|()| job)
    }

    /// Those of the named jobs that only the database has. The queue reports any fault.
    pub(crate) async fn archived_parents(&self, names: &[String]) -> Result<Jobs, Refused> {
        let ids: BTreeSet<u64> = self.read(|queue| {
            let absent = names.iter().filter(|it| queue.table().named(it).is_err());
            absent.filter_map(|it| numbers_in(it).next()).collect()
        });
        self.archived_jobs(ids).await
    }
}
