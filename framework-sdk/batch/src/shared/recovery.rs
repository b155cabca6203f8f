//! What a new process rebuilds its queue from, and a preview of single jobs while it does.
//!
//! Loading takes time for every job, but scripts and workflow engines mostly ask about a few. A preview
//! reads only those jobs and the ones that they depend on, and recovers them with the same code.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_sdk::model::Timestamp;
use mete_sdk::{Code, Result, RunInfo, Session};

use super::{Shared, blocked_owners};
use crate::allocation::job_of;
use crate::job::Job;
use crate::queue::{Limits, LostNodes, NUMBERS_KEY, Queue, needed_jobs};
use crate::records;

/// Each job of a preview takes its own calls, so for more the whole queue is ready sooner.
const MAX_PREVIEWED: usize = 64;

/// How far a process has come.
#[derive(Debug, Default)]
pub(crate) enum Phase {
    /// It has no snapshot of its runs or no site policy yet.
    #[default]
    Connecting,
    Loading(Arc<Recovery>),
    Loaded,
}

impl Phase {
    pub(crate) fn is_connected(&self) -> bool {
        !matches!(self, Self::Connecting)
    }

    pub(crate) fn is_loaded(&self) -> bool {
        matches!(self, Self::Loaded)
    }
}

/// What a queue is built from, besides the store.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub runs: Vec<RunInfo>,
    pub lost_nodes: LostNodes,
    pub limits: Limits,
}

impl Recovery {
    /// A queue without jobs and without a policy.
    pub(crate) fn empty_queue(&self, shared: &Shared, blocked_owners: BTreeSet<String>) -> Queue {
        let mut queue = Queue::new();
        queue.set_secure(shared.credentials.is_some());
        queue.set_blocked_owners(blocked_owners);
        queue.set_lost_nodes(self.lost_nodes);
        queue.set_limits(self.limits);
        queue
    }

    /// Records the suspensions whose statuses an earlier process has acknowledged.
    pub(crate) fn note_suspensions(&self, queue: &mut Queue, session: &Session, now: Timestamp) {
        for RunInfo { run, .. } in &self.runs {
            let Some(times) = session.suspension(run) else {
                continue;
            };
            queue.note_preemptions(run, times);
            if times.is_suspended() {
                let mark = (Some(Code::Suspended), "it is suspended for other work");
                queue.update_mark(run, mark, now);
            }
        }
    }
}

impl Shared {
    /// All stored keys and values under a prefix.
    pub(crate) async fn stored(
        &self,
        prefix: impl Into<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.session.store().list(prefix).await?.into_iter();
        Ok(records.map(|record| (record.key, record.value)).collect())
    }

    /// The names of the jobs that have a claim at the masters.
    pub(crate) fn claimed_jobs(&self) -> BTreeSet<String> {
        let claims = self.session.claims();
        let jobs = claims.iter().map(|it| job_of(it.claim.id.as_str()));
        jobs.map(str::to_owned).collect()
    }

    /// While the queue loads, a queue with the jobs that have these numbers. Returns `None` if they need
    /// the whole queue. The result is void once that is loaded, because it then writes to the store.
    pub(crate) async fn preview(&self, numbers: BTreeSet<u64>) -> Option<Queue> {
        let recovery = match &*self.phase.borrow() {
            Phase::Loading(recovery) if !numbers.is_empty() => Arc::clone(recovery),
            Phase::Connecting | Phase::Loading(_) | Phase::Loaded => return None,
        };
        let jobs = self.read_with_parents(numbers).await?;
        let mut queue = recovery.empty_queue(self, blocked_owners::at_load(self, &jobs).await);
        let policy = Arc::clone(&self.site.known.borrow().as_ref()?.policy);
        queue.set_policy(policy);
        jobs.into_iter().for_each(|job| queue.insert(job));
        let numbering = self.session.store().get(NUMBERS_KEY).await.ok()?;
        let numbering = numbering.map(|it| it.value).unwrap_or_default();
        // After a restore, results are first recalled from the nodes and the history.
        if queue.read_numbers(&numbering, self.session.restored()) {
            return None;
        }
        let now = self.now();
        queue.set_held(self.session.is_held());
        queue.record_prices(now);
        queue.recover(&recovery.runs, |run| self.session.started(run), now);
        recovery.note_suspensions(&mut queue, &self.session, now);
        queue.resume_part(&self.claimed_jobs(), now);
        Some(queue)
    }

    /// Reads jobs and, transitively, those that their state depends on.
    async fn read_with_parents(&self, mut unread: BTreeSet<u64>) -> Option<records::Jobs> {
        let mut jobs = BTreeMap::new();
        while jobs.len() + unread.len() <= MAX_PREVIEWED {
            let Some(number) = unread.pop_first() else {
                return Some(jobs.into_values().collect());
            };
            let job = self.read_job(number).await?;
            unread.extend(needed_jobs(&job)?.filter(|it| !jobs.contains_key(it)));
            jobs.insert(number, job);
        }
        None
    }

    /// Errors are left to the loading of the whole queue, which reports them.
    async fn read_job(&self, number: u64) -> Option<Box<Job>> {
        let (own, ended) = tokio::try_join!(
            self.stored(records::job_key(number)),
            self.stored(records::ended_prefix(number)),
        )
        .ok()?;
        let keys = records::payload_keys(&own.first()?.1)?;
        let payloads = self.session.store().get_all(keys).await.ok()?;
        let payloads = payloads.into_iter().flatten().map(|it| (it.key, it.value));
        let mut jobs = records::read(&payloads.chain(own).collect::<Vec<_>>()).ok()?;
        records::read_ended(&mut jobs, &ended);
        jobs.pop()
    }
}
