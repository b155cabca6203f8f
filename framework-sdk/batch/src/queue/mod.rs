//! The job queue: a pure state machine. It consumes commands, statuses and the time, and produces
//! store writes, demand, launches and kills.
//!
//! The caller must store what `Queue::take_writes` returns before it answers a submit or
//! acknowledges a status. After a crash between the two, the status is delivered again, and
//! applying it twice changes nothing.
//!
//! `Queue` is composed of parts that own their state and never call back into it. Its methods are the
//! transitions that span several parts: submission here, and the others in the submodules. What
//! concerns one part is a method of that part, and what only reads jobs takes the `JobTable`.

mod activity;
mod alter;
mod attempts;
mod avoidance;
mod blocking;
mod bulk;
mod capacity;
mod check;
mod checkpoints;
mod clock;
mod companions;
mod conditions;
mod confirm;
mod costs;
mod decisions;
mod demand;
mod detail_budget;
mod end_rules;
mod ended;
mod failures;
mod forecast;
mod gang;
mod gang_ends;
mod holds;
pub(crate) mod mail;
mod marks;
mod needs;
pub(crate) mod outages;
mod payloads;
mod policy;
mod queued;
mod recover;
mod restore;
mod retention;
pub mod simulated;
mod suspensions;
mod tasks;
mod unfinished;
mod unreachable;
mod warnings;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use alter::{
    Alteration, is_move, is_resize, spec_for_hook, time_limit_targets, unreachable_node,
};
pub(crate) use blocking::aftercorr_reason;
pub use capacity::Limits;
pub(crate) use check::{check_job, check_launch};
pub(crate) use companions::companions;
pub(crate) use conditions::{drop_unknown, needed_jobs, resolve, would_block};
use mete_proto::batch::v1 as wire;
use mete_sdk::RunId;
use mete_sdk::model::Timestamp;
use mete_sdk::model::quota::TicketId;
pub(crate) use policy::Requester;
pub(crate) use restore::{NUMBERS_KEY, awaits_end};
pub(crate) use suspensions::{RunLimits, suspension_limits, suspension_signals};
pub use unreachable::LostNodes;
pub(crate) use warnings::{Signal, user_signals};
pub(crate) use window::Outlook;

use crate::allocation::split_run;
use crate::job::input::Input;
use crate::job::outbox::Outbox;
use crate::job::pending::Pending;
use crate::job::table::JobTable;
use crate::job::{Job, Ownership};
pub(crate) use crate::launch::Start;
use crate::records;
use crate::records::dirty::DirtyRecords;
use crate::refused::Refused;
use crate::sessions::{Sessions, reuse};

/// The part of the store's limit that evicted details may take while they wait for the database.
const EVICTED_PERCENT: u64 = 12;

/// An accepted job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Submitted {
    pub number: u64,
    pub name: String,
    pub elements: usize,
    /// False if the idempotency key matched an existing job.
    pub fresh: bool,
}

impl Submitted {
    fn of(job: &Job, fresh: bool) -> Self {
        Self {
            number: job.number,
            name: job.name.clone(),
            elements: job.elements.len(),
            fresh,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    jobs: JobTable,
    payloads: payloads::Payloads,
    capacity: capacity::Capacity,
    pub(crate) ended_jobs: ended::EndedJobs,
    copies: unfinished::UnfinishedCopies,
    window: window::Window,
    /// Includes every job with running elements, unless they run in a session.
    started: BTreeSet<u64>,
    /// The time of the last tick.
    now: Timestamp,
    pending: Pending,
    pub(crate) avoidance: avoidance::Avoidance,
    conditions: conditions::Conditions,
    blocked_owners: blocking::BlockedOwners,
    gangs: gang::Gangs,
    pub(crate) endings: companions::Endings,
    sessions: Sessions,
    pub(crate) policy: policy::SitePolicy,
    warnings: warnings::Warnings,
    pub(crate) mails: mail::Mails,
    details: detail_budget::DetailBudget,
    lost_nodes: LostNodes,
    /// When the queue was loaded, unless the clock has been stepped since.
    loaded_at: Option<Timestamp>,
    pub(crate) restore: restore::Restore,
    dirty: DirtyRecords,
    outbox: Outbox,
    /// The caller verifies the user of each new job.
    is_secure: bool,
    /// The elements that have ended since the queue was loaded, by role and state.
    pub(crate) ended: BTreeMap<(String, crate::job::element::State), u64>,
    pub(crate) activity: activity::Activity,
}

impl Queue {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// A queue for looking up jobs of the history database.
    pub(crate) fn of_archived(jobs: records::Jobs) -> Self {
        let mut queue = Self::new();
        jobs.into_iter().for_each(|job| queue.jobs.insert(job));
        queue
    }

    /// Increases with each change that watchers can see.
    pub(crate) fn revision(&self) -> u64 {
        self.outbox.revision()
    }

    /// All jobs, oldest first.
    pub(crate) fn jobs(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.values()
    }

    pub(crate) fn table(&self) -> &JobTable {
        &self.jobs
    }

    /// Makes new jobs get numbers above `last`.
    pub(crate) fn number_after(&mut self, last: u64) {
        self.jobs.skip_to(last);
    }

    /// A job by its id, its name, or a unique prefix.
    ///
    /// # Errors
    /// `NOT_FOUND`, or `AMBIGUOUS` with candidates.
    pub(crate) fn find(&self, name: &str) -> Result<&Job, Refused> {
        self.jobs.find(name)
    }

    /// The job that a user has submitted with this idempotency key.
    pub(crate) fn by_key(&self, user: &str, key: &str) -> Option<&Job> {
        self.jobs
            .by_key(if self.is_secure { user } else { "" }, key)
    }

    /// Validates a spec against the open sessions, and fills in what it inherits from its own.
    pub(crate) fn join_session(
        &self,
        spec: &mut wire::JobSpec,
        input: &Input,
    ) -> Result<(), Refused> {
        self.sessions.admit(&self.jobs, spec, input)
    }

    /// Adds a job. Repeating an idempotency key returns the same job.
    ///
    /// # Errors
    /// `INVALID` with the field, `BUSY` or `STORE_FULL` when the queue is full, or `POLICY` for a
    /// limit on a user's jobs.
    pub(crate) fn submit(
        &mut self,
        spec: wire::JobSpec,
        key: String,
        now: Timestamp,
    ) -> Result<Submitted, Refused> {
        self.submit_with(spec, Input::default(), key, now)
    }

    /// Like [`Queue::submit`], with input for the tasks of a session.
    ///
    /// # Errors
    /// As [`Queue::submit`]; `ALREADY_TERMINAL` if the session has ended or is draining.
    pub(crate) fn submit_with(
        &mut self,
        mut spec: wire::JobSpec,
        input: Input,
        key: String,
        now: Timestamp,
    ) -> Result<Submitted, Refused> {
        if let Some(job) = self.by_key(&spec.user, &key) {
            return Ok(Submitted::of(job, false));
        }
        self.join_session(&mut spec, &input)?;
        let mut job = check_job(spec, key, self.jobs.next_number(), now)?;
        job.input = input;
        if self.is_secure {
            job.verify();
        }
        resolve(&self.jobs, &mut job)?;
        job.admit_under(self.policy.current());
        if let Some(session) = self
            .jobs
            .number_of(&job.spec.in_session)
            .and_then(|it| self.jobs.get(&it))
        {
            job.admitted = session.admitted;
        }
        self.policy.queued.check_job(&job, queued::live(&job))?;
        let executors = (job.spec.reuse > 0).then(|| reuse::session_spec(&job));
        self.payloads.share(&mut job);
        job.stored_bytes = records::stored_bytes(&job);
        self.capacity.check(&job, self.payloads.bytes())?;
        if let Some(executors) = executors {
            let session = self.submit(executors, String::new(), now)?;
            // Number the job after its session, so that the session is stored and read first.
            job.number = self.jobs.next_number();
            job.name = format!("{}-{}", job.spec.name, job.number);
            job.spec.in_session = session.name;
            // Executors are charged, their tasks are not.
            job.spec.shape = None;
        }
        self.dirty.add_job(job.number);
        for payload in self.payloads.unknown(&job) {
            self.dirty.mark_payload(payload, true);
        }
        self.activity.count_submission(&job);
        let submitted = Submitted::of(&job, true);
        self.insert(Box::new(job));
        Ok(submitted)
    }

    /// Adds a job that is new or was read from the store.
    pub(crate) fn insert(&mut self, mut job: Box<Job>) {
        if !self.is_secure {
            job.ownership = Ownership::Open;
        } else if job.ownership == Ownership::Open {
            job.ownership = Ownership::Claimed;
        }
        let number = job.number;
        job.policy = Arc::clone(self.policy.current());
        self.policy.queued.reset(&job);
        self.pending.add_job(&job);
        self.details.add_job(&job);
        self.conditions.add(&job);
        self.payloads.add_job(&job);
        self.capacity.add_job(&job);
        self.avoidance.outages.submitted(&job);
        self.jobs.insert(job);
        self.copies.mark(number);
        self.track(number);
        self.sessions.register(&self.jobs, &mut self.outbox, number);
        self.conditions.replay_parents(&self.jobs, number);
        self.outbox.touch(number);
        self.outbox.bump_revision();
    }

    /// Updates what depends on whether a job has ended.
    fn track(&mut self, number: u64) {
        self.jobs.index_name(number);
        if let Some(job) = self.jobs.get_mut(&number) {
            self.capacity.update(job);
            self.ended_jobs
                .update(job, job.ended.filter(|_| job.is_over()));
        }
    }

    /// Removes a job from all parts. Its own records are left to the caller.
    fn remove(&mut self, number: u64) -> Option<Box<Job>> {
        let mut job = self.jobs.remove(number)?;
        self.pending.forget_job(number);
        self.gangs.forget(number);
        self.policy.queued.remove(number);
        self.conditions.remove(number, &job.depends);
        self.details.remove_job(&job);
        self.capacity.remove_job(&mut job);
        self.ended_jobs.remove(number);
        self.window.remove(number);
        self.started.remove(&number);
        self.payloads.remove_job(&job);
        for payload in self.payloads.unknown(&job) {
            self.dirty.mark_payload(payload, false);
        }
        Some(job)
    }

    /// The users with unfinished jobs.
    pub(crate) fn owners(&self) -> BTreeSet<String> {
        self.capacity.users().cloned().collect()
    }

    /// The roles with unfinished jobs.
    pub(crate) fn roles(&self) -> BTreeSet<String> {
        self.capacity.roles().cloned().collect()
    }

    /// How full the queue is, and what it has done.
    pub(crate) fn status(&self) -> wire::GetQueueStatusResponse {
        wire::GetQueueStatusResponse {
            backlog: self.window.backlog() as u64,
            unarchived: self.ended_jobs.unarchived() as u64,
            activity: Some(self.activity.report(&self.ended)),
            ..self.capacity.status(self.payloads.bytes())
        }
    }

    pub(crate) fn set_limits(&mut self, limits: Limits) {
        self.capacity.limits = limits;
    }

    /// Takes the masters' figures: the bytes in use, and their limit.
    pub(crate) fn set_store_bytes(&mut self, usage: (u64, u64)) {
        self.capacity.measure(usage, self.payloads.bytes());
        let max = self.capacity.share(EVICTED_PERCENT);
        self.ended_jobs.limit_evicted(max);
    }

    /// Runs everything that is due: conditions, gang timeouts, backoff, warning signals and
    /// sessions. Returns the time of the next timer.
    pub(crate) fn tick(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.now = now;
        let timers = [
            self.follow_outages(now),
            self.evaluate_conditions(now),
            self.gangs.expire(&self.jobs, &mut self.outbox, now),
            self.avoidance.tick(&mut self.outbox, now),
            self.pending.release(&mut self.outbox, now),
            self.warnings
                .queue_due(&mut self.jobs, &mut self.dirty, now),
            self.mails.remind(&mut self.jobs, &mut self.dirty, now),
            self.maintain_sessions(now),
        ];
        timers.into_iter().flatten().min()
    }

    /// Removes a job that could not be stored and was therefore never acknowledged.
    pub(crate) fn withdraw(&mut self, number: u64) {
        if let Some(job) = self.remove(number) {
            self.pending.withdraw_job(number);
            self.dirty.withdraw_job(&job);
        }
    }

    /// The records to write and delete since the last call.
    pub(crate) fn take_writes(&mut self) -> records::Writes {
        self.dirty.jobs().for_each(|it| self.copies.mark(it));
        let answers = self.sessions.take_answers(&mut self.jobs);
        let mut writes = self.dirty.take(&self.jobs, answers);
        writes.puts.extend(self.restore.take_record(&self.jobs));
        writes.puts.append(&mut self.mails.spool.writes.puts);
        writes.deletes.append(&mut self.mails.spool.writes.deletes);
        writes
    }

    /// Whether all of a job's answers have been handed out for storing.
    pub(crate) fn has_all_answers(&self, job: &Job) -> bool {
        self.sessions.has_all_answers(job)
    }

    /// The runs to kill since the last call.
    pub(crate) fn take_kills(&mut self) -> Vec<RunId> {
        self.outbox.take_kills()
    }

    /// The warning signals that have become due since the last call.
    pub(crate) fn take_signals(&mut self) -> Vec<Signal> {
        self.warnings.take_signals()
    }

    /// The jobs whose claim or task spec has changed since the last call.
    pub(crate) fn take_changed_specs(&mut self) -> BTreeSet<String> {
        self.avoidance
            .update_avoided(&mut self.jobs, &self.pending, &mut self.outbox);
        let names = self.outbox.take_changed_specs();
        for name in &names {
            if let Some(number) = self.jobs.number_of(name) {
                self.reconsider(number);
            }
        }
        names
    }

    /// Schedules warnings for the victims of a preemption, and drains the executors among them.
    pub(crate) fn evicted_at(
        &mut self,
        runs: &[RunId],
        deadline: Timestamp,
        because: &str,
        now: Timestamp,
    ) {
        let firsts: Vec<RunId> = runs.iter().map(|run| split_run(run).0).collect();
        self.warnings.evicted_at(
            &mut self.jobs,
            &mut self.dirty,
            &firsts,
            deadline,
            because,
            now,
        );
        self.sessions.drain_executors(&self.jobs, runs);
    }

    /// Cancels the warnings of a ticket's earlier victims that are not among `runs`.
    pub(crate) fn spare_others(&mut self, ticket: TicketId, runs: &[RunId]) {
        self.warnings.spare_others(&self.jobs, ticket, runs);
    }

    /// Must be called before any job is added.
    pub(crate) fn set_secure(&mut self, is_secure: bool) {
        self.is_secure = is_secure;
    }

    pub(crate) fn set_lost_nodes(&mut self, policy: LostNodes) {
        self.lost_nodes = policy;
    }
}
