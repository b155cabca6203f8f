//! Applies each job's [`Failures`]: requeues commands that never ran, and keeps claims and launches
//! away from the nodes that failed them.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_proto::batch::v1::JobState;
use mete_sdk::model::details::ExecFailure;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, ExtendedUpdate, RunId, TaskPhase};

use super::Queue;
use super::failures::{Failures, MAX_ATTEMPTS, MAX_CAUSE_BYTES, Names};
use crate::allocation::inventory::Node;
use crate::job::Job;
use crate::job::element::{Attempt, State};
use crate::job::outbox::Outbox;
use crate::job::pending::{LOOKAHEAD, Pending};
use crate::job::retry::{MAX_REQUEUES, Next};
use crate::job::table::JobTable;

/// How long agents take to find a new leader.
const RECONNECT_TIME: Span = Span::seconds(10);

/// What to do about a command that never ran. Its element waits again without using a retry.
enum Remedy {
    /// Also drain these executors, whose node the session now avoids.
    Requeue(Vec<RunId>),
    /// Also hold the job, for this cause.
    Hold(String),
}

#[derive(Debug, Default)]
pub(crate) struct Avoidance {
    /// By job.
    failures: BTreeMap<u64, Failures>,
    /// The nodes that took tasks when they were last listed.
    nodes: Vec<Node>,
    /// Until then, the list may lack nodes whose agents are still reconnecting.
    incomplete_until: Timestamp,
    /// When a job's demand changes.
    timers: BTreeSet<(Timestamp, u64)>,
    /// The time of the last tick.
    now: Timestamp,
}

impl Avoidance {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        self.incomplete_until = step.apply(self.incomplete_until);
        self.now = step.apply(self.now);
        let timers = self.timers.iter();
        self.timers = timers.map(|&(when, job)| (step.apply(when), job)).collect();
        self.failures
            .values_mut()
            .for_each(|it| it.clock_stepped(step));
    }

    /// Runs the due timers, and returns the next.
    pub(super) fn tick(&mut self, outbox: &mut Outbox, now: Timestamp) -> Option<Timestamp> {
        self.now = now;
        while let Some((when, number)) = self.timers.first().copied() {
            if when > now {
                return Some(when);
            }
            self.timers.pop_first();
            outbox.touch(number);
        }
        None
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.failures.remove(&number);
    }

    pub(super) fn is_backing_off(&self, session: u64) -> bool {
        self.failures
            .get(&session)
            .is_some_and(|it| it.is_backing_off(self.now))
    }

    fn avoided(&mut self, job: &Job, at: usize) -> Names {
        let failures = self.failures.get_mut(&job.number);
        failures
            .map(|it| it.avoided(job, at, &self.nodes, self.now))
            .unwrap_or_default()
    }

    /// Records that an element's command has started, if the status shows that.
    pub(super) fn note_start(
        &mut self,
        jobs: &JobTable,
        outbox: &mut Outbox,
        (number, at): (u64, usize),
        update: &ExtendedUpdate,
    ) {
        if !self.failures.is_empty()
            && let Some(job) = jobs.get(&number).filter(|it| !it.spawns())
            && let Some(element) = job
                .elements
                .get(at)
                .filter(|it| it.attempt() == update.attempt)
            && let Some(current) = element.current.as_deref()
            && let Some(owner) = jobs.get(&jobs.placed_by(job))
            && let Some(failures) = self.failures.get_mut(&owner.number)
        {
            let is_news = if is_single(job, current) {
                (!current.running || job.is_in_session())
                    && (update.phase == TaskPhase::Running || update.exit.is_some())
            } else {
                !job.spec.gang && update.phase == TaskPhase::Finished
            };
            if is_news && !is_failed_start(update) {
                failures.started(owner, at, &current.node);
                outbox.touch(owner.number);
            }
        }
    }

    /// Records a failed attempt. Returns what to do instead of the `usual` next step, if anything.
    fn record_failure(
        &mut self,
        jobs: &mut JobTable,
        (number, at): (u64, usize),
        update: &ExtendedUpdate,
        usual: Next,
        now: Timestamp,
    ) -> Option<Remedy> {
        let job = jobs.get(&number)?;
        let element = job.elements.get(at)?;
        let current = element.current.as_deref()?;
        let is_own_limit = matches!(update.reason, Some(Code::TimeLimit | Code::OutOfMemory));
        let is_retried = matches!(usual, Next::Again { .. }) && !job.is_in_session();
        if !is_failed_start(update) && (is_own_limit || !is_retried) {
            return None;
        }
        let agent = update.agent.map(|it| it.to_string());
        let companion = current
            .nodes
            .iter()
            .find(|it| Some(&it.agent_id) == agent.as_ref());
        let node = companion.map_or(&current.node, |it| &it.node);
        let owner = jobs.get(&jobs.placed_by(job)).filter(|it| !it.is_over())?;
        let is_listed = now >= self.incomplete_until;
        let may_pass = update.reason == Some(Code::PrepareFailed) || !is_listed;
        let nodes = &self.nodes;
        let failures = self
            .failures
            .entry(owner.number)
            .or_insert_with(|| Failures::new(has_started(owner)));
        let is_requeued = if is_failed_start(update) {
            failures.note_cause(node, &update.message);
            let cause = update
                .details
                .exec_failure
                .unwrap_or(ExecFailure::NotExecutable);
            let cause = (!may_pass).then_some(cause);
            let no_requeue = job.spec.ends.as_ref().is_some_and(|it| it.no_requeue);
            let may_have_run = job.spec.gang || current.nodes.len() > 1 && update.exit.is_some();
            // The tasks of a session share one history, which each success resets.
            let max = if job.is_in_session() {
                MAX_ATTEMPTS - 1
            } else {
                MAX_REQUEUES
            };
            let may_repeat = !(no_requeue && may_have_run);
            let has_attempts = failures.not_started((owner, at), (node, cause), nodes, now)
                && usize::from(element.requeues) < usize::from(max) + evictions(job, at);
            let is_held = job.spec.conditions.as_ref().is_some_and(|it| it.held);
            if update.details.exec_failure == Some(ExecFailure::Prolog)
                && may_repeat
                && job.spec.session.is_none()
                && (is_held
                    || !has_attempts
                    || failures.prolog_failed(job, node, is_listed.then_some(nodes.as_slice())))
            {
                let cause = if current.nodes.len() > 1 {
                    update.message.clone()
                } else {
                    format!("on node {node}: {}", update.message)
                };
                return Some(Remedy::Hold(cause));
            }
            has_attempts && may_repeat
        } else {
            failures.failed(owner, at, node, now);
            false
        };
        self.timers.extend(
            failures
                .deadlines(owner, at, node)
                .into_iter()
                .map(|it| (it, owner.number)),
        );
        if is_requeued
            && job.is_in_session()
            && failures.avoided(owner, at, nodes, now).contains(node)
        {
            let mut executors: Vec<_> = owner.running().collect();
            executors.retain(|run| jobs.live_attempt(run).is_some_and(|it| it.node == *node));
            return Some(Remedy::Requeue(executors));
        } else if !is_requeued && update.reason == Some(Code::PrepareFailed) {
            let summary = failures.summary(owner, at)?;
            let current = jobs.attempt_mut(number, at)?;
            current.message = format!("{summary}; last error: {}", current.message);
        }
        is_requeued.then_some(Remedy::Requeue(Vec::new()))
    }

    /// The ready element to launch on a node. Gangs and planned layouts rely on their claims.
    pub(super) fn next_for(
        &mut self,
        jobs: &JobTable,
        pending: &Pending,
        number: u64,
        node: &str,
    ) -> Option<usize> {
        let job = jobs.get(&number)?;
        let mut ready = pending.ready(number).take(LOOKAHEAD);
        ready.find(|at| job.spec.gang || job.is_planned() || !self.avoided(job, *at).contains(node))
    }

    /// Has each changed claim exclude the nodes that all of its job's next elements avoid.
    pub(super) fn update_avoided(
        &mut self,
        jobs: &mut JobTable,
        pending: &Pending,
        outbox: &mut Outbox,
    ) {
        let changed = outbox.touched().filter(|it| self.failures.contains_key(it));
        for number in changed.collect::<Vec<_>>() {
            let Some(job) = jobs.get_mut(&number) else {
                continue;
            };
            let next = pending
                .ready(number)
                .take(if job.is_planned() { 1 } else { LOOKAHEAD });
            let avoided = next.map(|at| self.avoided(job, at)).reduce(|a, b| &a & &b);
            let avoided = avoided.unwrap_or_default();
            if job.attempts.avoided != avoided {
                job.attempts.avoids = self
                    .failures
                    .get(&number)
                    .map(|it| it.describe(&avoided).into())
                    .unwrap_or_default();
                job.attempts.avoided = avoided;
                outbox.spec_changed(job);
            }
        }
    }

    /// Records that the leader may have changed.
    pub(crate) fn reconnected(&mut self, now: Timestamp) {
        self.incomplete_until = now.after(RECONNECT_TIME);
    }
}

/// Whether the status says that the command never ran.
fn is_failed_start(update: &ExtendedUpdate) -> bool {
    matches!(update.reason, Some(Code::ExecFailed | Code::PrepareFailed))
        || update.details.exec_failure.is_some()
}

/// Whether the attempt is one run. Otherwise a part of it may start while another fails.
fn is_single(job: &Job, attempt: &Attempt) -> bool {
    !job.spec.gang && attempt.nodes.len() < 2
}

/// Whether any element is known to have started its command.
fn has_started(job: &Job) -> bool {
    !job.spawns()
        && job.elements.touched().iter().any(|element| {
            let is_running =
                |it: &Attempt| it.running && it.reason.is_empty() && is_single(job, it);
            element.state == State::Completed && !job.spec.gang
                || element.current.as_deref().is_some_and(is_running)
        })
}

/// How many of an element's recorded attempts were evicted.
pub(super) fn evictions(job: &Job, at: usize) -> usize {
    let own = job
        .attempts
        .past
        .iter()
        .filter(|it| job.indices.get(at) == Some(&it.index));
    own.filter(|it| it.state() == JobState::Evicted).count()
}

impl Queue {
    /// Records a failed attempt. Returns the next step if it differs from the `usual` one.
    pub(super) fn note_failure(
        &mut self,
        (number, at): (u64, usize),
        update: &ExtendedUpdate,
        usual: Next,
        now: Timestamp,
    ) -> Option<Next> {
        let remedy =
            self.avoidance
                .record_failure(&mut self.jobs, (number, at), update, usual, now);
        match remedy? {
            Remedy::Requeue(executors) => self.sessions.drain_executors(&self.jobs, &executors),
            Remedy::Hold(cause) => self.hold(number, cause),
        }
        Some(Next::Again { free: true })
    }

    /// Holds a job for a failed launch. After its release, it may try all nodes again.
    fn hold(&mut self, number: u64, mut cause: String) {
        let Some(job) = self.jobs.get_mut(&number) else {
            return;
        };
        cause.truncate(cause.floor_char_boundary(MAX_CAUSE_BYTES));
        let conditions = job.spec.conditions.get_or_insert_default();
        (conditions.held, conditions.hold_cause) = (true, cause);
        job.attempts.avoided.clear();
        self.avoidance.forget(number);
        self.conditions.add(job);
        self.outbox.spec_changed(job);
        self.dirty.mark_job(number);
    }

    /// Whether a job with failures waits for a launch, an executor may report a failed start, or a
    /// job in the backlog waits for a node that could run it.
    pub(crate) fn needs_nodes(&self) -> bool {
        self.avoidance
            .failures
            .keys()
            .any(|it| self.pending.ready_count(*it) > 0)
            || self.sessions.any_spawns(&self.jobs)
            || self.window.infeasible_backlog().next().is_some()
    }

    /// Replaces the list of the nodes that take tasks.
    pub(crate) fn set_nodes(&mut self, nodes: Vec<Node>) {
        let known = std::mem::take(&mut self.avoidance.nodes);
        self.reconsider_for_nodes(&known, &nodes);
        self.avoidance.nodes = nodes;
        for (number, failures) in &mut self.avoidance.failures {
            failures.nodes_changed();
            self.outbox.touch(*number);
        }
    }

    /// Records that the masters find no node for a job's claim. Another partition may have one.
    pub(crate) fn claim_is_infeasible(&mut self, name: &str) {
        let job = self.jobs.by_id(name);
        if let Some(job) =
            job.filter(|it| !it.attempts.avoided.is_empty() && it.open_targets().len() < 2)
            && let Some(failures) = self.avoidance.failures.get_mut(&job.number)
        {
            failures.mark_infeasible(job.attempts.avoided.clone());
            self.outbox.touch(job.number);
        }
    }

    /// Whether a job has elements to launch, though not on every node.
    pub(crate) fn avoids_nodes(&self, name: &str) -> bool {
        self.find(name).is_ok_and(|job| {
            self.avoidance.failures.contains_key(&job.number) && self.wanted(job) > 0
        })
    }
}
