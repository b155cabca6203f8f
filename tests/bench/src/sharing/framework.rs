//! The framework of one role in the sharing benchmark: submits each job on schedule and reports
//! when it ran.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mete_model::TaskPhase;
use mete_sdk::{Claim, Framework, Offers, Result, Session, TaskSpec, TaskUpdate};
use tokio::sync::mpsc::Sender;

use super::baseline::{Execution, Job};
use super::load::{claim, members};

/// A job has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Completion {
    pub(super) role: usize,
    /// Its index among the role's jobs.
    pub(super) number: usize,
    /// When it ran, relative to the start of the benchmark; `None` if it was evicted.
    pub(super) ran: Option<Execution>,
}

#[derive(Debug)]
pub(super) struct RoleFramework {
    role: usize,
    with_racks: bool,
    jobs: Vec<JobProgress>,
    /// Index of the next job to submit.
    next: usize,
    began: Arc<OnceLock<Instant>>,
    completions: Sender<Completion>,
}

#[derive(Debug)]
struct JobProgress {
    job: Job,
    /// Tasks that have not ended.
    left: u32,
    started: Option<u64>,
    is_evicted: bool,
}

impl RoleFramework {
    /// `jobs` are sorted by submission time, which counts from `began`. Ended jobs are sent to
    /// `completions`.
    pub(super) fn new(
        (role, jobs): (usize, &[Job]),
        with_racks: bool,
        began: Arc<OnceLock<Instant>>,
        completions: Sender<Completion>,
    ) -> Self {
        let jobs = jobs.iter().map(|job| JobProgress {
            job: *job,
            left: members(job, with_racks),
            started: None,
            is_evicted: false,
        });
        Self {
            role,
            with_racks,
            jobs: jobs.collect(),
            next: 0,
            began,
            completions,
        }
    }

    /// Milliseconds since the beginning; `None` before it.
    fn now(&self) -> Option<u64> {
        let elapsed = self.began.get()?.elapsed();
        Some(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The number in the name of a claim, or of one of its tasks: `j17`, `j17-1-5`.
fn number(name: &str) -> Option<usize> {
    name.split('-').next()?.strip_prefix('j')?.parse().ok()
}

impl Framework for RoleFramework {
    async fn tick(&mut self, session: &Session) -> Result<()> {
        let Some(now) = self.now() else {
            return Ok(());
        };
        let due = self.jobs.iter().enumerate().skip(self.next);
        let due = due.take_while(|(_, progress)| progress.job.at <= now);
        let claims: Vec<(String, Claim)> = due
            .map(|(number, progress)| {
                let claim = claim(number, &progress.job, self.with_racks);
                (format!("j{number}"), claim)
            })
            .collect();
        if claims.is_empty() {
            return Ok(());
        }
        let wanted = claims.iter();
        let wanted = wanted.map(|(name, claim)| (name.as_str(), claim.clone()));
        session.want_all(wanted).await?;
        self.next += claims.len();
        Ok(())
    }

    async fn offers(&mut self, _session: &Session, offers: &mut Offers) -> Result<()> {
        for claim in offers.claims() {
            let Some(progress) = number(claim.as_str()).and_then(|number| self.jobs.get(number))
            else {
                continue;
            };
            let runtime = Duration::from_millis(progress.job.runtime);
            let spec = TaskSpec::command(claim.as_str(), ["simulated"]).fake(runtime, 0);
            for slot in offers.take_gang(claim.as_str()) {
                offers.launch(slot, spec.clone());
            }
        }
        Ok(())
    }

    async fn update(&mut self, _session: &Session, update: TaskUpdate) -> Result<()> {
        let now = self.now().unwrap_or(0);
        let number = number(update.task.as_str()).unwrap_or(usize::MAX);
        let Some(progress) = self.jobs.get_mut(number) else {
            return Ok(());
        };
        if update.phase < TaskPhase::Running {
            return Ok(());
        }
        let started = *progress.started.get_or_insert(now);
        if !update.phase.is_terminal() {
            return Ok(());
        }
        progress.is_evicted |= update.phase != TaskPhase::Finished;
        progress.left = progress.left.saturating_sub(1);
        if progress.left == 0 {
            let ended = now;
            let ran = (!progress.is_evicted).then_some(Execution { started, ended });
            let role = self.role;
            // The receiver is gone if the benchmark has timed out.
            let _ = self
                .completions
                .send(Completion { role, number, ran })
                .await;
        }
        Ok(())
    }
}
