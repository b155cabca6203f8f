//! Applies the [`Outages`] and each job's [`Failures`]: requeues commands that never ran, and keeps
//! claims and launches away from the nodes that failed them.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_proto::batch::v1::JobState;
use mete_sdk::model::task::ExecFailure;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use super::Queue;
use super::failures::{Failures, MAX_ATTEMPTS, MAX_CAUSE_BYTES, Names};
use super::needs::Need;
use super::outages::Outages;
use crate::allocation::inventory::Node;
use crate::job::Job;
use crate::job::element::{Attempt, Element, State};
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

/// An attempt whose command never ran.
struct FailedStart<'a> {
    job: &'a Job,
    /// The job whose claim placed it: the same, or its session.
    owner: &'a Job,
    at: usize,
    node: &'a str,
    update: &'a TaskUpdate,
}

/// An element's failed starts during outages.
#[derive(Debug, Default)]
struct Excused {
    attempts: u8,
    /// Between two outages a like job has started, so each one counts against the element.
    outages: u8,
    last_outage: Timestamp,
}

impl Excused {
    /// Records one in the outage that began at this time. Returns whether to try again.
    fn add(&mut self, outage: Timestamp) -> bool {
        self.attempts = self.attempts.saturating_add(1);
        if std::mem::replace(&mut self.last_outage, outage) != outage {
            self.outages = self.outages.saturating_add(1);
        }
        self.outages < MAX_ATTEMPTS
    }
}

#[derive(Debug, Default)]
pub(crate) struct Avoidance {
    pub(crate) outages: Outages,
    /// By job and position.
    excused: BTreeMap<u64, BTreeMap<usize, Excused>>,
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
        self.outages.clock_stepped(step);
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
        self.excused.remove(&number);
    }

    /// How many of an element's requeues were due to outages.
    pub(super) fn excused(&self, number: u64, at: usize) -> u8 {
        let element = self.excused.get(&number).and_then(|it| it.get(&at));
        element.map_or(0, |it| it.attempts)
    }

    /// Learns what has worked from a job of an earlier process.
    pub(super) fn recall(&mut self, job: &Job) {
        let has_run = |it: &Element| {
            it.state == State::Completed
                || it.state == State::Running && it.current.as_ref().is_some_and(|it| it.running)
        };
        if let Some(at) = job.started
            && job.elements.touched().iter().any(has_run)
        {
            self.outages.started(job, at);
        }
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
        update: &TaskUpdate,
        now: Timestamp,
    ) -> Option<()> {
        let job = jobs.get(&number).filter(|_| !is_failed_start(update))?;
        let element = job.elements.get(at);
        let element = element.filter(|it| it.attempt() == update.attempt)?;
        let current = element.current.as_deref()?;
        // Of a session's task, only the result shows that it has started.
        let has_begun = (!current.running || job.is_in_session())
            && (update.phase == TaskPhase::Running || update.exit.is_some());
        if has_begun {
            let began = if current.running {
                current.started
            } else {
                now
            };
            self.outages.started(job, began);
        }
        let is_news = if is_single(job, current) {
            has_begun && !job.spawns()
        } else {
            !job.spec.gang && update.phase == TaskPhase::Finished
        };
        if is_news && !self.failures.is_empty() {
            let owner = jobs.get(&jobs.placed_by(job))?;
            let failures = self.failures.get_mut(&owner.number)?;
            failures.started(owner, at, &current.node);
            outbox.touch(owner.number);
        }
        Some(())
    }

    /// Records a failed attempt. Returns what to do instead of the `usual` next step, if anything.
    fn record_failure(
        &mut self,
        jobs: &mut JobTable,
        (number, at): (u64, usize),
        update: &TaskUpdate,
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
        let remedy = if is_failed_start(update) {
            let start = FailedStart {
                job,
                owner,
                at,
                node,
                update,
            };
            self.judge_start(&start, now)
        } else {
            failures_of(&mut self.failures, owner).failed(owner, at, node, now);
            None
        };
        let failures = self.failures.get_mut(&owner.number)?;
        let deadlines = failures.deadlines(owner, at, node).into_iter();
        self.timers.extend(deadlines.map(|it| (it, owner.number)));
        if remedy.is_some()
            && job.is_in_session()
            && failures.avoided(owner, at, &self.nodes, now).contains(node)
        {
            let mut executors: Vec<_> = owner.running().collect();
            executors.retain(|run| jobs.live_attempt(run).is_some_and(|it| it.node == *node));
            return Some(Remedy::Requeue(executors));
        } else if remedy.is_none() && update.reason == Some(Code::PrepareFailed) {
            let summary = failures.summary(owner, at)?;
            let current = jobs.attempt_mut(number, at)?;
            current.message = format!("{summary}; last error: {}", current.message);
        }
        remedy
    }

    /// Decides whose fault a failed start is. Returns `None` if the element fails.
    fn judge_start(&mut self, start: &FailedStart<'_>, now: Timestamp) -> Option<Remedy> {
        let &FailedStart {
            job,
            owner,
            at,
            node,
            update,
        } = start;
        let element = job.elements.get(at)?;
        let is_on_one_node = element.current.as_ref()?.nodes.len() < 2;
        let is_listed = now >= self.incomplete_until;
        let may_pass = update.reason == Some(Code::PrepareFailed) || !is_listed;
        let cause = update.details.exec_failure;
        let lasting_cause = (!may_pass).then_some(cause.unwrap_or(ExecFailure::NotExecutable));
        let no_requeue = job.spec.ends.as_ref().is_some_and(|it| it.no_requeue);
        let may_have_run = job.spec.gang || !is_on_one_node && update.exit.is_some();
        let may_repeat = !(no_requeue && may_have_run);
        // The tasks of a session share one history, which each success resets.
        let max = if job.is_in_session() {
            MAX_ATTEMPTS - 1
        } else {
            MAX_REQUEUES
        };
        let requeues = element
            .requeues
            .saturating_sub(self.excused(job.number, at));
        let (failures, nodes) = (failures_of(&mut self.failures, owner), &self.nodes);
        failures.note_cause(node, &update.message);
        let mut has_attempts = failures.not_started((owner, at), (node, lasting_cause), nodes, now)
            && usize::from(requeues) < usize::from(max) + evictions(job, at);
        if cause == Some(ExecFailure::Prolog) && may_repeat && job.spec.session.is_none() {
            let is_held = job.spec.conditions.as_ref().is_some_and(|it| it.held);
            let nodes = is_listed.then_some(nodes.as_slice());
            if is_held || !has_attempts || failures.prolog_failed(job, node, nodes) {
                return Some(Remedy::Hold(if is_on_one_node {
                    format!("on node {node}: {}", update.message)
                } else {
                    update.message.clone()
                }));
            }
        } else {
            let need = Need::unmet(job, update);
            let message = &update.message;
            let message = &message[..message.floor_char_boundary(MAX_CAUSE_BYTES)];
            if let Some(outage) = self.outages.failed((owner, need), (node, message), now) {
                let excused = self.excused.entry(job.number).or_default();
                has_attempts = excused.entry(at).or_default().add(outage.since)
                    && element.attempts < super::alter::MAX_ATTEMPTS;
                if failures.excuse((owner, at), &outage.failed_on, nodes, now) {
                    self.outages.trip(need, owner.number);
                }
            }
        }
        (has_attempts && may_repeat).then_some(Remedy::Requeue(Vec::new()))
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

fn failures_of<'a>(all: &'a mut BTreeMap<u64, Failures>, job: &Job) -> &'a mut Failures {
    let new = || Failures::new(has_started(job));
    all.entry(job.number).or_insert_with(new)
}

/// Whether the status says that the command never ran.
fn is_failed_start(update: &TaskUpdate) -> bool {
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
        update: &TaskUpdate,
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
