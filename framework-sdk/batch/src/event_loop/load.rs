//! Loads the queue from the store, and follows how full the store is.

use std::sync::Arc;
use std::time::Duration;

use mete_sdk::{Code, Connected, Error, Result, RunInfo};

use super::allocations::job_of;
use super::{ANSWER_TIMEOUT, EventLoop, Iteration, blocked_owners};
use crate::queue::Queue;
use crate::queue::mail::spool;
use crate::records::task_records;
use crate::records::{self, Jobs};
use crate::shared::Shared;

const USAGE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the queue's knowledge of the store's size and limit current.
pub(super) async fn follow_usage(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(USAGE_INTERVAL).await;
        if let Ok(usage) = shared.session.store().usage().await {
            shared.change(|queue| queue.set_store_usage(usage));
        }
    }
}

impl EventLoop {
    /// On the first connection, loads the queue from the store and reconciles it with the runs.
    pub(super) async fn connected(
        &mut self,
        connected: Connected,
        iteration: &mut Iteration,
    ) -> Result<()> {
        if self.loaded {
            let now = self.read_clock();
            self.shared.change(|queue| queue.avoidance.reconnected(now));
            return Ok(());
        }
        tokio::select! {
            () = self.shared.site.loaded() => {}
            () = self.shared.closed() => return Err(self.session.closed().unwrap_or(Error::Closed)),
        }
        let jobs = Box::pin(self.load_jobs()).await?;
        let retained = Box::pin(self.load_retained(&jobs)).await?;
        let usage = Box::pin(self.session.store().usage()).await?;
        if jobs
            .iter()
            .any(|job| job.spec.slurm.is_some() && !job.is_over())
        {
            // Launches look up GPU numbers in it, but can do without.
            drop(tokio::time::timeout(ANSWER_TIMEOUT, self.shared.inventory.refresh()).await);
        }
        let owners = blocked_owners::owners(jobs.iter().map(Box::as_ref));
        let blocked = blocked_owners::at_load(&self.shared, owners).await;
        let mail = self.stored(spool::PREFIX).await?;
        let count = jobs.len();
        let runs = connected.snapshot.runs;
        let framework = self.session.framework_id().unwrap_or_default();
        let now = self.read_clock();
        iteration.kills = self.shared.change(|queue| {
            let mut fresh = Queue::new();
            fresh.set_secure(self.shared.credentials.is_some());
            fresh.set_blocked_owners(blocked);
            fresh.set_lost_nodes(self.lost_nodes);
            fresh.set_limits(self.limits);
            fresh
                .mails
                .set_enabled(self.shared.settings.mail.program.is_some());
            fresh.mails.spool.load(mail);
            fresh.set_history(self.shared.history.is_some(), retained.removed_until);
            fresh.set_policy(Arc::clone(queue.policy.current()));
            fresh.number_after(retained.last_number);
            for job in jobs {
                fresh.insert(job);
            }
            fresh.set_store_usage(usage);
            fresh.record_prices(now);
            *queue = fresh;
            queue.recover(&runs, |run| self.session.started(run), now)
        });
        self.adopt_claims();
        self.load_restore().await?;
        self.load_suspensions(&runs);
        Box::pin(self.load_idle_warnings(&runs)).await;
        let claims = self.session.claims();
        let claimed = claims.iter().map(|it| job_of(it.claim.id.as_str()));
        let now = self.read_clock();
        self.shared
            .change(|queue| queue.resume(&claimed.collect(), now));
        self.shared.ready(framework);
        self.loaded = true;
        tracing::info!(
            jobs = count,
            runs = runs.len(),
            "loaded the job queue from the store"
        );
        Ok(())
    }

    /// Records the suspensions whose statuses an earlier process has acknowledged.
    fn load_suspensions(&self, runs: &[RunInfo]) {
        let now = self.shared.now();
        for (run, times) in runs
            .iter()
            .filter_map(|it| Some((&it.run, self.session.suspension(&it.run)?)))
        {
            self.shared.change(|queue| {
                queue.note_preemptions(run, times);
                if times.is_suspended() {
                    queue.update_mark(
                        run,
                        (Some(Code::Suspended), "it is suspended for other work"),
                        now,
                    );
                }
            });
        }
    }

    /// Marks the runs whose warnings of idle GPUs an earlier process has acknowledged.
    async fn load_idle_warnings(&self, runs: &[RunInfo]) -> Option<()> {
        let runs = Vec::from_iter(runs.iter().filter(|it| !it.resources.devices.is_empty()));
        let cluster = runs.first().and(self.shared.inventory.client())?;
        let (mark, now) = (
            (Some(Code::GpuIdle), "its GPUs are idle"),
            self.shared.now(),
        );
        for gpu in cluster.gpus().await.ok()?.iter().filter(|it| it.warned) {
            for it in runs
                .iter()
                .filter(|it| it.run.task.as_str() == gpu.task && it.node == gpu.node)
            {
                self.shared
                    .change(|queue| queue.update_mark(&it.run, mark, now));
            }
        }
        Some(())
    }

    /// Reads the jobs, and has the records that belong to none deleted.
    async fn load_jobs(&mut self) -> Result<Jobs> {
        let stored = self.stored("job/").await?;
        let mut jobs = records::read(&stored).map_err(Error::handler)?;
        let unused = records::unused_payloads(&jobs, &stored);
        self.unwritten.deletes.extend(unused);
        drop(stored);
        for (key, why) in records::read_ended(&mut jobs, &self.stored("ended/").await?) {
            let name = String::from_utf8_lossy(&key);
            tracing::warn!(%name, why, "deleting an unusable stored record of ended elements");
            self.unwritten.deletes.push(key);
        }
        let input = self.stored(task_records::INPUT).await?;
        let answers = self
            .session
            .store()
            .list_keys(task_records::ANSWERS)
            .await?;
        let answers = answers.into_iter().map(|record| record.key).collect();
        let unusable = task_records::read(&mut jobs, input, answers).map_err(Error::handler)?;
        self.unwritten.deletes.extend(unusable);
        Ok(jobs)
    }

    pub(super) async fn stored(&self, prefix: &str) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.session.store().list(prefix).await?.into_iter();
        Ok(records.map(|record| (record.key, record.value)).collect())
    }
}
