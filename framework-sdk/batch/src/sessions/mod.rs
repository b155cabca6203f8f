//! Sessions: worker pools. A session is a job whose elements are executors; other jobs supply its
//! tasks.
//!
//! An executor is launched, charged and preempted like any element. A task bypasses the broker: it
//! goes to an idle executor and ends when its result arrives. Two attempts of a task never overlap.
//! A task whose executor is disconnected waits until that executor has certainly ended, and after a
//! restart no task is assigned until every executor has reported its work.
//!
//! [`executor`] is the worker process. The rest is the queue's side, and is pure.

pub mod executor;
mod pool;
pub(crate) mod reuse;
pub(crate) mod task;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_proto::batch::v1 as wire;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, RunId};
pub(crate) use pool::framework_status;

use crate::job::Job;
use crate::job::element::State;
use crate::job::input::Input;
use crate::job::outbox::Outbox;
use crate::job::table::JobTable;
use crate::refused::Refused;

/// Executors that a session may start in its life; its job has an element for each.
const MAX_STARTS: u32 = 10_000;

/// Maximum number of concurrent executors in a session.
pub(crate) const MAX_EXECUTORS: u32 = 1_000;

/// Limits on open sessions: those that users start, and those of `--reuse` arrays.
const MAX_SESSIONS: usize = 100;
const MAX_REUSE_SESSIONS: usize = 1_000;

/// Maximum total size of a job's answers.
const MAX_JOB_ANSWER_BYTES: usize = 16 << 20;

/// Maximum size of one answer: twice the executor's line limit, since re-encoding may grow it.
const MAX_ANSWER_BYTES: usize = 128 << 10;

/// The default idle timeout of executors above the minimum, in milliseconds.
const IDLE: u64 = 60_000;

/// How long a disconnected executor may stay away before it is killed, in milliseconds.
const RECONNECT_TIMEOUT: u64 = 60_000;

/// A session is stopped after this many consecutive executors fail without finishing a task.
const MAX_FAILURES: u32 = 5;

/// An instruction to an executor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Run this attempt with this input and timeout in milliseconds (0 for none).
    Run(RunId, String, u64),
    /// Stop this attempt.
    Abandon(RunId),
    /// Change this attempt's timeout, in milliseconds from its start (0 for none).
    SetTimeout(RunId, u64),
    /// Exit after the current task.
    Leave,
}

#[derive(Debug, Default)]
struct Executor {
    /// Its stream is open.
    connected: bool,
    /// Its current task.
    work: Option<RunId>,
    /// When it last became busy, idle or disconnected.
    since: Timestamp,
    /// Its program is loading, so it gets no tasks.
    loading: bool,
    /// It was ordered to exit.
    draining: bool,
    /// It predates this process and has not reported its work yet.
    awaiting_report: bool,
}

/// The runtime state of one session.
#[derive(Debug, Default)]
struct Session {
    /// By the position in the job.
    executors: BTreeMap<usize, Executor>,
    /// The unfinished jobs that supply its tasks.
    jobs: BTreeSet<u64>,
    /// Consecutive executors that failed without finishing a task.
    failures: u32,
    /// The last of those failures.
    failure: Option<(Code, String)>,
    /// It is being stopped.
    stopping: bool,
}

/// All open sessions, by job number.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    open: BTreeMap<u64, Session>,
    /// Orders that have not been sent.
    orders: Vec<(RunId, Order)>,
    /// Answers that are not stored yet, by job.
    answers: BTreeMap<u64, Vec<wire::Answer>>,
}

/// Validates a job's session and `--reuse` settings.
pub(crate) fn check(job: &Job) -> Result<(), Refused> {
    reuse::check(&job.spec)?;
    let Some(session) = &job.spec.session else {
        return Ok(());
    };
    let bad = |detail: String| Err(Refused::field("spec.session", detail));
    if !(1..=MAX_EXECUTORS).contains(&session.max) || session.min > session.max {
        let (min, max) = (session.min, session.max);
        return bad(format!(
            "invalid executor range {min} to {max}: the maximum must be between 1 and \
             {MAX_EXECUTORS} and not below the minimum"
        ));
    }
    if job.spec.gang || job.spec.stdin || !job.spec.in_session.is_empty() {
        return bad("a session cannot be a gang, read stdin or run in a session".to_owned());
    }
    Ok(())
}

/// What the queue must do for a session after [`Sessions::maintain`].
pub(crate) enum Upkeep {
    /// Call again at this time.
    Wait(Timestamp),
    /// Cancel the session's job, which has this id.
    Stop(String),
    /// The session has ended: end the pending tasks of these jobs with this state and reason.
    Closed(BTreeSet<u64>, State, Code, String),
}

impl Sessions {
    pub(crate) fn clock_stepped(&mut self, step: Step) {
        for executor in self
            .open
            .values_mut()
            .flat_map(|it| it.executors.values_mut())
        {
            executor.since = step.apply(executor.since);
        }
    }

    /// The job numbers of the open sessions.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    /// Whether any open session serves a `--reuse` array.
    pub(crate) fn any_spawns(&self, jobs: &JobTable) -> bool {
        self.open
            .keys()
            .filter_map(|it| jobs.get(it))
            .any(Job::spawns)
    }

    /// Validates a spec against the open sessions, and fills in what it inherits from its own.
    ///
    /// # Errors
    /// `INVALID`, `NOT_FOUND`, `BUSY`, or `ALREADY_TERMINAL` if the session has ended or is
    /// draining.
    pub(crate) fn admit(
        &self,
        jobs: &JobTable,
        spec: &mut wire::JobSpec,
        input: &Input,
    ) -> Result<(), Refused> {
        if let Some(new) = spec.session {
            let (max, what) = if new.spawns {
                (MAX_REUSE_SESSIONS, "jobs already use --reuse")
            } else {
                (MAX_SESSIONS, "sessions are already open")
            };
            let open = self.open.keys().filter_map(|it| jobs.get(it));
            if open.filter(|it| it.spawns() == new.spawns).count() >= max {
                return Err(Refused::new(Code::Busy, format!("{max} {what}; stop some")));
            }
        }
        if spec.session.is_some() && spec.array.is_empty() {
            spec.array = format!("0-{}", MAX_STARTS.saturating_sub(1));
        }
        if spec.in_session.is_empty() {
            if input.is_empty() {
                return Ok(());
            }
            return Err(Refused::field(
                "input",
                "only a job that runs in a session can have task input",
            ));
        }
        let session = jobs.named(&spec.in_session)?;
        let Some(settings) = &session.spec.session else {
            let detail = format!("{} is not a session", session.name);
            return Err(Refused::field("spec.in_session", detail));
        };
        if session.is_over() || settings.closing {
            let detail = format!("session {} is stopping or has ended", session.name);
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        let max = mete_jobs::array::MAX_ELEMENTS;
        if !(1..=max).contains(&input.len()) {
            let detail = format!(
                "the input has {} lines; it needs 1 to {max}, one per task",
                input.len()
            );
            return Err(Refused::field("input", detail));
        }
        let (partition, qos) = (&session.spec.partition, &session.spec.qos);
        let differs = |own: &String, other| !own.is_empty() && own != other;
        if differs(&spec.partition, partition) || differs(&spec.qos, qos) {
            let detail = format!("the tasks of {} have its partition and QOS", session.name);
            return Err(Refused::field("spec.partition", detail));
        }
        crate::admission::set_names(spec, Some(partition), Some(qos));
        spec.in_session.clone_from(&session.name);
        spec.role.clone_from(&session.spec.role);
        spec.array = match input.len() {
            1 => "0".to_owned(),
            lines => format!("0-{}", lines.saturating_sub(1)),
        };
        // Executors are charged, their tasks are not.
        spec.shape = None;
        spec.command = vec![session.name.clone()];
        Ok(())
    }

    /// Registers an unfinished job as a session, or with its session.
    pub(crate) fn register(&mut self, jobs: &JobTable, outbox: &mut Outbox, number: u64) {
        let Some(job) = jobs.get(&number).filter(|job| !job.is_over()) else {
            return;
        };
        if job.spec.session.is_some() {
            self.open.entry(number).or_default();
        } else if let Some(session) = jobs.number_of(&job.spec.in_session) {
            let open = self.open.entry(session).or_default();
            open.jobs.insert(number);
            outbox.touch(session);
        }
    }

    /// The unfinished jobs that supply a session's tasks.
    pub(crate) fn jobs_of(&self, session: u64) -> impl Iterator<Item = u64> {
        let session = self.open.get(&session).into_iter();
        session.flat_map(|it| &it.jobs).copied()
    }

    /// The number of a session's tasks that are running or may run.
    fn open_tasks(&self, jobs: &JobTable, session: u64) -> u32 {
        let jobs = self.jobs_of(session).filter_map(|it| jobs.get(&it));
        let open = jobs.map(|job| {
            let counts = job.counts();
            let waiting = if job.blocked.is_some() {
                0
            } else {
                job.wanted()
            };
            counts.running.saturating_add(waiting)
        });
        open.fold(0, u32::saturating_add)
    }

    /// Executors that a session wants launched now.
    pub(crate) fn executors_wanted(&self, jobs: &JobTable, job: &Job) -> u32 {
        let Some(session) = &job.spec.session else {
            return 0;
        };
        let open = self.open_tasks(jobs, job.number);
        let min = if session.closing { 0 } else { session.min };
        let wanted = open.clamp(min, session.max);
        wanted.saturating_sub(job.counts().running)
    }

    fn executor(&mut self, jobs: &JobTable, run: &RunId) -> Option<(u64, usize, &mut Executor)> {
        let (number, at) = jobs.locate(run)?;
        let session = self.open.get_mut(&number)?;
        Some((number, at, session.executors.get_mut(&at)?))
    }

    /// The task that this run works on, if it is an executor.
    pub(crate) fn work_of(&mut self, jobs: &JobTable, run: &RunId) -> Option<RunId> {
        self.executor(jobs, run)?.2.work.clone()
    }

    /// The current task of an executor, which is the only work lost if it is preempted. The outer
    /// `None` means that the element is not an executor, is loading, or has not reported yet.
    pub(crate) fn current_work(&self, job: &Job, at: usize) -> Option<Option<&RunId>> {
        let executor = self.open.get(&job.number)?.executors.get(&at)?;
        (!executor.awaiting_report && !executor.loading).then_some(executor.work.as_ref())
    }

    /// Stops idle executors, kills disconnected ones and closes the session if it is finished.
    pub(crate) fn maintain(
        &mut self,
        jobs: &JobTable,
        outbox: &mut Outbox,
        number: u64,
        now: Timestamp,
    ) -> Option<Upkeep> {
        let Some(job) = jobs.get(&number) else {
            self.open.remove(&number);
            return None;
        };
        if job.is_over() {
            return self.close(jobs, number);
        }
        let mut settings = job.spec.session?;
        let (open, running) = (self.open_tasks(jobs, number), job.counts().running);
        let session = self.open.get_mut(&number)?;
        session
            .jobs
            .retain(|job| jobs.get(job).is_some_and(|it| !it.is_over()));
        let is_done = settings.closing && session.jobs.is_empty();
        if is_done && running > 0 {
            // Let the executors exit by themselves, so that they count as completed.
            (settings.idle_ms, settings.min) = (1, 0);
        } else if is_done || session.failures >= MAX_FAILURES {
            let is_first = !std::mem::replace(&mut session.stopping, true);
            return is_first.then(|| Upkeep::Stop(job.name.clone()));
        }
        let spare = running.saturating_sub(open.clamp(settings.min, settings.max));
        self.retire_executors(job, outbox, (settings, spare), now)
            .map(Upkeep::Wait)
    }

    /// Removes an ended session, and returns how its pending tasks end.
    fn close(&mut self, jobs: &JobTable, session: u64) -> Option<Upkeep> {
        let open = self.open.remove(&session)?;
        let job = jobs.get(&session);
        let name = job.map_or("", |job| &job.name);
        let has_failed = open.failures >= MAX_FAILURES;
        let cancelled = |text| (State::Cancelled, Code::Dependency, text);
        let (state, code, text) = match open.failure.filter(|_| job.is_some_and(Job::spawns)) {
            // With separate grants, the elements would have failed the same way.
            Some((code, text)) if has_failed => (State::Failed, code, text),
            None if has_failed => cancelled(format!(
                "the executors of {name} keep failing; see mete logs {name}"
            )),
            Some(_) | None => cancelled(format!("session {name} has ended")),
        };
        Some(Upkeep::Closed(open.jobs, state, code, text))
    }

    fn retire_executors(
        &mut self,
        job: &Job,
        outbox: &mut Outbox,
        (settings, spare): (wire::Session, u32),
        now: Timestamp,
    ) -> Option<Timestamp> {
        let idle = if settings.idle_ms == 0 {
            IDLE
        } else {
            settings.idle_ms
        };
        let session = self.open.get_mut(&job.number)?;
        let leaving = session.executors.values().filter(|it| it.draining).count();
        let mut spare = spare.saturating_sub(u32::try_from(leaving).unwrap_or(u32::MAX));
        let mut next: Option<Timestamp> = None;
        for (at, executor) in &mut session.executors {
            let Some(run) = job.run(*at) else {
                continue;
            };
            let timeout = match (executor.connected, &executor.work) {
                (false, _) => RECONNECT_TIMEOUT,
                (true, None) if spare > 0 && !executor.draining => idle,
                (true, _) => continue,
            };
            let until = executor.since.after(Span(timeout));
            if until > now {
                next = next.into_iter().chain([until]).min();
            } else if executor.connected {
                spare = spare.saturating_sub(1);
                executor.draining = true;
                self.orders.push((run, Order::Leave));
                // Orders go out at the end of an iteration, so the loop must not sleep first.
                next = Some(now);
            } else {
                // Repeat the kill if the executor still exists after another timeout.
                executor.since = now;
                outbox.kill([run]);
            }
        }
        next
    }

    /// Whether all of a job's answers have been handed out for storing.
    pub(crate) fn has_all_answers(&self, job: &Job) -> bool {
        !self.answers.contains_key(&job.number)
    }

    /// The records of new answers.
    pub(crate) fn take_answers(&mut self, jobs: &mut JobTable) -> Vec<(Vec<u8>, Vec<u8>)> {
        let new = std::mem::take(&mut self.answers).into_iter();
        let records = new.flat_map(|(number, answers)| {
            let job = jobs.get_mut(&number);
            job.map(|job| crate::records::task_records::answers(job, answers))
        });
        records.flatten().collect()
    }
}
