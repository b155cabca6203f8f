//! Loads the queue from the store, and follows how full the store is.

use std::sync::Arc;
use std::time::Duration;

use mete_sdk::{Code, Connected, Error, Result, RunInfo};

use super::{ANSWER_TIMEOUT, EventLoop, Iteration};
use crate::queue::mail::spool;
use crate::records::task_records;
use crate::records::{self, Jobs};
use crate::shared::recovery::Recovery;
use crate::shared::{Shared, blocked_owners};

const USAGE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the queue's knowledge of the store's size and limit current.
pub(super) async fn follow_usage(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(USAGE_INTERVAL).await;
        if let Ok(usage) = shared.session.store().usage().await {
            shared.change(|queue| queue.set_store_bytes((usage.used_bytes, usage.limit_bytes)));
        }
    }
}

/// Runs work that grows with the queue on another thread. The event loop shares its task with the
/// listener, which could otherwise accept no client meanwhile.
async fn off_loop<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(Error::handler)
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
        let recovery = Arc::new(Recovery {
            runs: connected.snapshot.runs,
            lost_nodes: self.lost_nodes,
            limits: self.limits,
        });
        self.shared.begin_loading(Arc::clone(&recovery));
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
        let blocked = blocked_owners::at_load(&self.shared, &jobs).await;
        let mail = self.shared.stored(spool::PREFIX).await?;
        let (count, now) = (jobs.len(), self.read_clock());
        let mut fresh = recovery.empty_queue(&self.shared, blocked);
        fresh
            .mails
            .set_enabled(self.shared.settings.mail.program.is_some());
        fresh.mails.spool.load(mail);
        fresh.set_history(self.shared.history.is_some(), retained.removed_until);
        fresh.number_after(retained.last_number);
        let (shared, known) = (Arc::clone(&self.shared), Arc::clone(&recovery));
        iteration.kills = off_loop(move || {
            shared.change(|queue| {
                fresh.set_policy(Arc::clone(queue.policy.current()));
                jobs.into_iter().for_each(|job| fresh.insert(job));
                fresh.set_store_bytes((usage.used_bytes, usage.limit_bytes));
                fresh.record_prices(now);
                *queue = fresh;
                queue.recover(&known.runs, |run| shared.session.started(run), now)
            })
        })
        .await?;
        self.adopt_claims();
        self.load_restore().await?;
        let now = self.shared.now();
        self.shared
            .change(|queue| recovery.note_suspensions(queue, &self.session, now));
        Box::pin(self.load_idle_warnings(&recovery.runs)).await;
        let (shared, now) = (Arc::clone(&self.shared), self.read_clock());
        let claimed = shared.claimed_jobs();
        off_loop(move || shared.change(|queue| queue.resume(&claimed, now))).await?;
        self.shared.end_loading();
        self.loaded = true;
        tracing::info!(
            jobs = count,
            runs = recovery.runs.len(),
            "loaded the job queue from the store"
        );
        Ok(())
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
        let stored = self.shared.stored("job/").await?;
        let decode = move || {
            let jobs = records::read(&stored).map_err(Error::handler)?;
            Ok::<_, Error>((records::unused_payloads(&jobs, &stored), jobs))
        };
        let (unused, mut jobs) = off_loop(decode).await??;
        self.unwritten.deletes.extend(unused);
        let ended = self.shared.stored("ended/").await?;
        for (key, why) in records::read_ended(&mut jobs, &ended) {
            let name = String::from_utf8_lossy(&key);
            tracing::warn!(%name, why, "deleting an unusable stored record of ended elements");
            self.unwritten.deletes.push(key);
        }
        let input = self.shared.stored(task_records::INPUT).await?;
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
}
