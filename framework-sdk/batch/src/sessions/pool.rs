//! Tracks each executor's connection, its current task and the commands sent to it.

use std::collections::BTreeSet;

use mete_proto::batch::v1 as wire;
use mete_sdk::model::{StatusSource, Timestamp};
use mete_sdk::{Code, Exit, RunId, TaskPhase, TaskUpdate};

use super::{Executor, MAX_ANSWER_BYTES, MAX_JOB_ANSWER_BYTES, Order, Sessions};
use crate::job::Job;
use crate::job::element::{Attempt, State};
use crate::job::pending::{LOOKAHEAD, Pending};
use crate::job::table::JobTable;

impl Sessions {
    /// Registers the executors that survived a restart; each must report its work.
    pub(crate) fn expect_executors(
        &mut self,
        jobs: &JobTable,
        alive: &BTreeSet<(u64, usize)>,
        now: Timestamp,
    ) {
        for (number, at) in alive {
            if let Some(session) = self.open.get_mut(number)
                && jobs
                    .get(number)
                    .is_some_and(|job| job.spec.session.is_some())
            {
                let executor = Executor {
                    since: now,
                    awaiting_report: true,
                    ..Executor::default()
                };
                session.executors.insert(*at, executor);
            }
        }
    }

    /// Records whether an executor's program is loading.
    pub(crate) fn set_loading(
        &mut self,
        jobs: &JobTable,
        run: &RunId,
        loading: bool,
        now: Timestamp,
    ) {
        if let Some((_, _, executor)) = self.executor(jobs, run) {
            (executor.loading, executor.since) = (loading, now);
        }
    }

    /// Records that an executor's stream has ended; it may reconnect.
    pub(crate) fn detach(&mut self, jobs: &JobTable, run: &RunId, now: Timestamp) {
        if let Some((_, _, executor)) = self.executor(jobs, run) {
            (executor.connected, executor.since) = (false, now);
        }
    }

    pub(crate) fn keep_answer(
        &mut self,
        jobs: &mut JobTable,
        number: u64,
        (index, attempt): (u32, u32),
        output: &str,
    ) -> Result<(), String> {
        let advice = "write it to a file and return the file name";
        if output.len() > MAX_ANSWER_BYTES {
            let bytes = output.len();
            return Err(format!("an answer of {bytes} bytes is too long: {advice}"));
        }
        if let Some(job) = jobs.get_mut(&number) {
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
        let new = self.answers.entry(number).or_default();
        new.push(answer);
        Ok(())
    }

    /// Tells executors to stop those of the runs that are their tasks. Returns the other runs,
    /// which the broker must kill.
    pub(crate) fn abandon(&mut self, jobs: &JobTable, runs: Vec<RunId>) -> Vec<RunId> {
        let mut others = Vec::new();
        for run in runs {
            let job = jobs.locate(&run).and_then(|(number, _)| jobs.get(&number));
            if !job.is_some_and(Job::is_in_session) {
                others.push(run);
                continue;
            }
            // A disconnected executor gets the order when it reconnects.
            if let Some(executor) = self.works_on(jobs, &run) {
                self.orders.push((executor, Order::Abandon(run)));
            }
        }
        others
    }

    /// The connected executor that works on a task.
    pub(crate) fn works_on(&self, jobs: &JobTable, run: &RunId) -> Option<RunId> {
        let all = self.open.iter();
        let mut all = all.flat_map(|(number, session)| {
            let executors = session.executors.iter();
            executors.map(move |(at, executor)| (*number, *at, executor))
        });
        let (number, at, _) =
            all.find(|(_, _, it)| it.connected && it.work.as_ref() == Some(run))?;
        jobs.get(&number)?.run(at)
    }

    /// Tells the executors among these preempted runs to exit after their current task.
    pub(crate) fn drain_executors(&mut self, jobs: &JobTable, runs: &[RunId]) {
        for run in runs {
            if let Some((_, _, executor)) = self.executor(jobs, run)
                && !std::mem::replace(&mut executor.draining, true)
            {
                self.orders.push((run.clone(), Order::Leave));
            }
        }
    }

    /// An idle, connected executor; `None` while any executor has yet to report its work.
    pub(crate) fn idle_executor(
        &self,
        jobs: &JobTable,
        session: u64,
        skipped_nodes: &[String],
    ) -> Option<(RunId, Attempt)> {
        let job = jobs.get(&session)?;
        let executors = &self.open.get(&session)?.executors;
        if executors.values().any(|executor| executor.awaiting_report) {
            return None;
        }
        let is_idle = |(at, it): &(&usize, &Executor)| {
            // An executor that is being killed gets no task.
            let runs = job.elements.get(**at).map(|element| element.state) == Some(State::Running);
            runs && it.connected && it.work.is_none() && !it.loading && !it.draining
        };
        let (at, _) = executors
            .iter()
            .filter(is_idle)
            .find(|(at, _)| node_of(job, **at).is_none_or(|it| !skipped_nodes.contains(it)))?;
        let attempt = job.elements.get(*at)?.current.as_deref().cloned();
        Some((job.run(*at)?, attempt.unwrap_or_default()))
    }

    /// Whether an executor on another node takes tasks.
    fn has_executor_elsewhere(&self, jobs: &JobTable, session: u64, node: &str) -> bool {
        let Some((job, open)) = jobs.get(&session).zip(self.open.get(&session)) else {
            return false;
        };
        open.executors.iter().any(|(at, it)| {
            it.connected && !it.draining && node_of(job, *at).is_some_and(|it| it != node)
        })
    }

    /// The job whose task comes next: by priority, then by age.
    pub(crate) fn next_job(
        &self,
        jobs: &JobTable,
        pending: &Pending,
        session: u64,
        waits: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let numbers = self.open.get(&session)?.jobs.iter();
        let jobs = numbers.filter_map(|number| jobs.get(number));
        let may_run = |job: &&Job| {
            let is_ready = pending.ready_count(job.number) > 0;
            is_ready && job.blocked.is_none() && job.wanted() > 0 && !waits(job.number)
        };
        let jobs = jobs.filter(may_run);
        let next = jobs.min_by_key(|job| (std::cmp::Reverse(job.spec.priority), job.number));
        next.map(|job| job.number)
    }

    /// Registers a connected executor, and tells it to stop its task if that is `unwanted`. Returns
    /// the task that it was last given.
    pub(crate) fn attach(
        &mut self,
        run: &RunId,
        (number, at): (u64, usize),
        work: Option<RunId>,
        unwanted: Option<RunId>,
        now: Timestamp,
    ) -> Option<RunId> {
        let open = self.open.entry(number).or_default();
        let before = open.executors.remove(&at);
        let (assigned, draining) = before.map_or((None, false), |it| (it.work, it.draining));
        let executor = Executor {
            connected: true,
            work,
            since: now,
            draining,
            ..Executor::default()
        };
        open.executors.insert(at, executor);
        let orders = unwanted.map(Order::Abandon).into_iter();
        let orders = orders.chain(draining.then_some(Order::Leave));
        let orders = orders.map(|order| (run.clone(), order));
        self.orders.extend(orders);
        assigned
    }

    /// Marks an executor idle if `run` is its current task.
    pub(crate) fn finish_task(
        &mut self,
        jobs: &JobTable,
        executor: &RunId,
        run: &RunId,
        now: Timestamp,
    ) {
        if let Some((number, _, executor)) = self.executor(jobs, executor)
            && executor.work.as_ref() == Some(run)
        {
            (executor.work, executor.since) = (None, now);
            // The executors can start. A task that crashes one uses up its own retries and does not
            // stop the session.
            if let Some(session) = self.open.get_mut(&number) {
                session.failures = 0;
            }
        }
    }

    /// Removes an ended executor. Returns the status that ends its current task, if it had one.
    pub(crate) fn executor_ended(
        &mut self,
        jobs: &JobTable,
        (number, at): (u64, usize),
        end: &TaskUpdate,
        is_requeued: bool,
    ) -> Option<TaskUpdate> {
        let session = self.open.get_mut(&number)?;
        let work = session.executors.remove(&at).and_then(|it| it.work);
        // A task that runs out of memory kills its executor, and the task is at fault.
        let task_at_fault = work.is_some() && end.reason == Some(Code::OutOfMemory);
        // A `--reuse` executor that received a task did start, and the task's retries are bounded.
        let has_begun = work.is_some() && jobs.get(&number).is_some_and(Job::spawns);
        // It exits 0 when drained, and still counts as failed if a task ran out of memory.
        let has_left = end.exit == Some(Exit::Code(0));
        if end.phase == TaskPhase::Failed
            && !task_at_fault
            && !has_begun
            && !has_left
            && !is_requeued
        {
            session.failures = session.failures.saturating_add(1);
            session.failure = end.reason.map(|code| (code, end.message.clone()));
        }
        let work = work?;
        let evicted = end.reason.filter(|reason| *reason == Code::Evicted);
        let phase = match (task_at_fault, evicted) {
            (true, _) => TaskPhase::Failed,
            (false, Some(_)) => TaskPhase::Killed,
            (false, None) => TaskPhase::Lost,
        };
        let text = format!("its executor {} has ended", end.task);
        Some(framework_status(&work, phase, end.reason, text, end.at))
    }

    /// Gives an executor a task with its input and timeout.
    pub(crate) fn assign(
        &mut self,
        jobs: &JobTable,
        executor: RunId,
        (task, input, timeout_ms): (RunId, String, u64),
        now: Timestamp,
    ) {
        if let Some((_, _, state)) = self.executor(jobs, &executor) {
            (state.work, state.since) = (Some(task.clone()), now);
        }
        self.orders
            .push((executor, Order::Run(task, input, timeout_ms)));
    }

    pub(crate) fn take_orders(&mut self) -> Vec<(RunId, Order)> {
        std::mem::take(&mut self.orders)
    }

    /// The ready task for an executor on a node. A retry waits for one on another node, if any.
    pub(crate) fn next_task_for(
        &self,
        jobs: &JobTable,
        pending: &Pending,
        (session, number): (u64, u64),
        node: &str,
    ) -> Option<usize> {
        let job = jobs.get(&number)?;
        let has_failed_here = |at: usize| {
            job.elements.get(at).is_some_and(|it| {
                it.exit.is_some() && it.current.as_ref().is_some_and(|last| last.node == node)
            })
        };
        let mut ready = pending.ready(number).take(LOOKAHEAD);
        ready.find(|at| !has_failed_here(*at) || !self.has_executor_elsewhere(jobs, session, node))
    }
}

fn node_of(job: &Job, at: usize) -> Option<&String> {
    Some(&job.elements.get(at)?.current.as_ref()?.node)
}

/// A terminal status for a task, made by the framework itself.
pub(crate) fn framework_status(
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
        details: Default::default(),
    }
}
