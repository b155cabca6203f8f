//! The executor protocol on the queue's side: attaching executors, assigning tasks and taking
//! results.

use std::collections::BTreeSet;

use mete_proto::batch::v1 as wire;
use mete_sdk::model::{StatusSource, Timestamp};
use mete_sdk::{Code, Exit, RunId, TaskPhase, TaskUpdate};

use super::super::reuse::configures_executor;
use super::super::select::run_of;
use super::super::{Queue, Refused, Start};
use super::{Executor, MAX_ANSWER_BYTES, MAX_JOB_ANSWER_BYTES, Order, refused};
use crate::element::{Attempt, State};
use crate::job::Job;
use crate::launch::LaunchTemplate;
use crate::task_spec::TIME_LIMIT;

impl Queue {
    /// Registers the executors that survived a restart; each must report its work.
    pub(in crate::queue) fn expect_executors(
        &mut self,
        alive: &BTreeSet<(u64, usize)>,
        now: Timestamp,
    ) {
        for (number, at) in alive {
            if let Some(session) = self.sessions.open.get_mut(number)
                && self
                    .jobs
                    .get(number)
                    .is_some_and(|job| job.spec.session.is_some())
            {
                session.executors.insert(
                    *at,
                    Executor {
                        here: false,
                        work: None,
                        since: now,
                        loads: false,
                        leaves: false,
                        unheard: true,
                        sets_timeout: false,
                    },
                );
            }
        }
    }

    /// Registers an executor that has connected or reconnected, with its current task.
    ///
    /// # Errors
    /// `NOT_FOUND` if the run is not an executor; `ALREADY_TERMINAL` if it has ended.
    pub fn attach(
        &mut self,
        run: &RunId,
        work: Option<RunId>,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let element = self.locate(run).and_then(|(number, at)| {
            let job = self
                .jobs
                .get(&number)
                .filter(|job| job.spec.session.is_some())?;
            Some((number, at, job.elements.get(at)?))
        });
        let Some((number, at, element)) = element else {
            let detail = format!("{run} is not an executor of a session");
            return Err(refused(Code::NotFound, detail));
        };
        if element.state.is_final() || element.attempt() != run.attempt {
            let detail = format!("{run} has ended");
            return Err(refused(Code::AlreadyTerminal, detail));
        }
        let place = element.present.as_deref().cloned().unwrap_or_default();
        let unwanted = work
            .clone()
            .filter(|work| !self.is_wanted_on(work, place, now));
        let open = self.sessions.open.entry(number).or_default();
        let before = open.executors.remove(&at);
        let (given, leaves) = before.map_or((None, false), |it| (it.work, it.leaves));
        let executor = Executor {
            here: true,
            work: work.clone(),
            since: now,
            loads: false,
            leaves,
            unheard: false,
            sets_timeout: false,
        };
        open.executors.insert(at, executor);
        let orders = unwanted.map(Order::Abandon).into_iter();
        let orders = orders.chain(leaves.then_some(Order::Leave));
        let orders = orders.map(|order| (run.clone(), order));
        self.sessions.orders.extend(orders);
        // The order was lost with the previous stream.
        if let Some(given) = given.filter(|given| Some(given) != work.as_ref()) {
            let text = "the task never reached its executor".to_owned();
            self.update(
                &framework_status(&given, TaskPhase::Lost, None, text, now),
                now,
            );
        }
        Ok(())
    }

    /// Adopts a task that an executor reports as running. Returns whether it should continue.
    fn is_wanted_on(&mut self, work: &RunId, place: Attempt, now: Timestamp) -> bool {
        let found = self.locate(work).filter(|(number, _)| {
            let job = self.jobs.get(number);
            job.is_some_and(Job::is_in_session)
        });
        let Some((job, at)) =
            found.and_then(|(number, at)| Some((self.jobs.get_mut(&number)?, at)))
        else {
            return false;
        };
        let element = job.elements.get_mut(at);
        let Some(element) = element.filter(|element| element.attempt() == work.attempt) else {
            return false;
        };
        if element.state != State::Pending {
            return element.state == State::Running;
        }
        element.present = Some(Box::new(at_work(place, work.attempt, now)));
        job.set(at, State::Running);
        let number = job.number;
        self.unqueue(number, at);
        true
    }

    /// Records whether an executor's program is loading.
    pub fn loads(&mut self, run: &RunId, loads: bool, now: Timestamp) {
        if let Some((_, _, executor)) = self.executor(run) {
            (executor.loads, executor.since) = (loads, now);
        }
    }

    /// Records that an executor's stream has ended; it may reconnect.
    pub fn detach(&mut self, run: &RunId, now: Timestamp) {
        if let Some((_, _, executor)) = self.executor(run) {
            (executor.here, executor.since) = (false, now);
        }
    }

    /// Applies the result of a task.
    pub fn result(&mut self, executor: &RunId, result: &wire::TaskResult, now: Timestamp) {
        let work = result.work.as_ref();
        let Some(run) = work.and_then(|work| crate::job::run_id(&work.task, work.attempt)) else {
            return;
        };
        if let Some((number, _, executor)) = self.executor(executor)
            && executor.work.as_ref() == Some(&run)
        {
            (executor.work, executor.since) = (None, now);
            // The executors can start. A task that crashes one uses up its own retries and does not
            // stop the session.
            if let Some(session) = self.sessions.open.get_mut(&number) {
                session.failures = 0;
            }
        }
        let Some((number, at)) = self.locate(&run) else {
            return;
        };
        let Some(job) = self.jobs.get(&number).filter(|job| job.is_in_session()) else {
            return;
        };
        let element = job.elements.get(at);
        let is_open = |state: State| !state.is_final();
        if !element.is_some_and(|it| is_open(it.state) && it.attempt() == run.attempt) {
            return;
        }
        let index = job.indices.get(at).copied().unwrap_or(0);
        let mut end = ended(&run, result);
        if result.outcome() == wire::Outcome::Ok
            && job.spec.reuse == 0
            && let Err(why) = self.keep_answer(number, (index, run.attempt), &result.output)
        {
            end.phase = TaskPhase::Failed;
            end.reason = Some(Code::StoreFull);
            end.message = why;
        }
        self.update(&end, now);
        self.abort_if_failed(number, at, now);
    }

    fn keep_answer(
        &mut self,
        number: u64,
        (index, attempt): (u32, u32),
        output: &str,
    ) -> Result<(), String> {
        let advice = "write it to a file and return the file name";
        if output.len() > MAX_ANSWER_BYTES {
            let bytes = output.len();
            return Err(format!("an answer of {bytes} bytes is too long: {advice}"));
        }
        if let Some(job) = self.jobs.get_mut(&number) {
            let answered = job.answered.saturating_add(output.len());
            if answered > MAX_JOB_ANSWER_BYTES {
                let detail =
                    format!("the job's answers take more than {MAX_JOB_ANSWER_BYTES} bytes");
                return Err(format!("{detail}: {advice}"));
            }
            job.answered = answered;
        }
        let answer = wire::Answer {
            index,
            attempt,
            output: output.to_owned(),
        };
        let new = self.sessions.answers.entry(number).or_default();
        new.push(answer);
        Ok(())
    }

    /// Stops a session with `abort_on_failure` if this task has failed.
    fn abort_if_failed(&mut self, number: u64, at: usize, now: Timestamp) {
        let job = self.jobs.get(&number);
        let element = job.and_then(|job| job.elements.get(at));
        let has_failed = |state: State| {
            matches!(
                state,
                State::Failed | State::Timeout | State::OutOfMemory | State::NodeFail
            )
        };
        if !element.is_some_and(|element| has_failed(element.state)) {
            return;
        }
        let session = self.session_of(number).and_then(|it| self.jobs.get(&it));
        let aborts = |job: &&Job| job.spec.session.is_some_and(|it| it.abort_on_failure);
        if let Some(name) = session.filter(aborts).map(|job| job.name.clone()) {
            self.stop_session(&name, now);
        }
    }

    /// Handles the end of an executor: its current task is retried elsewhere.
    pub(in crate::queue) fn executor_ended(
        &mut self,
        (number, at): (u64, usize),
        end: &TaskUpdate,
    ) {
        let Some(session) = self.sessions.open.get_mut(&number) else {
            return;
        };
        let work = session.executors.remove(&at).and_then(|it| it.work);
        // A task that runs out of memory kills its executor, and the task is at fault.
        let is_to_blame = work.is_some() && end.reason == Some(Code::OutOfMemory);
        // A `--reuse` executor that received a task did start, and the task's retries are bounded.
        let has_begun = work.is_some() && self.jobs.get(&number).is_some_and(Job::spawns);
        // It exits 0 when told to leave, and still counts as failed if a task ran out of memory.
        let has_left = end.exit == Some(Exit::Code(0));
        if end.phase == TaskPhase::Failed && !is_to_blame && !has_begun && !has_left {
            session.failures = session.failures.saturating_add(1);
            session.failure = end.reason.map(|code| (code, end.message.clone()));
        }
        let Some(work) = work else { return };
        let evicted = end.reason.filter(|reason| *reason == Code::Evicted);
        let phase = match (is_to_blame, evicted) {
            (true, _) => TaskPhase::Failed,
            (false, Some(_)) => TaskPhase::Killed,
            (false, None) => TaskPhase::Lost,
        };
        let text = format!("its executor {} has ended", end.task);
        self.update(
            &framework_status(&work, phase, end.reason, text, end.at),
            end.at,
        );
    }

    /// Tells executors to stop those of the runs that are their tasks. Returns the other runs,
    /// which the broker must kill.
    pub fn abandon(&mut self, runs: Vec<RunId>) -> Vec<RunId> {
        let mut others = Vec::new();
        for run in runs {
            let job = self
                .locate(&run)
                .and_then(|(number, _)| self.jobs.get(&number));
            if !job.is_some_and(Job::is_in_session) {
                others.push(run);
                continue;
            }
            // A disconnected executor is told when it reconnects.
            if let Some(executor) = self.works_on(&run) {
                self.sessions.orders.push((executor, Order::Abandon(run)));
            }
        }
        others
    }

    /// The connected executor that works on a task.
    pub(in crate::queue) fn works_on(&self, run: &RunId) -> Option<RunId> {
        let all = self.sessions.open.iter();
        let mut all = all.flat_map(|(number, session)| {
            let executors = session.executors.iter();
            executors.map(move |(at, executor)| (*number, *at, executor))
        });
        let (number, at, _) = all.find(|(_, _, it)| it.here && it.work.as_ref() == Some(run))?;
        run_of(self.jobs.get(&number)?, at)
    }

    /// Tells the executors among these preempted runs to exit after their current task.
    pub fn drain_executors(&mut self, runs: &[RunId]) {
        for run in runs {
            if let Some((_, _, executor)) = self.executor(run)
                && !std::mem::replace(&mut executor.leaves, true)
            {
                self.sessions.orders.push((run.clone(), Order::Leave));
            }
        }
    }

    /// Assigns tasks to idle executors and returns all pending orders. Skips jobs for which `waits`
    /// is true, because they are not stored yet.
    pub fn dispatch(&mut self, waits: impl Fn(u64) -> bool, now: Timestamp) -> Vec<(RunId, Order)> {
        let sessions: Vec<u64> = self.sessions.open.keys().copied().collect();
        for session in sessions {
            while let Some((executor, place)) = self.idle_executor(session) {
                let Some(job) = self.next_job(session, &waits) else {
                    break;
                };
                let node = place.node.clone();
                let Some(start) = self.start(job, at_work(place, 0, now)) else {
                    break;
                };
                self.launched(&start.run, now);
                let (input, limit) = self
                    .task_of((session, job), &start, &node)
                    .unwrap_or_default();
                if let Some((_, _, executor)) = self.executor(&executor) {
                    (executor.work, executor.since) = (Some(start.run.clone()), now);
                }
                let order = Order::Run(start.run, input, limit);
                self.sessions.orders.push((executor, order));
            }
        }
        std::mem::take(&mut self.sessions.orders)
    }

    /// The input of a task, and how long it may take in milliseconds.
    fn task_of(
        &self,
        (session, job): (u64, u64),
        start: &Start,
        node: &str,
    ) -> Option<(String, u64)> {
        let job = self.jobs.get(&job)?;
        if job.spec.reuse == 0 {
            let limit = self.jobs.get(&session)?.spec.session?.task_timeout_ms;
            return Some((job.input.line(start.rank)?.to_owned(), limit));
        }
        let mut own = LaunchTemplate::of(job)
            .launch(start, node, Timestamp::default())
            .environment;
        own.insert("METE_JOB".to_owned(), job.name.clone());
        let limit = Some(job.spec.time_limit_ms).filter(|it| *it > 0);
        own.extend(limit.map(|it| (TIME_LIMIT.to_owned(), (it / 1000).to_string())));
        let kept_back = job
            .spec
            .environment
            .iter()
            .filter(|(name, _)| configures_executor(name));
        for (name, value) in kept_back {
            own.entry(name.clone()).or_insert_with(|| value.clone());
        }
        Some((serde_json::to_string(&own).ok()?, job.spec.time_limit_ms))
    }

    /// An idle, connected executor; `None` while any executor has yet to report its work.
    fn idle_executor(&self, session: u64) -> Option<(RunId, Attempt)> {
        let job = self.jobs.get(&session)?;
        let executors = &self.sessions.open.get(&session)?.executors;
        if executors.values().any(|executor| executor.unheard) {
            return None;
        }
        let is_idle = |(at, it): &(&usize, &Executor)| {
            // An executor that is being killed gets no task.
            let runs = job.elements.get(**at).map(|element| element.state) == Some(State::Running);
            runs && it.here && it.work.is_none() && !it.loads && !it.leaves
        };
        let (at, _) = executors.iter().find(is_idle)?;
        let place = job.elements.get(*at)?.present.as_deref().cloned();
        Some((run_of(job, *at)?, place.unwrap_or_default()))
    }

    /// The job whose task comes next: by priority, then by age.
    fn next_job(&self, session: u64, waits: impl Fn(u64) -> bool) -> Option<u64> {
        let jobs = self.sessions.open.get(&session)?.jobs.iter();
        let jobs = jobs.filter_map(|number| self.jobs.get(number));
        let may_run = |job: &&Job| {
            let is_ready = self.ready.get(&job.number).is_some_and(|it| !it.is_empty());
            is_ready && job.blocked.is_none() && job.wanted() > 0 && !waits(job.number)
        };
        let jobs = jobs.filter(may_run);
        let next = jobs.min_by_key(|job| (std::cmp::Reverse(job.spec.priority), job.number));
        next.map(|job| job.number)
    }
}

/// The attempt of a task that starts in an executor.
fn at_work(place: Attempt, attempt: u32, now: Timestamp) -> Attempt {
    Attempt {
        attempt,
        node: place.node,
        agent: place.agent,
        node_address: place.node_address,
        started: now,
        running: true,
        ..Attempt::default()
    }
}

/// Converts a task's result to a status.
fn ended(run: &RunId, result: &wire::TaskResult) -> TaskUpdate {
    use wire::Outcome;
    let number = u8::try_from(result.exit.unsigned_abs())
        .unwrap_or(u8::MAX)
        .max(1);
    let (phase, reason, exit) = match result.outcome() {
        Outcome::Ok => (TaskPhase::Finished, None, Some(Exit::Code(0))),
        Outcome::Timeout => (TaskPhase::Failed, Some(Code::TimeLimit), None),
        Outcome::Abandoned => (TaskPhase::Killed, Some(Code::KilledByFramework), None),
        Outcome::Failed | Outcome::Crashed if result.out_of_memory => {
            let exit = match result.exit {
                ..0 => Some(Exit::Signal(number)),
                0 => None,
                1.. => Some(Exit::Code(number)),
            };
            (TaskPhase::Failed, Some(Code::OutOfMemory), exit)
        }
        Outcome::Failed if result.exit < 0 => (
            TaskPhase::Failed,
            Some(Code::Signal),
            Some(Exit::Signal(number)),
        ),
        Outcome::Failed | Outcome::Crashed | Outcome::Unspecified => (
            TaskPhase::Failed,
            Some(Code::ExitCode),
            Some(Exit::Code(number)),
        ),
    };
    let message = if phase == TaskPhase::Finished {
        String::new()
    } else {
        result.output.clone()
    };
    TaskUpdate {
        exit,
        ..framework_status(run, phase, reason, message, Timestamp(result.ended_ms))
    }
}

/// A terminal status for a task, made by the framework itself.
fn framework_status(
    run: &RunId,
    phase: TaskPhase,
    reason: Option<Code>,
    message: String,
    at: Timestamp,
) -> TaskUpdate {
    TaskUpdate {
        task: run.task.clone(),
        attempt: run.attempt,
        sequence: 0,
        phase,
        reason,
        message,
        source: StatusSource::Framework,
        at,
        exit: None,
        usage: None,
        coalesced: false,
        agent: None,
        claim: None,
    }
}
