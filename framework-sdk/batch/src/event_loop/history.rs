//! Writes ended jobs to the history database in the background, and prunes the queue after each
//! commit. Nothing in the event loop waits for the database.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::EventLoop;
use crate::history::archived::Batch;
use crate::history::{Error, Receipt};
use crate::queue::Queue;
use crate::service::answers;
use crate::shared::Shared;

/// Jobs that end within this time share a transaction. It is also the delay of a retry.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often the database is checked while no job ends.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) type Written = (Batch, Result<Receipt, Error>);

#[derive(Default)]
pub(super) struct Archiver {
    /// At most one write.
    pub(super) writing: JoinSet<Written>,
    receipt: Receipt,
    /// When the last write ended; `None` if the next is due at once.
    last: Option<Instant>,
}

/// Adds the answers of the batch's jobs. A job whose answers cannot all be read yet waits for the next.
async fn read_answers(shared: &Shared, batch: &mut Batch) {
    for job in batch
        .jobs
        .iter_mut()
        .filter(|it| !it.answer_keys.is_empty())
    {
        let Ok(records) = answers::stored(shared, job.answer_keys.clone()).await else {
            break;
        };
        job.answers = records;
    }
    batch
        .jobs
        .retain(|it| it.answers.len() == it.answer_keys.len());
}

impl EventLoop {
    /// The time until the next write, unless one is under way.
    pub(super) fn archive_delay(&self) -> Option<Duration> {
        let history = self.shared.history.as_ref();
        let has_failed = history.is_some_and(|it| it.failure.lock().is_some());
        let is_busy = has_failed || self.shared.read(Queue::has_history_work);
        let interval = if is_busy { INTERVAL } else { IDLE_INTERVAL };
        let delay = self
            .archiver
            .last
            .map(|it| interval.saturating_sub(it.elapsed()));
        (self.loaded && self.archiver.writing.is_empty()).then(|| delay.unwrap_or_default())
    }

    /// Starts the next write if it is due.
    pub(super) fn archive(&mut self) {
        if self.archive_delay() != Some(Duration::ZERO) {
            return;
        }
        let Some(history) = self.shared.history.as_ref().map(Arc::clone) else {
            return self.prune(false);
        };
        let mut batch = self
            .shared
            .change(|queue| queue.history_batch(&self.unstored));
        let (shared, last) = (Arc::clone(&self.shared), self.archiver.receipt);
        self.archiver.writing.spawn(async move {
            read_answers(&shared, &mut batch).await;
            let written = history.write(&batch, last).await;
            (batch, written)
        });
    }

    pub(super) fn archived(&mut self, (batch, written): Written) {
        let Some(history) = self.shared.history.as_ref().map(Arc::clone) else {
            return;
        };
        let (database, mut failure) = (&history.database, history.failure.lock());
        self.archiver.last = Some(Instant::now());
        let receipt = match written {
            Ok(receipt) => receipt,
            Err(error) => {
                let last = failure.take();
                if last
                    .as_ref()
                    .is_none_or(|it| it.1.to_string() != error.to_string())
                {
                    tracing::warn!(%database, %error, "cannot write to the history database; ended jobs stay in the queue");
                }
                *failure = Some((last.map_or_else(|| self.shared.now(), |it| it.0), error));
                return;
            }
        };
        if failure.take().is_some() {
            tracing::info!(%database, "the history database works again");
        }
        drop(failure);
        self.archiver.receipt = receipt;
        if receipt.has_lost_writes {
            tracing::warn!(%database, "the history database has lost writes; writing the recent jobs again");
            self.shared.change(Queue::archive_again);
        } else {
            self.shared.change(|queue| queue.archived(&batch));
            self.prune(batch.has_more);
        }
    }

    /// Writes all jobs of a framework that has been removed, the unfinished ones as cancelled. If that
    /// fails, the next framework of this name does it from their copies.
    pub(super) async fn archive_removed(&mut self) {
        let Some(history) = self.shared.history.as_ref().map(Arc::clone) else {
            return;
        };
        if let Some(Ok(written)) = self.archiver.writing.join_next().await {
            self.archived(written);
        }
        let now = self.shared.now();
        self.shared.change(|queue| queue.cancel_all(now));
        loop {
            let batch = self
                .shared
                .change(|queue| queue.history_batch(&self.unstored));
            let (written, has_more) = (
                history.write(&batch, self.archiver.receipt).await,
                batch.has_more,
            );
            let is_done = written
                .as_ref()
                .map_or(true, |it| !has_more && !it.has_lost_writes);
            self.archived((batch, written));
            if is_done {
                return;
            }
        }
    }

    fn prune(&mut self, has_more: bool) {
        let now = self.read_clock();
        let has_more = self.shared.change(|queue| queue.prune(now)) || has_more;
        self.archiver.last = (!has_more).then(Instant::now);
    }
}
