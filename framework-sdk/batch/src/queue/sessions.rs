//! Sessions: jobs whose elements are executors, and jobs whose elements are tasks for them.
//!
//! An executor is launched, charged and taken back like any other element. A task never meets the
//! broker: it goes to an executor with nothing to do, and is over when the queue has its result.
//! No task is ever tried twice at a time. One whose executor is not heard of waits until that has
//! surely ended; and after a start of the framework no task is given out before all executors that
//! ran have said what they work on.

mod streams;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, RunId};

use super::{Alteration, Queue, Refused};
use crate::element::State;
use crate::input::Input;
use crate::job::Job;

/// Executors that a session may start in its life; its job has an element for each.
const STARTS: u32 = 10_000;

/// Executors at a time.
pub(super) const MOST_EXECUTORS: u32 = 1_000;

/// Sessions that are open: those of users, and those of arrays.
const MOST_SESSIONS: usize = 100;
const MOST_REUSING: usize = 1_000;

/// Bytes of a job's answers.
const MOST_ANSWERS: usize = 16 << 20;

/// Bytes of one. Executors take lines of half of that; written anew in JSON they may grow.
const LONGEST_ANSWER: usize = 128 << 10;

/// How long an executor beyond the least stays with nothing to do, if nothing is said; in
/// milliseconds.
const IDLE: u64 = 60_000;

/// How long an executor that is not heard of is waited for before it is ended, in milliseconds.
const RETURN_WITHIN: u64 = 60_000;

/// Executors in a row that failed without having done a task, before their session is given up.
const MOST_FAILURES: u32 = 5;

/// What an executor is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// A try of a task, its input, and how long it may take in milliseconds (0 = for ever).
    Run(RunId, String, u64),
    /// This try is not to go on.
    Abandon(RunId),
    /// This try may take so many milliseconds from its start (0 = for ever).
    SetTimeout(RunId, u64),
    /// Nothing more comes.
    Leave,
}

/// An executor that runs.
#[derive(Debug)]
struct Executor {
    /// Its stream is open.
    here: bool,
    /// What it works on.
    work: Option<RunId>,
    /// Since when it works on that, has nothing to do, or is not heard of.
    since: Timestamp,
    /// Its program is not ready: tasks go to others meanwhile.
    loads: bool,
    /// It gets nothing more.
    leaves: bool,
    /// It ran before this queue was read, and has not said yet what it works on.
    unheard: bool,
    /// It obeys [`Order::SetTimeout`]; those of older releases do not.
    sets_timeout: bool,
}

/// One session, by what its executors have said.
#[derive(Debug, Default)]
struct Session {
    /// By the position in the job.
    executors: BTreeMap<usize, Executor>,
    /// Jobs with tasks for it that are not over.
    jobs: BTreeSet<u64>,
    /// Executors in a row that failed without having done a task.
    failures: u32,
    /// How the last of them did.
    failure: Option<(Code, String)>,
    /// It is being ended.
    stops: bool,
}

/// All of them, by the numbers of their jobs.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<u64, Session>,
    /// What is to be said to executors.
    orders: Vec<(RunId, Order)>,
    /// Answers that are not stored yet, by job.
    answers: BTreeMap<u64, Vec<wire::Answer>>,
}

fn refused(code: Code, detail: String) -> Refused {
    Refused {
        code,
        detail,
        field: "",
    }
}

/// Says what is wrong with a session, and how many executors it may start.
pub(super) fn check(job: &Job) -> Result<(), Refused> {
    super::reuse::check(&job.spec)?;
    let Some(session) = &job.spec.session else {
        return Ok(());
    };
    let bad = |detail: String| Err(Refused::field("spec.session", detail));
    if !(1..=MOST_EXECUTORS).contains(&session.max) || session.min > session.max {
        let (min, max) = (session.min, session.max);
        return bad(format!(
            "{min} to {max} executors: at least 1, at most {MOST_EXECUTORS}, the least first"
        ));
    }
    if job.spec.gang || job.spec.stdin || !job.spec.in_session.is_empty() {
        return bad("executors do not start together, and have no input but tasks".to_owned());
    }
    Ok(())
}

impl Job {
    /// Its elements are tasks for executors.
    #[must_use]
    pub fn is_in_session(&self) -> bool {
        !self.spec.in_session.is_empty()
    }
}

impl Queue {
    /// Gives the tasks of a job their session and their input.
    ///
    /// # Errors
    /// `INVALID`, `NOT_FOUND`, or `ALREADY_TERMINAL` when the session takes no more.
    pub(crate) fn join_session(
        &self,
        spec: &mut wire::JobSpec,
        input: &Input,
    ) -> Result<(), Refused> {
        if let Some(new) = spec.session {
            let (most, what) = if new.spawns {
                (MOST_REUSING, "arrays reuse grants")
            } else {
                (MOST_SESSIONS, "sessions are open")
            };
            let open = self.sessions.open.keys().filter_map(|it| self.jobs.get(it));
            if open.filter(|it| it.spawns() == new.spawns).count() >= most {
                return Err(refused(Code::Busy, format!("{most} {what}; stop some")));
            }
        }
        if spec.session.is_some() && spec.array.is_empty() {
            spec.array = format!("0-{}", STARTS.saturating_sub(1));
        }
        if spec.in_session.is_empty() {
            if input.is_empty() {
                return Ok(());
            }
            return Err(Refused::field(
                "input",
                "only tasks of a session have input",
            ));
        }
        let session = self.named(&spec.in_session)?;
        let Some(settings) = &session.spec.session else {
            let detail = format!("{} is a job, and no session", session.name);
            return Err(Refused::field("spec.in_session", detail));
        };
        if session.is_over() || settings.closing {
            let detail = format!("{} takes no more tasks: it ends or has ended", session.name);
            return Err(refused(Code::AlreadyTerminal, detail));
        }
        let most = crate::array::MOST_ELEMENTS;
        if !(1..=most).contains(&input.len()) {
            let detail = format!("{} lines; 1 to {most}, each a task", input.len());
            return Err(Refused::field("input", detail));
        }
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

    /// A job was taken in.
    pub(super) fn enter_session(&mut self, number: u64) {
        let Some(job) = self.jobs.get(&number).filter(|job| !job.is_over()) else {
            return;
        };
        if job.spec.session.is_some() {
            self.sessions.open.entry(number).or_default();
        } else if let Some(session) = self.by_name.get(&job.spec.in_session).copied() {
            let open = self.sessions.open.entry(session).or_default();
            open.jobs.insert(number);
            self.dirty_demand.insert(session);
        }
    }

    /// The session of a job with tasks.
    fn session_of(&self, number: u64) -> Option<u64> {
        let job = self.jobs.get(&number)?;
        self.by_name.get(&job.spec.in_session).copied()
    }

    /// Something is different in a job: its session may need more executors, or fewer.
    pub(super) fn session_changed(&mut self, number: u64) {
        self.dirty_demand.extend(self.session_of(number));
    }

    /// Tasks of a session that are not over and may run.
    fn open_tasks(&self, session: u64) -> u32 {
        let jobs = self.sessions.open.get(&session).into_iter();
        let jobs = jobs.flat_map(|session| &session.jobs);
        let jobs = jobs.filter_map(|number| self.jobs.get(number));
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
    pub(super) fn executors_wanted(&self, job: &Job) -> u32 {
        let Some(session) = &job.spec.session else {
            return 0;
        };
        let open = self.open_tasks(job.number);
        let least = if session.closing { 0 } else { session.min };
        let wanted = open.clamp(least, session.max);
        wanted.saturating_sub(job.counts().running)
    }

    fn executor(&mut self, run: &RunId) -> Option<(u64, usize, &mut Executor)> {
        let (number, at) = self.locate(run)?;
        let session = self.sessions.open.get_mut(&number)?;
        Some((number, at, session.executors.get_mut(&at)?))
    }

    /// The task that this run works on, if it is an executor.
    pub(super) fn work_of(&mut self, run: &RunId) -> Option<RunId> {
        self.executor(run)?.2.work.clone()
    }

    /// Since when an executor works on its task, if it has one: nothing else is lost with it.
    /// `None` = the element is no executor.
    pub(super) fn works_since(&self, job: &Job, at: usize) -> Option<Option<Timestamp>> {
        job.spec.session.as_ref()?;
        let session = self.sessions.open.get(&job.number);
        let executor = session.and_then(|session| session.executors.get(&at));
        Some(executor.and_then(|it| it.work.as_ref().map(|_| it.since)))
    }

    fn stop_session(&mut self, name: &str, now: Timestamp) {
        // One that is over already is what was wanted.
        if let Ok(runs) = self.alter(name, &Alteration::Cancel, false, now) {
            self.kills.extend(runs);
        }
    }

    /// Lets idle executors go, ends those that are not heard of, and closes sessions that are done;
    /// gives when to look again.
    pub(super) fn mind_sessions(&mut self, now: Timestamp) -> Option<Timestamp> {
        let mut next = None;
        let sessions: Vec<u64> = self.sessions.open.keys().copied().collect();
        for number in sessions {
            let Some(job) = self.jobs.get(&number) else {
                self.sessions.open.remove(&number);
                continue;
            };
            let name = job.name.clone();
            if job.is_over() {
                self.end_tasks(number, now);
                // That is to be stored and told.
                next = Some(now);
                continue;
            }
            let Some(mut settings) = job.spec.session else {
                continue;
            };
            let (open, running) = (self.open_tasks(number), job.counts().running);
            if let Some(session) = self.sessions.open.get_mut(&number) {
                session
                    .jobs
                    .retain(|job| self.jobs.get(job).is_some_and(|it| !it.is_over()));
                let is_done = settings.closing && session.jobs.is_empty();
                if is_done && running > 0 {
                    // They leave by themselves, and so end well.
                    (settings.idle_ms, settings.min) = (1, 0);
                } else if is_done || session.failures >= MOST_FAILURES {
                    if !std::mem::replace(&mut session.stops, true) {
                        self.stop_session(&name, now);
                        next = Some(now);
                    }
                    continue;
                }
            }
            let least = open.clamp(settings.min, settings.max);
            let spare = running.saturating_sub(least);
            let moment = self.let_go(number, (settings, spare), now);
            next = next.into_iter().chain(moment).min();
        }
        next
    }

    fn let_go(
        &mut self,
        number: u64,
        (settings, spare): (wire::Session, u32),
        now: Timestamp,
    ) -> Option<Timestamp> {
        let idle = if settings.idle_ms == 0 {
            IDLE
        } else {
            settings.idle_ms
        };
        let job = self.jobs.get(&number)?;
        let session = self.sessions.open.get_mut(&number)?;
        let leaving = session.executors.values().filter(|it| it.leaves).count();
        let mut spare = spare.saturating_sub(u32::try_from(leaving).unwrap_or(u32::MAX));
        let mut next: Option<Timestamp> = None;
        for (at, executor) in &mut session.executors {
            let Some(run) = super::select::run_of(job, *at) else {
                continue;
            };
            let bears = match (executor.here, &executor.work) {
                (false, _) => RETURN_WITHIN,
                (true, None) if spare > 0 && !executor.leaves => idle,
                (true, _) => continue,
            };
            let until = Timestamp(executor.since.0.saturating_add(bears));
            if until > now {
                next = next.into_iter().chain([until]).min();
            } else if executor.here {
                spare = spare.saturating_sub(1);
                executor.leaves = true;
                self.sessions.orders.push((run, Order::Leave));
                // Orders go out at the end of a turn, and this may be before a sleep.
                next = Some(now);
            } else {
                // It is asked for once more if it is still there after as long again.
                executor.since = now;
                self.kills.push(run);
            }
        }
        next
    }

    /// The session is over: nobody does what still waits for it.
    fn end_tasks(&mut self, session: u64, now: Timestamp) {
        let Some(open) = self.sessions.open.remove(&session) else {
            return;
        };
        let job = self.jobs.get(&session);
        let name = job.map_or("", |job| &job.name);
        let has_failed = open.failures >= MOST_FAILURES;
        let cancelled = |text| (State::Cancelled, Code::Dependency, text);
        let (state, code, text) = match open.failure.filter(|_| job.is_some_and(Job::spawns)) {
            // In grants of their own they would have failed alike.
            Some((code, text)) if has_failed => (State::Failed, code, text),
            None if has_failed => cancelled(format!(
                "the executors of {name} fail: see mete logs {name}"
            )),
            Some(_) | None => cancelled(format!("its session {name} is over")),
        };
        for job in open.jobs {
            self.end_waiting(job, state, (code, &text), now);
        }
    }

    /// Says whether all that a job's tasks have answered was given out to be stored.
    pub(crate) fn has_all_answers(&self, job: &Job) -> bool {
        !self.sessions.answers.contains_key(&job.number)
    }

    /// Answers that are new, as records.
    pub(super) fn take_answers(&mut self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let new = std::mem::take(&mut self.sessions.answers).into_iter();
        let records = new.flat_map(|(number, answers)| {
            let job = self.jobs.get_mut(&number);
            job.map(|job| crate::lines::answers(job, answers))
        });
        records.flatten().collect()
    }
}
