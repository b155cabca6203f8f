//! The limits on the queue's size, in jobs and in bytes of the masters' store.

use std::collections::BTreeMap;

use mete_jobs::limits::MAX_JOBS;
use mete_proto::batch::v1::GetQueueStatusResponse;
use mete_sdk::Code;
use mete_sdk::model::Bytes;
use mete_sdk::model::policy::Scope;

use crate::job::Job;
use crate::job::payload::Hash;
use crate::refused::Refused;

/// The store's limit until the masters have named it.
const STORE_BYTES: u64 = 512 << 20;

// Percentages of the store's limit. The rest is for the states and outputs of admitted jobs.
/// The unfinished jobs of one user.
const USER_PERCENT: u64 = 35;
/// All unfinished jobs.
const UNFINISHED_PERCENT: u64 = 70;
/// Above this, ended jobs leave early.
const CROWDED_PERCENT: u64 = 75;
/// Above this, no job is admitted.
const FULL_PERCENT: u64 = 85;

/// The size of the queue. An array counts as one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Jobs that have not ended.
    pub max_jobs: usize,
    /// Those of one user; `None` = half of `max_jobs`.
    pub max_jobs_per_user: Option<usize>,
    /// Waiting jobs that the masters consider at a time.
    pub depth: usize,
    /// Ended jobs that stay in the masters' store.
    pub recent_jobs: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_jobs: MAX_JOBS,
            max_jobs_per_user: None,
            depth: 1_000,
            recent_jobs: 10_000,
        }
    }
}

impl Limits {
    fn per_user(&self) -> usize {
        self.max_jobs_per_user.unwrap_or(self.max_jobs.div_ceil(2))
    }
}

/// What unfinished jobs take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    jobs: usize,
    bytes: u64,
}

#[derive(Debug)]
pub(super) struct Capacity {
    pub(super) limits: Limits,
    store_limit: u64,
    /// The records of all jobs.
    record_bytes: u64,
    /// What else the store held when it was last measured, besides payloads.
    other_bytes: u64,
    unfinished: Usage,
    users: BTreeMap<String, Usage>,
    /// Unfinished jobs by role.
    roles: BTreeMap<String, usize>,
    /// The unfinished jobs of each payload, and the user of the first, who is charged for it.
    payloads: BTreeMap<Hash, (usize, String)>,
}

impl Default for Capacity {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            store_limit: STORE_BYTES,
            record_bytes: 0,
            other_bytes: 0,
            unfinished: Usage::default(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            payloads: BTreeMap::new(),
        }
    }
}

impl Capacity {
    /// Takes the masters' figures: the bytes in use, and their limit.
    pub(super) fn measure(&mut self, (used, limit): (u64, u64), payload_bytes: u64) {
        self.store_limit = limit;
        self.other_bytes = used.saturating_sub(self.record_bytes + payload_bytes);
    }

    pub(super) fn share(&self, percent: u64) -> u64 {
        self.store_limit / 100 * percent
    }

    fn store_bytes(&self, payload_bytes: u64) -> u64 {
        self.record_bytes + self.other_bytes + payload_bytes
    }

    pub(super) fn is_crowded(&self, payload_bytes: u64) -> bool {
        self.store_bytes(payload_bytes) > self.share(CROWDED_PERCENT)
    }

    /// Checks that a new job fits.
    pub(super) fn check(&self, job: &Job, payload_bytes: u64) -> Result<(), Refused> {
        let payloads = job.shared.payloads.iter();
        let uncharged = payloads.filter(|it| !self.payloads.contains_key(&it.hash));
        let bytes = job.stored_bytes + uncharged.map(|it| it.stored_bytes()).sum::<u64>();
        let (user, max_jobs) = (&job.spec.user, self.limits.max_jobs);
        let own = self.users.get(user).copied().unwrap_or_default();
        if own.jobs >= self.limits.per_user() {
            let detail = format!(
                "user '{user:.128}' has {} unfinished jobs, and queue.max_jobs_per_user allows {}; \
                 wait until some have ended, or submit an array",
                own.jobs,
                self.limits.per_user()
            );
            return Err(Refused::policy(
                &Scope::CLUSTER,
                "max_jobs_per_user",
                detail,
            ));
        }
        if self.unfinished.jobs >= max_jobs {
            let detail = format!("the queue is full ({max_jobs} jobs); wait until some have ended");
            return Err(Refused::new(Code::Busy, detail));
        }
        let (who, percent, advice) = if own.bytes + bytes > self.share(USER_PERCENT) {
            let advice = "wait until some have ended, or submit with a smaller environment";
            ("your unfinished jobs", USER_PERCENT, advice)
        } else if self.unfinished.bytes + bytes > self.share(UNFINISHED_PERCENT) {
            let advice = "wait until some have ended";
            ("the unfinished jobs", UNFINISHED_PERCENT, advice)
        } else if self.store_bytes(payload_bytes) + bytes > self.share(FULL_PERCENT) {
            let advice =
                "ended jobs leave it once they are in the history database; see mete status";
            ("all jobs", FULL_PERCENT, advice)
        } else {
            return Ok(());
        };
        let limit = Bytes(self.share(percent) >> 20 << 20);
        let detail = format!("{who} may take {limit} of the queue's store, and no more; {advice}");
        Err(Refused::new(Code::StoreFull, detail))
    }

    pub(super) fn add_job(&mut self, job: &Job) {
        self.record_bytes += job.stored_bytes;
    }

    pub(super) fn remove_job(&mut self, job: &mut Job) {
        self.release(job);
        self.record_bytes -= job.stored_bytes;
        let freed = (job.answered + job.details.bytes()) as u64;
        self.other_bytes = self.other_bytes.saturating_sub(freed);
    }

    /// Counts a job for as long as it has not ended.
    pub(super) fn update(&mut self, job: &mut Job) {
        if job.is_over() {
            self.release(job);
        } else if !std::mem::replace(&mut job.is_charged, true) {
            let mut bytes = job.stored_bytes;
            for payload in &job.shared.payloads {
                let (jobs, _) = self.payloads.entry(payload.hash).or_insert_with(|| {
                    bytes += payload.stored_bytes();
                    (0, job.spec.user.clone())
                });
                *jobs += 1;
            }
            let own = self.users.entry(job.spec.user.clone()).or_default();
            for usage in [own, &mut self.unfinished] {
                usage.jobs += 1;
                usage.bytes += bytes;
            }
            *self.roles.entry(job.spec.role.clone()).or_default() += 1;
        }
    }

    /// Stops counting a job as unfinished.
    pub(super) fn release(&mut self, job: &mut Job) {
        if !std::mem::take(&mut job.is_charged) {
            return;
        }
        self.refund(&job.spec.user, 1, job.stored_bytes);
        for payload in &job.shared.payloads {
            if let Some((jobs @ 2.., _)) = self.payloads.get_mut(&payload.hash) {
                *jobs -= 1;
            } else if let Some((_, payer)) = self.payloads.remove(&payload.hash) {
                self.refund(&payer, 0, payload.stored_bytes());
            }
        }
        if let Some(jobs @ 2..) = self.roles.get_mut(&job.spec.role) {
            *jobs -= 1;
        } else {
            self.roles.remove(&job.spec.role);
        }
    }

    fn refund(&mut self, user: &str, jobs: usize, bytes: u64) {
        let own = self.users.get_mut(user);
        for usage in own.into_iter().chain([&mut self.unfinished]) {
            usage.jobs -= jobs;
            usage.bytes -= bytes;
        }
        if self.users.get(user) == Some(&Usage::default()) {
            self.users.remove(user);
        }
    }

    /// The users with unfinished jobs.
    pub(super) fn users(&self) -> impl Iterator<Item = &String> {
        self.users.iter().filter(|it| it.1.jobs > 0).map(|it| it.0)
    }

    /// The roles with unfinished jobs.
    pub(super) fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    pub(super) fn status(&self, payload_bytes: u64) -> GetQueueStatusResponse {
        GetQueueStatusResponse {
            jobs: self.unfinished.jobs as u64,
            max_jobs: self.limits.max_jobs as u64,
            max_jobs_per_user: self.limits.per_user() as u64,
            job_bytes: self.unfinished.bytes,
            max_job_bytes: self.share(UNFINISHED_PERCENT),
            store_bytes: self.store_bytes(payload_bytes),
            max_store_bytes: self.share(FULL_PERCENT),
            ..GetQueueStatusResponse::default()
        }
    }
}
