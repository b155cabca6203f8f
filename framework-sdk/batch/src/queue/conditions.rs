//! Start conditions: holds, begin times, deadlines and dependencies on other jobs.
//!
//! Evaluation is incremental. A job is evaluated when it is added, when a job that it depends on
//! changes, and when one of its timers expires.

use std::collections::{BTreeMap, BTreeSet};

use mete_sdk::Code;
use mete_sdk::model::Timestamp;

use super::ready::Ready;
use super::select::run_of;
use super::{Queue, Refused};
use crate::dependency::{After, Condition, Dependency};
use crate::element::{Attempt, Element, State};
use crate::job::{Blocked, Job};

/// The dependency index and the jobs that need evaluation.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// For each job, the jobs that depend on it.
    after: BTreeMap<u64, BTreeSet<u64>>,
    /// Jobs with a `singleton` dependency.
    alone: BTreeSet<u64>,
    /// Jobs to evaluate.
    look: BTreeSet<u64>,
    /// Newly ended elements of jobs that have dependents, for `aftercorr`.
    ended: Vec<(u64, usize)>,
    /// Timers for begin times, deadlines and delays.
    alarms: BTreeSet<(Timestamp, u64)>,
}

/// The number of a job by its id.
fn number_of(job: &str) -> u64 {
    let number = job
        .rsplit('-')
        .next()
        .and_then(|number| number.parse().ok());
    number.unwrap_or(0)
}

/// The numbers of the jobs that it waits for.
fn parents(depends: &Dependency) -> impl Iterator<Item = (u64, After)> {
    depends
        .conditions
        .iter()
        .filter_map(|condition| match condition {
            Condition::Job { job, after, .. } => Some((number_of(job), *after)),
            Condition::Singleton => None,
        })
}

/// The jobs that it depends on with `aftercorr`.
fn corresponding(depends: &Dependency) -> impl Iterator<Item = u64> {
    parents(depends)
        .filter(|(_, after)| *after == After::Corresponding)
        .map(|(number, _)| number)
}

/// The job's initially ready elements. With `aftercorr` there are none: they are released one by
/// one.
pub(super) fn ready(job: &Job) -> Ready {
    if corresponding(&job.depends).next().is_some() {
        return Ready::default();
    }
    let touched = job.elements.touched();
    let elements = touched.iter().enumerate();
    let pending = elements.filter(|(_, element)| element.state == State::Pending);
    Ready::new(
        pending.map(|(at, _)| at).collect(),
        touched.len()..job.elements.len(),
    )
}

impl Conditions {
    /// Indexes a job's dependencies and schedules its evaluation.
    pub(super) fn add(&mut self, job: &Job) {
        self.look.insert(job.number);
        if job.is_over() {
            return;
        }
        for (parent, _) in parents(&job.depends) {
            self.after.entry(parent).or_default().insert(job.number);
        }
        if job.depends.conditions.contains(&Condition::Singleton) {
            self.alone.insert(job.number);
        }
    }

    /// Removes a job's dependencies from the index.
    pub(super) fn remove(&mut self, number: u64, depends: &Dependency) {
        for (parent, _) in parents(depends) {
            if let Some(children) = self.after.get_mut(&parent) {
                children.remove(&number);
                if children.is_empty() {
                    self.after.remove(&parent);
                }
            }
        }
        self.alone.remove(&number);
        self.look.remove(&number);
    }

    /// Whether other jobs depend on this one.
    pub(super) fn is_awaited(&self, number: u64) -> bool {
        self.after.contains_key(&number)
    }

    /// Schedules the evaluation of a job's dependents.
    pub(super) fn changed(&mut self, number: u64) {
        if let Some(children) = self.after.get(&number) {
            self.look.extend(children);
        }
    }

    /// Records the end of an element for `aftercorr`.
    pub(super) fn element_ended(&mut self, number: u64, at: usize) {
        if self.is_awaited(number) {
            self.ended.push((number, at));
        }
    }
}

/// The state of one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Met,
    Open,
    /// It cannot be met any more.
    Never,
}

/// The elements in an inclusive index range.
fn between(job: &Job, (first, last): (u32, u32)) -> impl Iterator<Item = &Element> {
    let from = job.indices.partition_point(|index| *index < first);
    let to = job.indices.partition_point(|index| *index <= last);
    job.elements.iter().skip(from).take(to.saturating_sub(from))
}

/// Evaluates a condition on `parent`. Also returns when time alone will change the result.
fn fate(
    parent: &Job,
    after: After,
    elements: Option<(u32, u32)>,
    minutes: u32,
    now: Timestamp,
) -> (Status, Option<Timestamp>) {
    let (over, good, begun) = match elements {
        None => {
            let good = parent.state() == mete_proto::batch::v1::JobState::Completed;
            (parent.is_over(), good, parent.started.is_some())
        }
        Some(range) => (
            between(parent, range).all(|element| element.state.is_final()),
            between(parent, range).all(|element| element.state == State::Completed),
            between(parent, range).all(|it| it.state != State::Pending || it.attempts > 0),
        ),
    };
    let ended = |met: bool| match (over, met) {
        (false, _) => Status::Open,
        (true, true) => Status::Met,
        (true, false) => Status::Never,
    };
    match after {
        // Judged for each element.
        After::Corresponding => (Status::Met, None),
        After::Any => (ended(true), None),
        After::Ok => (ended(good), None),
        After::NotOk => (ended(!good), None),
        After::Begun => {
            let since = parent.started.filter(|_| begun || over);
            let wait = u64::from(minutes).saturating_mul(60_000);
            match since.map(|since| Timestamp(since.0.saturating_add(wait))) {
                Some(from) if from <= now => (Status::Met, None),
                later => (Status::Open, later),
            }
        }
    }
}

impl Queue {
    /// Replaces the job names in a job's dependencies with full ids.
    ///
    /// # Errors
    /// `NOT_FOUND`, `AMBIGUOUS`, or `INVALID` for a cycle or a missing element.
    pub fn resolve(&self, job: &mut Job) -> Result<(), Refused> {
        const FIELD: &str = "spec.conditions.dependency";
        if job.depends.conditions.is_empty() {
            return Ok(());
        }
        let mut depends = job.depends.clone();
        for condition in &mut depends.conditions {
            let Condition::Job {
                after,
                job: name,
                elements,
                ..
            } = condition
            else {
                continue;
            };
            let parent = self.named(name)?;
            if parent.number == job.number || self.leads_to(parent, job.number) {
                let detail = format!("{} would wait for itself, through {name}", job.name);
                return Err(Refused::field(FIELD, detail));
            }
            if let Some(range) = *elements
                && between(parent, range).next().is_none()
            {
                let detail = format!("{} has no element {}-{}", parent.name, range.0, range.1);
                return Err(Refused::field(FIELD, detail));
            }
            let lacks = |index: &&u32| parent.position(**index).is_none();
            if *after == After::Corresponding
                && let Some(index) = job.indices.iter().find(lacks)
            {
                let detail = format!("{} has no element {index} to wait for", parent.name);
                return Err(Refused::field(FIELD, detail));
            }
            name.clone_from(&parent.name);
        }
        let conditions = job.spec.conditions.get_or_insert_default();
        conditions.dependency = depends.to_string();
        job.depends = depends;
        Ok(())
    }

    /// Whether `from` depends on `to`, directly or transitively.
    fn leads_to(&self, from: &Job, to: u64) -> bool {
        let mut seen = BTreeSet::new();
        let mut open = vec![from];
        while let Some(job) = open.pop() {
            for (parent, _) in parents(&job.depends) {
                if parent == to {
                    return true;
                }
                if seen.insert(parent) {
                    open.extend(self.jobs.get(&parent));
                }
            }
        }
        false
    }

    /// Evaluates the jobs whose conditions may have changed. Returns the next timer.
    pub(super) fn evaluate_conditions(&mut self, now: Timestamp) -> Option<Timestamp> {
        while let Some((when, number)) = self.conditions.alarms.first().copied()
            && when <= now
        {
            self.conditions.alarms.pop_first();
            self.conditions.look.insert(number);
        }
        // Ending a job here may release or cancel others.
        loop {
            while let Some((parent, at)) = self.conditions.ended.pop() {
                self.follow_element(parent, at, now);
            }
            let Some(number) = self.conditions.look.pop_first() else {
                break;
            };
            self.evaluate(number, now);
        }
        self.conditions.alarms.first().map(|(when, _)| *when)
    }

    fn evaluate(&mut self, number: u64, now: Timestamp) {
        let again = self.enforce_deadline(number, now);
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        if job.is_over() {
            let depends = job.depends.clone();
            self.conditions.remove(number, &depends);
            return;
        }
        let (blocked, never, later) = self.blocked(job, now);
        let alarms = again.into_iter().chain(later);
        let alarms = alarms.map(|at| (at, number));
        self.conditions.alarms.extend(alarms);
        let keeps = job.spec.conditions.as_ref();
        let keeps = keeps.is_some_and(|conditions| conditions.keep_unmet);
        if let Some(blocked) = blocked.as_ref().filter(|_| never && !keeps) {
            let text = blocked.detail.clone();
            self.end_waiting(number, State::Cancelled, (Code::Dependency, &text), now);
            return;
        }
        if job.blocked == blocked {
            return;
        }
        if let Some(job) = self.jobs.get_mut(&number) {
            job.blocked = blocked;
        }
        self.dirty_demand.insert(number);
        self.session_changed(number);
        self.revision = self.revision.saturating_add(1);
    }

    /// What would keep a job that is not submitted yet from starting now.
    pub(crate) fn would_block(&self, job: &Job, now: Timestamp) -> Option<Blocked> {
        let conditions = job.spec.conditions.clone().unwrap_or_default();
        let start = now.0.max(conditions.begin_ms);
        let end = start.saturating_add(job.spec.time_limit_ms);
        let mut parents = corresponding(&job.depends).filter_map(|number| self.jobs.get(&number));
        let (code, detail) = if (1..=end).contains(&conditions.deadline_ms) {
            (
                Code::Deadline,
                "the job cannot finish before its deadline".to_owned(),
            )
        } else if conditions.held {
            (Code::Held, "the job is held".to_owned())
        } else if let (Some(blocked), ..) = self.blocked(job, now) {
            return Some(blocked);
        } else {
            let parent = parents.find(|it| !it.is_over() && it.counts().completed == 0)?;
            (
                Code::Dependency,
                format!("the job waits for the elements of {}", parent.name),
            )
        };
        Some(Blocked { code, detail })
    }

    /// Why the job is blocked, whether that is permanent, and when time alone may change it.
    fn blocked(&self, job: &Job, now: Timestamp) -> (Option<Blocked>, bool, Option<Timestamp>) {
        let conditions = job.spec.conditions.clone().unwrap_or_default();
        let because = |code, detail: String| Some(Blocked { code, detail });
        if conditions.held {
            let detail = format!(
                "the job is held; release it with mete batch release {}",
                job.name
            );
            return (because(Code::Held, detail), false, None);
        }
        let begin = Timestamp(conditions.begin_ms);
        if begin > now {
            let left = begin.since(now).rough();
            let detail = format!("the job's begin time is in {left}");
            return (because(Code::BeginTime, detail), false, Some(begin));
        }
        let mut later = None;
        let mut open = None;
        let (mut any_met, mut all_never, mut never) = (false, true, None);
        for condition in &job.depends.conditions {
            let (fate, again) = self.fate(job, condition, now);
            later = later.into_iter().chain(again).min();
            any_met |= fate == Status::Met;
            all_never &= fate == Status::Never;
            match fate {
                Status::Met => {}
                Status::Open => open = open.or(Some(condition)),
                Status::Never => never = never.or(Some(condition)),
            }
        }
        let lost = if job.depends.any {
            all_never
        } else {
            never.is_some()
        };
        let done = if job.depends.any {
            any_met
        } else {
            open.is_none() && never.is_none()
        };
        if job.depends.conditions.is_empty() || done {
            return (None, false, None);
        }
        let detail = match (lost, never, open) {
            (true, Some(condition), _) => format!("{condition} can never be met"),
            (_, _, Some(condition)) => format!("the job waits for {condition}"),
            (_, _, None) => format!("the job waits for {}", job.depends),
        };
        (because(Code::Dependency, detail), lost, later)
    }

    fn fate(
        &self,
        job: &Job,
        condition: &Condition,
        now: Timestamp,
    ) -> (Status, Option<Timestamp>) {
        match condition {
            Condition::Singleton => {
                let mut earlier = self.jobs.range(..job.number).map(|(_, earlier)| earlier);
                let is_left = earlier.any(|earlier| !earlier.is_over() && is_like(earlier, job));
                (if is_left { Status::Open } else { Status::Met }, None)
            }
            Condition::Job {
                after,
                job,
                elements,
                minutes,
            } => match self.jobs.get(&number_of(job)) {
                Some(parent) => fate(parent, *after, *elements, *minutes, now),
                // The parent was withdrawn because it could not be stored.
                None => (Status::Never, None),
            },
        }
    }

    /// Schedules the evaluation of an ended job and of the next singleton of its name.
    pub(super) fn job_is_over(&mut self, number: u64) {
        self.conditions.look.insert(number);
        if self.conditions.alone.is_empty() {
            return;
        }
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        let mut others = self.jobs.values();
        let next = others.find(|other| !other.is_over() && is_like(other, job));
        self.conditions.look.extend(next.map(|next| next.number));
    }

    /// Releases or cancels the elements that wait for this one through `aftercorr`.
    fn follow_element(&mut self, parent: u64, at: usize, now: Timestamp) {
        let Some(job) = self.jobs.get(&parent) else {
            return;
        };
        let (Some(index), Some(element)) = (job.indices.get(at), job.elements.get(at)) else {
            return;
        };
        let (index, state) = (*index, element.state);
        let children = self.conditions.after.get(&parent);
        let children: Vec<u64> = children.into_iter().flatten().copied().collect();
        for number in children {
            let Some(child) = self.jobs.get(&number) else {
                continue;
            };
            let waits = corresponding(&child.depends).any(|number| number == parent);
            let Some(at) = child.position(index).filter(|_| waits) else {
                continue;
            };
            let is_pending = child.elements.get(at).map(|it| it.state) == Some(State::Pending);
            if !is_pending {
                continue;
            }
            let done = |parent: u64| {
                let parent = self.jobs.get(&parent);
                let element = parent.and_then(|it| it.elements.get(it.position(index)?));
                element.is_some_and(|element| element.state == State::Completed)
            };
            let keeps = child
                .spec
                .conditions
                .as_ref()
                .is_some_and(|it| it.keep_unmet);
            if corresponding(&child.depends).all(done) {
                self.ready.entry(number).or_default().insert(at);
                self.dirty_demand.insert(number);
            } else if state != State::Completed && state.is_final() && !keeps {
                let text = format!("element {index} of a job that it depends on did not succeed");
                self.end_one(
                    (number, at),
                    State::Cancelled,
                    (Code::Dependency, &text),
                    now,
                );
            }
        }
    }

    /// Replays the ended elements of a job's `aftercorr` parents.
    pub(super) fn follow_parents(&mut self, number: u64) {
        let Some(job) = self.jobs.get(&number) else {
            return;
        };
        for parent in corresponding(&job.depends) {
            let elements = self.jobs.get(&parent).map(|job| job.elements.iter());
            let elements = elements.into_iter().flatten().enumerate();
            let over = elements.filter(|(_, element)| element.state.is_final());
            self.conditions
                .ended
                .extend(over.map(|(at, _)| (parent, at)));
        }
    }

    /// Ends pending elements that can no longer finish in time, and kills running ones at the
    /// deadline. Returns the next timer.
    fn enforce_deadline(&mut self, number: u64, now: Timestamp) -> Option<Timestamp> {
        let job = self.jobs.get(&number).filter(|job| !job.is_over())?;
        let deadline = job.spec.conditions.as_ref()?.deadline_ms;
        if deadline == 0 {
            return None;
        }
        let latest = Timestamp(deadline.saturating_sub(job.spec.time_limit_ms));
        if now < latest {
            return Some(latest);
        }
        let why = (
            Code::Deadline,
            "the job could not finish before its deadline",
        );
        self.end_waiting(number, State::Deadline, why, now);
        if now.0 < deadline {
            return Some(Timestamp(deadline));
        }
        let job = self.jobs.get_mut(&number)?;
        let elements = job.elements.iter().enumerate();
        let running = elements.filter(|(_, element)| element.state == State::Running);
        let running: Vec<usize> = running.map(|(at, _)| at).collect();
        for at in running {
            if let Some(job) = self.jobs.get_mut(&number) {
                job.set(at, State::Cancelling);
                self.kills.extend(run_of(job, at));
            }
            self.changed(number, at);
        }
        None
    }

    /// Ends all pending elements of a job.
    pub(super) fn end_waiting(
        &mut self,
        number: u64,
        state: State,
        why: (Code, &str),
        now: Timestamp,
    ) {
        let elements = self.jobs.get(&number).map(|job| job.elements.iter());
        let elements = elements.into_iter().flatten().enumerate();
        let waiting = elements.filter(|(_, element)| element.state == State::Pending);
        let waiting: Vec<usize> = waiting.map(|(at, _)| at).collect();
        for at in waiting {
            self.end_one((number, at), state, why, now);
        }
    }

    /// Ends a pending element with a reason.
    fn end_one(
        &mut self,
        (number, at): (u64, usize),
        state: State,
        (code, text): (Code, &str),
        now: Timestamp,
    ) {
        let job = self.jobs.get_mut(&number);
        if let Some(element) = job.and_then(|job| job.elements.get_mut(at)) {
            let present: &mut Attempt = element.present.get_or_insert_default();
            code.as_str().clone_into(&mut present.reason);
            text.clone_into(&mut present.message);
        }
        self.end(number, at, state, now);
    }
}

/// Whether two jobs have the same name and user.
fn is_like(one: &Job, other: &Job) -> bool {
    one.full_name() == other.full_name() && one.spec.user == other.spec.user
}
