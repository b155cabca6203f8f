//! Runs the tasks of sessions: assigns them to executors, applies their results, and stops
//! sessions.

use mete_proto::batch::v1 as wire;
use mete_sdk::model::Timestamp;
use mete_sdk::model::task::ExecFailure;
use mete_sdk::{Code, RunId, TaskPhase};

use super::Queue;
use crate::job::element::{Attempt, State};
use crate::job::{Job, run_id};
use crate::refused::Refused;
use crate::sessions::task::{ended, running_attempt, task_of};
use crate::sessions::{Order, Upkeep, framework_status};

impl Queue {
    /// Registers an executor that has connected or reconnected, with its current task.
    ///
    /// # Errors
    /// `NOT_FOUND` if the run is not an executor; `ALREADY_TERMINAL` if it has ended.
    pub(crate) fn attach(
        &mut self,
        run: &RunId,
        work: Option<RunId>,
        elapsed_ms: u64,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let element = self.jobs.locate(run).and_then(|(number, at)| {
            let job = self
                .jobs
                .get(&number)
                .filter(|job| job.spec.session.is_some())?;
            Some((number, at, job.elements.get(at)?))
        });
        let Some((number, at, element)) = element else {
            let detail = format!("{run} is not an executor of a session");
            return Err(Refused::new(Code::NotFound, detail));
        };
        if element.state.is_final() || element.attempt() != run.attempt {
            let detail = format!("{run} has ended");
            return Err(Refused::new(Code::AlreadyTerminal, detail));
        }
        if let Some(work) = work.as_ref().filter(|work| !self.may_report(run, work)) {
            let detail = format!("{work} is not a task of this executor's session");
            return Err(Refused::new(Code::NotFound, detail));
        }
        let placement = element.current.as_deref().cloned().unwrap_or_default();
        let started = Timestamp(now.0.saturating_sub(elapsed_ms));
        let unwanted = work
            .clone()
            .filter(|work| !self.adopt_task(work, placement, started));
        let assigned = self
            .sessions
            .attach(run, (number, at), work.clone(), unwanted, now);
        // The order was lost with the previous stream.
        if let Some(assigned) = assigned.filter(|assigned| Some(assigned) != work.as_ref()) {
            let text = "the task never reached its executor".to_owned();
            self.update(
                &framework_status(&assigned, TaskPhase::Lost, None, text, now),
                now,
            );
        }
        Ok(())
    }

    /// An executor is a user's process, so it may report only the tasks of its own session.
    fn may_report(&self, executor: &RunId, task: &RunId) -> bool {
        let job_of = |run: &RunId| self.jobs.locate(run).map(|(number, _)| number);
        !self.is_secure
            || job_of(task)
                .and_then(|job| self.jobs.session_of(job))
                .is_some_and(|session| job_of(executor) == Some(session))
    }

    /// Adopts a task that an executor reports as running. Returns whether it should continue.
    fn adopt_task(&mut self, work: &RunId, placement: Attempt, started: Timestamp) -> bool {
        let found = self.jobs.locate(work).filter(|(number, _)| {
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
        element.current = Some(Box::new(running_attempt(
            placement,
            work.attempt,
            started.max(job.submitted),
        )));
        job.set(at, State::Running);
        let number = job.number;
        self.pending.remove(number, at);
        true
    }

    /// Records that an executor obeys [`Order::SetTimeout`].
    pub(crate) fn resend_timeout(&mut self, run: &RunId) {
        self.sessions.resend_timeout(&self.jobs, run);
    }

    /// Records whether an executor's program is loading.
    pub(crate) fn set_loading(&mut self, run: &RunId, loading: bool, now: Timestamp) {
        self.sessions.set_loading(&self.jobs, run, loading, now);
    }

    /// Records that an executor's stream has ended.
    pub(crate) fn detach(&mut self, run: &RunId, now: Timestamp) {
        self.sessions.detach(&self.jobs, run, now);
    }

    /// Stops those of the runs that are tasks of executors, and returns the others.
    pub(crate) fn abandon(&mut self, runs: Vec<RunId>) -> Vec<RunId> {
        self.sessions.abandon(&self.jobs, runs)
    }

    /// Applies the result of a task.
    pub(crate) fn result(&mut self, executor: &RunId, result: &wire::TaskResult, now: Timestamp) {
        let work = result.work.as_ref();
        let Some(run) = work.and_then(|work| run_id(&work.task, work.attempt)) else {
            return;
        };
        self.sessions.finish_task(&self.jobs, executor, &run, now);
        if !self.may_report(executor, &run) {
            return;
        }
        let Some((number, at)) = self.jobs.locate(&run) else {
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
        end.at = self.jobs.local_time(&end, now);
        end.details.exec_failure = result.not_started.then_some(ExecFailure::Setup);
        if result.outcome() == wire::Outcome::Ok
            && job.spec.reuse == 0
            && let Err(why) = self.sessions.keep_answer(
                &mut self.jobs,
                number,
                (index, run.attempt),
                &result.output,
            )
        {
            end.phase = TaskPhase::Failed;
            end.reason = Some(Code::StoreFull);
            end.message = why;
        }
        self.update(&end, now);
        self.abort_if_failed(number, at, now);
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
        let session = self
            .jobs
            .session_of(number)
            .and_then(|it| self.jobs.get(&it));
        let aborts = |job: &&Job| job.spec.session.is_some_and(|it| it.abort_on_failure);
        if let Some(name) = session.filter(aborts).map(|job| job.name.clone()) {
            self.stop_session(&name, now);
        }
    }

    /// Assigns tasks to idle executors and returns all pending orders. Skips jobs for which `waits`
    /// is true, because they are not stored yet.
    pub(crate) fn dispatch(
        &mut self,
        waits: impl Fn(u64) -> bool,
        now: Timestamp,
    ) -> Vec<(RunId, Order)> {
        for session in self.sessions.numbers() {
            let mut skipped_nodes = Vec::new();
            while let Some((executor, placement)) =
                self.sessions
                    .idle_executor(&self.jobs, session, &skipped_nodes)
            {
                let Some(job) = self
                    .sessions
                    .next_job(&self.jobs, &self.pending, session, &waits)
                else {
                    break;
                };
                let max_age = self.jobs.get(&session);
                let max_age = max_age
                    .and_then(|it| crate::sessions::reuse::max_age(it, &placement.partition));
                if placement.running && max_age.is_some_and(|it| now.since(placement.started) > it)
                {
                    self.sessions.drain_executors(&self.jobs, &[executor]);
                    continue;
                }
                let node = placement.node.clone();
                let Some(at) =
                    self.sessions
                        .next_task_for(&self.jobs, &self.pending, (session, job), &node)
                else {
                    skipped_nodes.push(node);
                    continue;
                };
                let Some(start) = self.start_at((job, at), running_attempt(placement, 0, now))
                else {
                    break;
                };
                self.launched(&start.run, now);
                let (input, limit) =
                    task_of(&self.jobs, (session, job), &start, &node).unwrap_or_default();
                self.sessions
                    .assign(&self.jobs, executor, (start.run, input, limit), now);
            }
        }
        self.sessions.take_orders()
    }

    /// Does the periodic work of all sessions. Returns the next timer.
    pub(super) fn maintain_sessions(&mut self, now: Timestamp) -> Option<Timestamp> {
        let mut next = None;
        for number in self.sessions.numbers() {
            // After a stop or close, wake the loop at once to store and report it.
            match self
                .sessions
                .maintain(&self.jobs, &mut self.outbox, number, now)
            {
                None => {}
                Some(Upkeep::Wait(until)) => next = next.into_iter().chain([until]).min(),
                Some(Upkeep::Stop(name)) => {
                    self.stop_session(&name, now);
                    next = Some(now);
                }
                Some(Upkeep::Closed(jobs, state, code, text)) => {
                    for job in jobs {
                        self.end_waiting(job, state, (code, &text), now);
                    }
                    next = Some(now);
                }
            }
        }
        next
    }

    fn stop_session(&mut self, name: &str, now: Timestamp) {
        // An error means that the session has already ended.
        if let Ok(runs) = self.cancel(name, false, now) {
            self.outbox.kill(runs);
        }
    }
}
