//! The job queue: a pure state machine. It consumes commands, statuses and the time, and produces
//! store writes, demand, launches and kills.
//!
//! The caller must store what `Queue::take_writes` returns before it answers a submit or
//! acknowledges a status. After a crash between the two, the status is delivered again, and
//! applying it twice changes nothing.
//!
//! `Queue` is composed of parts that own their state and never call back into it. The transitions
//! that span several parts are its methods: submission here, and the others in `attempts`,
//! `avoidance`, `gang_ends`, `companions`, `blocking`, `tasks`, `alter`, `confirm`, `policy` and
//! `recover`.

mod alter;
mod attempts;
mod avoidance;
mod blocking;
mod clock;
mod companions;
mod conditions;
mod confirm;
mod costs;
mod decisions;
mod detail_budget;
mod dirty;
mod end_rules;
mod failures;
mod gang;
mod gang_ends;
mod launch_check;
mod outbox;
mod overdue;
mod pending;
mod policy;
mod queued;
mod recover;
mod restore;
mod reuse;
mod sessions;
mod stuck;
mod table;
mod tasks;
mod unreachable;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use alter::Alteration;
pub(crate) use conditions::{resolve, would_block};
pub(crate) use launch_check::check_launch;
use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::model::policy::Policy;
use mete_sdk::model::quota::TicketId;
use mete_sdk::{Code, RunId};
pub(crate) use policy::Requester;
pub(crate) use restore::NUMBERS_KEY;
pub(crate) use sessions::Order;
pub use unreachable::LostNodes;
pub(crate) use warnings::{Signal, user_signals};

use crate::allocation::split_run;
use crate::input::Input;
use crate::job::{Job, Ownership};
pub(crate) use crate::launch::Start;
use crate::records;
use crate::refused::Refused;

/// Maximum number of jobs, including ended ones.
pub const MAX_JOBS: usize = 10_000;

/// How long an ended job is kept, in milliseconds.
const KEEP_ENDED: u64 = 7 * 24 * 3_600_000;
const MAX_NAME_BYTES: usize = 64;
const MAX_FULL_NAME_BYTES: usize = 1024;
/// Retries and requeues together must fit in an element's one-byte attempt count.
const MAX_RETRIES: u32 = 100;

/// Running elements of a job whose layout is planned. Each has claims, and the broker limits those.
const MAX_ALLOCATIONS: u32 = 1_000;

fn check_full_name(name: &str) -> Result<(), Refused> {
    if name.len() > MAX_FULL_NAME_BYTES || name.contains(char::is_control) {
        let detail =
            format!("a job name has at most {MAX_FULL_NAME_BYTES} bytes and no control characters");
        return Err(Refused::field("spec.full_name", detail));
    }
    Ok(())
}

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
    jobs: table::JobTable,
    pending: pending::Pending,
    avoidance: avoidance::Avoidance,
    conditions: conditions::Conditions,
    /// The users whose jobs are held because an admin has blocked them.
    blocked_owners: BTreeSet<String>,
    gangs: gang::Gangs,
    endings: companions::Endings,
    sessions: sessions::Sessions,
    policy: Arc<Policy>,
    queued: queued::Queued,
    warnings: warnings::Warnings,
    details: detail_budget::DetailBudget,
    lost_nodes: LostNodes,
    overdue: overdue::UnreachableTasks,
    /// Since when this process has run without a step of its clock. Only that time ages history.
    steady_since: Timestamp,
    /// When the queue was loaded, unless the clock has been stepped since.
    loaded_at: Option<Timestamp>,
    restore: restore::Restore,
    dirty: dirty::DirtyRecords,
    outbox: outbox::Outbox,
    /// The caller verifies the user of each new job.
    is_secure: bool,
    /// The elements that have ended since the queue was loaded, by role and state.
    pub(crate) ended: BTreeMap<(String, crate::element::State), u64>,
}

impl Queue {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Increases with each change that watchers can see.
    pub(crate) fn revision(&self) -> u64 {
        self.outbox.revision()
    }

    /// All jobs, oldest first.
    pub(crate) fn jobs(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.values()
    }

    pub(crate) fn table(&self) -> &table::JobTable {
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
    /// `INVALID` with the field, `BUSY` when the queue is full, or `POLICY` for a `queued` cap.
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
        self.prune(now);
        if self.jobs.values().len() >= MAX_JOBS {
            return Err(Refused::new(
                Code::Busy,
                format!("the queue is full ({MAX_JOBS} jobs); wait until some have ended"),
            ));
        }
        self.join_session(&mut spec, &input)?;
        let mut job = Self::check(spec, key, self.jobs.next_number(), now)?;
        job.input = input;
        if self.is_secure {
            job.verify();
        }
        resolve(&self.jobs, &mut job)?;
        job.admit_under(&self.policy);
        if let Some(session) = self
            .jobs
            .number_of(&job.spec.in_session)
            .and_then(|it| self.jobs.get(&it))
        {
            job.admitted = session.admitted;
        }
        self.queued.check_job(&job, queued::live(&job))?;
        if job.spec.reuse > 0 {
            let executors = reuse::session_spec(&job);
            let session = self.submit(executors, String::new(), now)?;
            // Number the job after its session, so that the session is stored and read first.
            job.number = self.jobs.next_number();
            job.name = format!("{}-{}", job.spec.name, job.number);
            job.spec.in_session = session.name;
            // Executors are charged, their tasks are not.
            job.spec.shape = None;
        }
        self.dirty.add_job(job.number);
        let submitted = Submitted::of(&job, true);
        self.insert(job);
        Ok(submitted)
    }

    /// Validates a spec and builds its job without adding it.
    ///
    /// # Errors
    /// `INVALID` with the field.
    pub(crate) fn check(
        mut spec: wire::JobSpec,
        key: String,
        number: u64,
        now: Timestamp,
    ) -> Result<Job, Refused> {
        spec.script_is_file = !spec.script.is_empty();
        spec.element_ids = spec.slurm.is_some() && !spec.array.is_empty();
        let name = &spec.name;
        let word = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        let fits = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(word);
        if !fits || name.starts_with(['-', '.']) {
            // Truncated, so that the error fits in a response.
            let shown: String = name.chars().take(MAX_NAME_BYTES).collect();
            let detail = format!(
                "invalid job name '{shown}': use 1 to {MAX_NAME_BYTES} ASCII letters, digits, \
                 '-', '_' or '.', and do not start with '-' or '.'"
            );
            return Err(Refused::field("spec.name", detail));
        }
        check_full_name(&spec.full_name)?;
        if spec.retries > MAX_RETRIES {
            let detail = format!("{} retries exceed the limit of {MAX_RETRIES}", spec.retries);
            return Err(Refused::field("spec.retries", detail));
        }
        if spec.command.is_empty() && spec.containers.is_none() {
            return Err(Refused::field("spec.command", "the job has no command"));
        }
        if key.len() > 128 {
            return Err(Refused::field("key", "key: must be at most 128 bytes"));
        }
        let job =
            Job::new(number, spec, key, now).map_err(|bad| Refused::field(bad.field, bad.fault))?;
        gang::check(&job)?;
        sessions::check(&job)?;
        end_rules::check(&job)?;
        let bytes = records::job_bytes(&job);
        if bytes > records::MAX_JOB_BYTES {
            let max = records::MAX_JOB_BYTES;
            let detail = format!("the job spec is {bytes} bytes, but the limit is {max}");
            return Err(Refused::field("spec", detail));
        }
        Ok(job)
    }

    /// Adds a job that is new or was read from the store.
    pub(crate) fn insert(&mut self, mut job: Job) {
        if !self.is_secure {
            job.ownership = Ownership::Open;
        } else if job.ownership == Ownership::Open {
            job.ownership = Ownership::Claimed;
        }
        let number = job.number;
        job.policy = Arc::clone(&self.policy);
        self.queued.reset(&job);
        self.pending.add_job(&job);
        self.details.add_job(&job);
        self.conditions.add(&job);
        self.jobs.insert(job);
        self.sessions.register(&self.jobs, &mut self.outbox, number);
        self.conditions.replay_parents(&self.jobs, number);
        self.outbox.touch(number);
        self.outbox.bump_revision();
    }

    /// Forgets jobs that ended long ago, and the oldest ended ones when there are too many.
    fn prune(&mut self, now: Timestamp) {
        let full = self.jobs.values().len() >= MAX_JOBS;
        let old: Vec<u64> = self
            .jobs
            .values()
            .filter_map(|job| Some((job.ended?, job.number)))
            .filter(|(ended, _)| full || now.since(self.steady_since.max(*ended)).0 > KEEP_ENDED)
            .filter(|(_, number)| !self.conditions.is_awaited(*number))
            .map(|(_, number)| number)
            .take(MAX_JOBS / 10)
            .collect();
        self.forget(old);
    }

    /// Forgets the oldest quarter of the ended jobs, to make space in a full store.
    pub(crate) fn forget_oldest(&mut self) {
        let mut ended: Vec<(Timestamp, u64)> = self
            .jobs
            .values()
            .filter_map(|job| Some((job.ended?, job.number)))
            .filter(|(_, number)| !self.conditions.is_awaited(*number))
            .collect();
        ended.sort_unstable();
        let count = ended.len().div_ceil(4);
        let old = ended.into_iter().take(count).map(|(_, number)| number);
        self.forget(old.collect());
    }

    fn forget(&mut self, numbers: Vec<u64>) {
        for job in numbers.into_iter().filter_map(|it| self.jobs.remove(it)) {
            self.pending.forget_job(job.number);
            self.gangs.forget(job.number);
            self.details.remove_job(&job);
            self.dirty.delete_job(&job);
        }
    }

    /// How many elements of a job can be launched, given backoff and throttle.
    fn wanted(&self, job: &Job) -> u32 {
        let ready = self.pending.ready_count(job.number);
        if job.blocked.is_some() || job.is_in_session() || job.ownership == Ownership::Claimed {
            return 0;
        }
        if job.spec.session.is_some() {
            if self.avoidance.is_backing_off(job.number) {
                return 0;
            }
            let ready = u32::try_from(ready).unwrap_or(u32::MAX);
            return self.sessions.executors_wanted(&self.jobs, job).min(ready);
        }
        if job.spec.gang && !self.gangs.may_start(job, ready) {
            return 0;
        }
        job.wanted().min(u32::try_from(ready).unwrap_or(u32::MAX))
    }

    /// The run that a job with a planned layout launches next, if it may launch one now.
    pub(crate) fn next_run(&self, name: &str) -> Option<RunId> {
        let job = self.jobs.get(&self.jobs.number_of(name)?)?;
        let may_start =
            job.is_planned() && self.wanted(job) > 0 && job.counts().running < MAX_ALLOCATIONS;
        job.run(self.pending.first_ready(job.number).filter(|_| may_start)?)
    }

    /// The jobs whose demand may have changed, each with the number of launches that it wants.
    pub(crate) fn take_demand(&mut self) -> Vec<(String, u32)> {
        let dirty = self.outbox.take_demand();
        dirty
            .iter()
            .filter_map(|number| self.jobs.get(number))
            .map(|job| (job.name.clone(), self.wanted(job)))
            .collect()
    }

    /// Marks a job's demand for recomputation.
    pub(crate) fn touch_demand(&mut self, name: &str) {
        if let Some(number) = self.jobs.number_of(name) {
            self.outbox.touch(number);
        }
    }

    /// Marks every job's demand for recomputation.
    pub(crate) fn touch_all_demand(&mut self) {
        self.jobs
            .values()
            .for_each(|job| self.outbox.touch(job.number));
    }

    /// Marks the demand of a job and of its session for recomputation.
    fn demand_changed(&mut self, number: u64) {
        self.outbox.touch(number);
        if let Some(session) = self.jobs.session_of(number) {
            self.outbox.touch(session);
        }
    }

    /// Has the claim of every unfinished job sent again.
    pub(crate) fn resend_all_claims(&mut self) {
        let open = self.jobs.values().filter(|job| !job.is_over());
        open.for_each(|job| self.outbox.spec_changed(job));
        self.touch_all_demand();
    }

    /// Runs everything that is due: conditions, gang timeouts, backoff, warning signals and
    /// sessions. Returns the time of the next timer.
    pub(crate) fn tick(&mut self, now: Timestamp) -> Option<Timestamp> {
        let timers = [
            self.end_overdue_tasks(now),
            self.evaluate_conditions(now),
            self.gangs.expire(&self.jobs, &mut self.outbox, now),
            self.avoidance.tick(&mut self.outbox, now),
            self.pending.release(&mut self.outbox, now),
            self.warnings
                .queue_due(&mut self.jobs, &mut self.dirty, now),
            self.maintain_sessions(now),
        ];
        timers.into_iter().flatten().min()
    }

    /// Removes a job that could not be stored and was therefore never acknowledged.
    pub(crate) fn withdraw(&mut self, number: u64) {
        if let Some(job) = self.jobs.remove(number) {
            self.pending.withdraw_job(number);
            self.queued.remove(number);
            self.conditions.remove(number, &job.depends);
            self.details.remove_job(&job);
            self.dirty.withdraw_job(&job);
        }
    }

    /// The records to write and delete since the last call.
    pub(crate) fn take_writes(&mut self) -> records::Writes {
        let answers = self.sessions.take_answers(&mut self.jobs);
        let mut writes = self.dirty.take(&self.jobs, answers);
        writes.puts.extend(self.restore.take_record(&self.jobs));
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
        self.update_avoided();
        self.outbox.take_changed_specs()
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
