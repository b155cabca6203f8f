//! The job queue: a pure state machine. It consumes commands, statuses and the time, and produces
//! store writes, demand, launches and kills.
//!
//! The caller must store what [`Queue::take_writes`] returns before it answers a submit or
//! acknowledges a status. After a crash between the two, the status is delivered again, and
//! applying it twice changes nothing.

mod alter;
mod conditions;
mod detail_budget;
mod end_rules;
mod ends;
mod fair_share;
mod gang;
mod lost_gangs;
mod ready;
mod reclaim;
mod recover;
mod reuse;
mod select;
mod sessions;
mod time_limit;
mod unreachable;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, RunId, TaskId, TaskPhase, TaskUpdate};

use crate::details::PageId;
use crate::element::{Attempt, State};
use crate::input::Input;
use crate::job::Job;
pub use crate::launch::Start;
use crate::records;
use crate::retry::{AttemptHistory, End, Next, wait};
use crate::task_records;
pub use alter::Alteration;
use ends::{given_up, note_end, note_unprepared};
pub use fair_share::KEY as FAIR_SHARE_KEY;
use ready::Ready;
pub use reclaim::ReclaimAnswer;
pub use sessions::Order;
pub use unreachable::LostNodes;
pub use warnings::Signal;

/// Maximum number of jobs, including ended ones.
pub const MAX_JOBS: usize = 10_000;

/// How long an ended job is kept, in milliseconds.
const KEEP_ENDED: u64 = 7 * 24 * 3_600_000;
const MAX_NAME_BYTES: usize = 64;
const MAX_FULL_NAME_BYTES: usize = 1024;
/// Retries and requeues together must fit in an element's one-byte attempt count.
const MAX_RETRIES: u32 = 100;

/// A rejected request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Stable code.
    pub code: Code,
    /// Lower-case sentence.
    pub detail: String,
    /// The field at fault, for `INVALID`.
    pub field: &'static str,
}

impl Refused {
    fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            code,
            detail: detail.into(),
            field: "",
        }
    }

    pub(crate) fn field(field: &'static str, detail: impl Into<String>) -> Self {
        Self {
            code: Code::Invalid,
            detail: detail.into(),
            field,
        }
    }
}

/// An accepted job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Submitted {
    /// Its number.
    pub number: u64,
    /// Its name.
    pub name: String,
    /// How many elements it has.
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

/// The queue.
#[derive(Debug, Default)]
pub struct Queue {
    jobs: BTreeMap<u64, Job>,
    by_name: BTreeMap<String, u64>,
    by_key: BTreeMap<String, u64>,
    next_number: u64,
    /// Pending elements that may be launched, by job.
    ready: BTreeMap<u64, Ready>,
    /// Pending elements that wait for their backoff to expire.
    delayed: BTreeSet<(Timestamp, u64, usize)>,
    dirty_jobs: BTreeSet<u64>,
    /// Jobs whose input has not been handed out for storing.
    fresh: BTreeSet<u64>,
    dirty_pieces: BTreeSet<(u64, usize)>,
    /// Pages of details that differ from what is stored.
    dirty_details: BTreeSet<(u64, PageId)>,
    /// Keys to delete from the store.
    deleted: Vec<Vec<u8>>,
    /// Jobs that have details.
    detailed: BTreeSet<u64>,
    /// The total cost of all details.
    detail_bytes: usize,
    /// Runs to kill.
    kills: Vec<RunId>,
    /// Elastic gangs below their minimum, and when they are restarted.
    repairs: BTreeSet<(Timestamp, u64)>,
    /// Elastic gangs that are being stopped for a restart.
    stopping: BTreeSet<u64>,
    /// Jobs whose demand may differ from what the broker has.
    dirty_demand: BTreeSet<u64>,
    /// What jobs wait for.
    conditions: conditions::Conditions,
    /// Who has used how much.
    fair: fair_share::FairShare,
    /// When running elements are to be warned.
    warnings: warnings::Warnings,
    /// Executors and their tasks.
    sessions: sessions::Sessions,
    /// Jobs whose claim or task spec has changed.
    restated: BTreeSet<String>,
    lost_nodes: LostNodes,
    /// Increases with each change that watchers can see.
    revision: u64,
}

impl Queue {
    /// An empty queue.
    #[must_use]
    pub fn new() -> Self {
        Self {
            next_number: 1,
            ..Self::default()
        }
    }

    /// Increases with each change that watchers can see.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// All jobs, oldest first.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.values()
    }

    /// Adds a job. Repeating an idempotency key returns the same job.
    ///
    /// # Errors
    /// `INVALID` with the field, or `BUSY` when the queue is full.
    pub fn submit(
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
    pub fn submit_with(
        &mut self,
        mut spec: wire::JobSpec,
        input: Input,
        key: String,
        now: Timestamp,
    ) -> Result<Submitted, Refused> {
        if !key.is_empty()
            && let Some(number) = self.by_key.get(&key)
            && let Some(job) = self.jobs.get(number)
        {
            return Ok(Submitted::of(job, false));
        }
        self.prune(now);
        if self.jobs.len() >= MAX_JOBS {
            return Err(Refused::new(
                Code::Busy,
                format!("the queue is full ({MAX_JOBS} jobs); wait until some have ended"),
            ));
        }
        self.join_session(&mut spec, &input)?;
        let mut job = Self::check(spec, key, self.next_number, now)?;
        job.input = input;
        self.resolve(&mut job)?;
        if job.spec.reuse > 0 {
            self.submit_executors(&mut job, now)?;
        }
        let number = job.number;
        self.next_number = self.next_number.saturating_add(1);
        // Only the job record is written: elements without a record are pending.
        self.dirty_jobs.insert(number);
        self.fresh.insert(number);
        let submitted = Submitted::of(&job, true);
        self.insert(job);
        Ok(submitted)
    }

    /// Validates a spec and builds its job without adding it.
    ///
    /// # Errors
    /// `INVALID` with the field.
    pub fn check(
        mut spec: wire::JobSpec,
        key: String,
        number: u64,
        now: Timestamp,
    ) -> Result<Job, Refused> {
        spec.script_is_file = !spec.script.is_empty();
        let name = &spec.name;
        let word = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
        let fits = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(word);
        if !fits || name.starts_with(['-', '.']) {
            // Truncated, so that the error fits in a response.
            let shown: String = name.chars().take(MAX_NAME_BYTES).collect();
            let detail = format!(
                "invalid job name '{shown}': use 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' \
                 or '.', and do not start with '-' or '.'"
            );
            return Err(Refused::field("spec.name", detail));
        }
        if spec.full_name.len() > MAX_FULL_NAME_BYTES || spec.full_name.contains(char::is_control) {
            let detail = format!(
                "a job name has at most {MAX_FULL_NAME_BYTES} bytes and no control characters"
            );
            return Err(Refused::field("spec.full_name", detail));
        }
        if spec.retries > MAX_RETRIES {
            let detail = format!("{} retries exceed the limit of {MAX_RETRIES}", spec.retries);
            return Err(Refused::field("spec.retries", detail));
        }
        if spec.command.is_empty() && spec.containers.is_none() {
            return Err(Refused::field("spec.command", "the job has no command"));
        }
        if key.len() > 128 {
            return Err(Refused::field("key", "must be at most 128 bytes"));
        }
        let job =
            Job::new(number, spec, key, now).map_err(|bad| Refused::field(bad.field, bad.fault))?;
        gang::check(&job)?;
        sessions::check(&job)?;
        end_rules::check(&job)?;
        let bytes = records::job_bytes(&job);
        if bytes > records::MAX_JOB_BYTES {
            let most = records::MAX_JOB_BYTES;
            let detail = format!("the job takes {bytes} bytes, but the limit is {most}");
            return Err(Refused::field("spec", detail));
        }
        Ok(job)
    }

    /// Adds a job that is new or was read from the store.
    pub(crate) fn insert(&mut self, job: Job) {
        let number = job.number;
        self.next_number = self.next_number.max(number.saturating_add(1));
        self.ready.insert(number, conditions::ready(&job));
        self.by_name.insert(job.name.clone(), number);
        if !job.key.is_empty() {
            self.by_key.insert(job.key.clone(), number);
        }
        self.dirty_demand.insert(number);
        self.detail_bytes = self.detail_bytes.saturating_add(job.details.bytes());
        if !job.details.is_empty() {
            self.detailed.insert(number);
        }
        self.conditions.add(&job);
        self.jobs.insert(number, job);
        self.enter_session(number);
        self.follow_parents(number);
        self.revision = self.revision.saturating_add(1);
    }

    /// Forgets jobs that ended long ago, and the oldest ended ones when there are too many.
    fn prune(&mut self, now: Timestamp) {
        let full = self.jobs.len() >= MAX_JOBS;
        let old: Vec<u64> = self
            .jobs
            .values()
            .filter_map(|job| Some((job.ended?, job.number)))
            .filter(|(ended, _)| full || now.since(*ended).0 > KEEP_ENDED)
            .filter(|(_, number)| !self.conditions.is_awaited(*number))
            .map(|(_, number)| number)
            .take(MAX_JOBS / 10)
            .collect();
        self.forget(old);
    }

    /// Forgets the oldest quarter of the ended jobs, to make space in a full store.
    pub fn forget_oldest(&mut self) {
        let mut ended: Vec<(Timestamp, u64)> = self
            .jobs
            .values()
            .filter_map(|job| Some((job.ended?, job.number)))
            .filter(|(_, number)| !self.conditions.is_awaited(*number))
            .collect();
        ended.sort_unstable();
        let most = ended.len().div_ceil(4);
        let old = ended.into_iter().take(most).map(|(_, number)| number);
        self.forget(old.collect());
    }

    fn forget(&mut self, numbers: Vec<u64>) {
        for number in numbers {
            let Some(job) = self.jobs.remove(&number) else {
                continue;
            };
            self.by_name.remove(&job.name);
            self.by_key.remove(&job.key);
            self.ready.remove(&number);
            self.stopping.remove(&number);
            self.dirty_jobs.remove(&number);
            self.dirty_pieces.retain(|(job, _)| *job != number);
            let pieces = records::pieces(job.elements.len());
            self.deleted.extend(records::keys(number, pieces));
            self.deleted.extend(task_records::keys(&job));
            let pages = job.details.ids();
            self.deleted
                .extend(pages.map(|page| records::ended_key(number, page)));
            self.detail_bytes = self.detail_bytes.saturating_sub(job.details.bytes());
            self.detailed.remove(&number);
            self.dirty_details.retain(|(job, _)| *job != number);
        }
    }

    /// How many elements of a job can be launched, given backoff and throttle.
    fn wanted(&self, job: &Job) -> u32 {
        let ready = self.ready.get(&job.number).map_or(0, Ready::len);
        if job.blocked.is_some() || job.is_in_session() {
            return 0;
        }
        if job.spec.session.is_some() {
            let ready = u32::try_from(ready).unwrap_or(u32::MAX);
            return self.executors_wanted(job).min(ready);
        }
        if job.spec.gang && !self.may_start(job, ready) {
            return 0;
        }
        job.wanted().min(u32::try_from(ready).unwrap_or(u32::MAX))
    }

    /// The jobs whose demand may have changed, each with the number of launches that it wants.
    pub fn take_demand(&mut self) -> Vec<(String, u32)> {
        let dirty = std::mem::take(&mut self.dirty_demand);
        dirty
            .iter()
            .filter_map(|number| self.jobs.get(number))
            .map(|job| (job.name.clone(), self.wanted(job)))
            .collect()
    }

    /// Marks a job's demand for recomputation.
    pub fn touch_demand(&mut self, name: &str) {
        if let Some(number) = self.by_name.get(name) {
            self.dirty_demand.insert(*number);
        }
    }

    /// Takes the next element of a job for a launch. It counts as running from here on.
    pub fn start_next(&mut self, name: &str, place: Attempt) -> Option<Start> {
        let number = *self.by_name.get(name)?;
        let wanted = self.wanted(self.jobs.get(&number)?);
        if wanted == 0 {
            return None;
        }
        self.start(number, place)
    }

    /// Marks the job's first ready element as running.
    fn start(&mut self, number: u64, place: Attempt) -> Option<Start> {
        let at = self.ready.get_mut(&number)?.pop_first()?;
        let job = self.jobs.get_mut(&number)?;
        job.set(at, State::Running);
        let task = job.task(at);
        let index = job.indices.get(at).copied().unwrap_or(0);
        let (array, together) = (job.is_array(), job.spec.gang);
        let element = job.elements.get_mut(at)?;
        let attempt = element.attempt();
        element.present = Some(Box::new(Attempt { attempt, ..place }));
        self.revision = self.revision.saturating_add(1);
        Some(Start {
            run: RunId::new(TaskId::new(&task).ok()?, attempt),
            index,
            array,
            together,
            rank: at,
        })
    }

    /// Records that a launch was committed.
    pub fn launched(&mut self, run: &RunId, now: Timestamp) {
        if let Some((number, _)) = self.locate(run)
            && let Some(job) = self.jobs.get_mut(&number)
            && job.started.is_none()
        {
            job.started = Some(now);
            self.dirty_jobs.insert(number);
            self.conditions.changed(number);
        }
    }

    /// Records that a launch was refused; the element becomes pending again.
    pub fn refused(&mut self, run: &RunId, now: Timestamp) {
        let Some((number, at)) = self.locate(run) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        if element.attempt() != run.attempt || element.present.as_ref().is_some_and(|p| p.running) {
            return;
        }
        match element.state {
            State::Running => {
                element.present = None;
                job.set(at, State::Pending);
                // Back off briefly, because the cause of the refusal may persist.
                self.delayed
                    .insert((Timestamp(now.0.saturating_add(100)), number, at));
            }
            State::Cancelling => self.end(number, at, State::Cancelled, now),
            State::Pending
            | State::Completed
            | State::Failed
            | State::Timeout
            | State::Cancelled
            | State::NodeFail
            | State::OutOfMemory
            | State::Deadline
            | State::Evicted => {}
        }
        self.dirty_demand.insert(number);
        self.revision = self.revision.saturating_add(1);
    }

    /// The job number and position of a run's element.
    fn locate(&self, run: &RunId) -> Option<(u64, usize)> {
        let task = run.task.as_str();
        let (name, index) = match task.split_once('/') {
            Some((name, index)) => (name, index.parse().ok()?),
            None => (task, 0),
        };
        let number = *self.by_name.get(name)?;
        let job = self.jobs.get(&number)?;
        Some((number, job.position(index)?))
    }

    /// Applies a task status. Statuses of older attempts or unknown jobs are ignored.
    pub fn update(&mut self, update: &TaskUpdate, now: Timestamp) {
        let update = &*unreachable::as_node_loss(update);
        let Some((number, at)) = self.locate(&update.run()) else {
            return;
        };
        self.undo_gang_failure((number, at), update, now);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        if element.state.is_final() || element.attempt() != update.attempt {
            return;
        }
        let present = element.present.get_or_insert_default();
        present.attempt = update.attempt;
        if (update.phase == TaskPhase::Running || update.is_terminal()) && !present.running {
            present.running = true;
            // If the first status is already terminal, derive the start from the run time.
            let ran = update.usage.filter(|_| update.phase.is_terminal());
            let ran = ran.map_or(0, |usage| usage.wall_ms);
            present.started = Timestamp(update.at.0.saturating_sub(ran));
            self.warnings.add(&job.spec, (number, at), present);
            // An earlier process may have launched it and crashed before storing that.
            if job.started.is_none() {
                job.started = Some(present.started);
                self.dirty_jobs.insert(number);
            }
        }
        if !update.phase.is_terminal() {
            if element.state == State::Pending {
                self.unqueue(number, at);
                if let Some(job) = self.jobs.get_mut(&number) {
                    job.set(at, State::Running);
                }
            }
            self.revision = self.revision.saturating_add(1);
            return;
        }
        note_end(present, update, element.state == State::Cancelling);
        let ran = present.ended.since(present.started).0;
        element.exit = update.exit;
        let cancelling = element.state == State::Cancelling;
        let mut end = self.warnings.end_of((number, at), update, present);
        // The attempt may have ended by itself, or at its time limit, before the kill arrived.
        if job.requeued.remove(&at) {
            self.dirty_jobs.insert(number);
            (end.phase, end.reason) = (TaskPhase::Killed, Some(Code::KilledByFramework));
        }
        let node = present.node.clone();
        let (unprepared, unprepared_nodes) = note_unprepared(&mut element.unprepared, end, node);
        let tries = AttemptHistory {
            failures: element.attempts.saturating_sub(element.requeues),
            requeues: element.requeues,
            unprepared,
            unprepared_nodes,
            retries: job.spec.retries,
        };
        self.fair.charge(&job.spec, ran, now);
        let next = end_rules::judge(&job.spec, end, cancelling, tries, now);
        let next = self.lost_nodes.judge(end, next);
        if matches!(next, Next::Final(_))
            && let Some(unprepared) = element.unprepared.take()
        {
            present.message = given_up(&unprepared, &present.message);
        }
        match next {
            Next::Final(state) => self.end(number, at, state, now),
            Next::Again { free } => self.requeue((number, at), end, free, now),
        }
        self.follow_end((number, at), (next, update), now);
    }

    fn unqueue(&mut self, number: u64, at: usize) {
        if let Some(ready) = self.ready.get_mut(&number) {
            ready.remove(at);
        }
        self.delayed
            .retain(|(_, job, element)| (*job, *element) != (number, at));
    }

    fn end(&mut self, number: u64, at: usize, state: State, now: Timestamp) {
        self.unqueue(number, at);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        // An element that never ran, or whose end time is unknown, ends now.
        let mut ended = now;
        if let Some(element) = job.elements.get_mut(at)
            && let Some(present) = &element.present
            // An element that waits for a retry still holds the previous attempt.
            && present.attempt == element.attempt()
        {
            if present.ended > Timestamp::default() {
                ended = present.ended;
            }
            element.attempts = element.attempts.saturating_add(1);
        }
        job.set(at, state);
        if job.started.is_none() {
            job.started = Some(now);
        }
        if job.is_over() {
            job.ended = Some(job.over_since(ended));
            self.job_is_over(number);
        }
        self.conditions.element_ended(number, at);
        self.changed(number, at);
        self.keep_details(number, at);
    }

    fn requeue(&mut self, (number, at): (u64, usize), end: End, free: bool, now: Timestamp) {
        self.unqueue(number, at);
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        end_rules::note_past(job, at, end);
        job.set(at, State::Pending);
        let Some(element) = job.elements.get_mut(at) else {
            return;
        };
        element.attempts = element.attempts.saturating_add(1);
        if free {
            element.requeues = element.requeues.saturating_add(1);
        }
        let wait = u64::try_from(wait(end, element.attempts).as_millis()).unwrap_or(u64::MAX);
        self.delayed
            .insert((Timestamp(now.0.saturating_add(wait)), number, at));
        self.changed(number, at);
    }

    fn changed(&mut self, number: u64, at: usize) {
        self.dirty_jobs.insert(number);
        self.dirty_pieces.insert((number, records::piece_of(at)));
        self.dirty_demand.insert(number);
        self.conditions.changed(number);
        self.session_changed(number);
        self.revision = self.revision.saturating_add(1);
    }

    /// Runs everything that is due: conditions, gang timeouts, backoff, warning signals, fair share
    /// and sessions. Returns the time of the next timer.
    pub fn tick(&mut self, now: Timestamp) -> Option<Timestamp> {
        let looked = self.evaluate_conditions(now);
        let repaired = self.expire_gangs(now);
        let released = self.release(now);
        let warned = self.warn(now);
        let shared = self.update_fair_share(now);
        let minded = self.maintain_sessions(now);
        let moments = [looked, repaired, released, warned, shared, minded];
        moments.into_iter().flatten().min()
    }

    fn release(&mut self, now: Timestamp) -> Option<Timestamp> {
        while let Some((when, number, at)) = self.delayed.first().copied() {
            if when > now {
                return Some(when);
            }
            self.delayed.pop_first();
            self.ready.entry(number).or_default().insert(at);
            self.dirty_demand.insert(number);
        }
        None
    }

    /// Marks every job's demand for recomputation.
    pub fn touch_all_demand(&mut self) {
        self.dirty_demand.extend(self.jobs.keys().copied());
    }

    /// Removes a job that could not be stored and was therefore never acknowledged.
    pub fn withdraw(&mut self, number: u64) {
        if let Some(job) = self.jobs.remove(&number) {
            self.by_name.remove(&job.name);
            self.by_key.remove(&job.key);
            self.ready.remove(&number);
            self.dirty_demand.remove(&number);
            self.dirty_jobs.remove(&number);
            self.dirty_pieces.retain(|(job, _)| *job != number);
            self.dirty_details.retain(|(job, _)| *job != number);
            self.detail_bytes = self.detail_bytes.saturating_sub(job.details.bytes());
            self.detailed.remove(&number);
            self.deleted.extend(task_records::keys(&job));
            self.delayed.retain(|(_, job, _)| *job != number);
            self.conditions.remove(number, &job.depends);
        }
    }

    /// The records to write and delete since the last call.
    ///
    /// Details come first, because an element's last status is not redelivered once the element is
    /// stored as ended.
    pub fn take_writes(&mut self) -> records::Writes {
        let mut writes = records::Writes::default();
        for (number, page) in std::mem::take(&mut self.dirty_details) {
            let job = self.jobs.get(&number);
            writes
                .puts
                .extend(job.and_then(|job| records::ended(job, page)));
        }
        writes.puts.extend(self.take_answers());
        for number in std::mem::take(&mut self.dirty_jobs) {
            if let Some(job) = self.jobs.get(&number) {
                if self.fresh.remove(&number) {
                    writes.puts.extend(task_records::input(job));
                }
                writes.puts.push(records::job(job));
            }
        }
        for (number, piece) in std::mem::take(&mut self.dirty_pieces) {
            if let Some(job) = self.jobs.get(&number) {
                writes.puts.push(records::piece(job, piece));
            }
        }
        writes.puts.extend(self.take_fair());
        writes.deletes = std::mem::take(&mut self.deleted);
        writes
    }
}
