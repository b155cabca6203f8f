//! Start conditions: holds, begin times, deadlines and dependencies on other jobs.
//!
//! Evaluation is incremental. A job is evaluated when it is added, when a job that it depends on
//! changes, and when one of its timers expires.

use std::collections::{BTreeMap, BTreeSet};

use mete_jobs::dependency::{After, Condition, Dependency};
use mete_proto::batch::v1::JobSpec;
use mete_sdk::Code;
use mete_sdk::model::{Span, Timestamp};

use crate::job::element::{Element, State};
use crate::job::table::JobTable;
use crate::job::{Blocked, Job, Ownership};
use crate::refused::Refused;

/// The dependency index and the jobs that need evaluation.
#[derive(Debug, Default)]
pub(super) struct Conditions {
    /// For each job, the jobs that depend on it.
    after: BTreeMap<u64, BTreeSet<u64>>,
    /// Jobs with a `singleton` dependency.
    singletons: BTreeSet<u64>,
    /// Jobs to evaluate.
    stale: BTreeSet<u64>,
    /// Newly ended elements of jobs that have dependents, for `aftercorr`.
    ended: BTreeMap<u64, Vec<usize>>,
    /// Timers for begin times, deadlines and delays.
    timers: BTreeSet<(Timestamp, u64)>,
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

/// The jobs that a job's state depends on. Returns `None` if its record does not name them all.
pub(crate) fn needed_jobs(job: &Job) -> Option<impl Iterator<Item = u64>> {
    let is_singleton = job.depends.conditions.contains(&Condition::Singleton);
    let has_session = job.is_in_session() || job.spec.session.is_some();
    let parents = parents(&job.depends).filter(|_| !job.is_over());
    (!is_singleton && !has_session).then(|| parents.map(|(number, _)| number))
}

/// The jobs that it depends on with `aftercorr`.
pub(super) fn corresponding(depends: &Dependency) -> impl Iterator<Item = u64> {
    parents(depends)
        .filter(|(_, after)| *after == After::Corresponding)
        .map(|(number, _)| number)
}

impl Conditions {
    /// Indexes a job's dependencies and schedules its evaluation.
    pub(super) fn add(&mut self, job: &Job) {
        self.stale.insert(job.number);
        if job.is_over() {
            return;
        }
        for (parent, _) in parents(&job.depends) {
            self.after.entry(parent).or_default().insert(job.number);
        }
        if job.depends.conditions.contains(&Condition::Singleton) {
            self.singletons.insert(job.number);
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
        self.singletons.remove(&number);
        self.stale.remove(&number);
    }

    /// Whether other jobs depend on this one.
    pub(super) fn is_awaited(&self, number: u64) -> bool {
        self.after.contains_key(&number)
    }

    /// Schedules the evaluation of a job's dependents.
    pub(super) fn changed(&mut self, number: u64) {
        if let Some(children) = self.after.get(&number) {
            self.stale.extend(children);
        }
    }

    /// Schedules the evaluation of all singletons, which wait only for their own user's jobs.
    pub(super) fn owner_changed(&mut self) {
        self.stale.extend(&self.singletons);
    }

    /// Records the end of an element for `aftercorr`.
    pub(super) fn element_ended(&mut self, number: u64, at: usize) {
        if self.is_awaited(number) {
            self.ended.entry(number).or_default().push(at);
        }
    }

    /// Schedules the evaluation of an ended job and of the next singleton of its name.
    pub(super) fn job_ended(&mut self, jobs: &JobTable, number: u64) {
        self.stale.insert(number);
        if self.singletons.is_empty() {
            return;
        }
        let Some(job) = jobs.get(&number) else {
            return;
        };
        self.stale.extend(jobs.first_namesake(job));
    }

    /// Replays the ended elements of a job's `aftercorr` parents.
    pub(super) fn replay_parents(&mut self, jobs: &JobTable, number: u64) {
        let Some(job) = jobs.get(&number) else {
            return;
        };
        for parent in corresponding(&job.depends) {
            let elements = jobs.get(&parent).map(|job| job.elements.iter());
            let elements = elements.into_iter().flatten().enumerate();
            let over = elements.filter(|(_, element)| element.state.is_final());
            self.ended
                .entry(parent)
                .or_default()
                .extend(over.map(|(at, _)| at));
        }
    }

    /// The jobs that depend on this one.
    pub(super) fn dependents(&self, number: u64) -> Vec<u64> {
        self.after
            .get(&number)
            .into_iter()
            .flatten()
            .copied()
            .collect()
    }

    pub(super) fn set_timer(&mut self, number: u64, when: Option<Timestamp>) {
        self.timers.extend(when.map(|when| (when, number)));
    }

    pub(super) fn next_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|(when, _)| *when)
    }

    /// Schedules the evaluation of the jobs whose timers have expired.
    pub(super) fn expire_timers(&mut self, now: Timestamp) {
        while let Some((when, number)) = self.timers.first().copied()
            && when <= now
        {
            self.timers.pop_first();
            self.stale.insert(number);
        }
    }

    /// The next job with ended elements whose `aftercorr` dependents must be updated.
    pub(super) fn pop_ended(&mut self) -> Option<(u64, Vec<usize>)> {
        self.ended.pop_first()
    }

    /// The next job to evaluate.
    pub(super) fn pop_job(&mut self) -> Option<u64> {
        self.stale.pop_first()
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
fn evaluate(
    parent: &Job,
    after: After,
    elements: Option<(u32, u32)>,
    minutes: u32,
    now: Timestamp,
) -> (Status, Option<Timestamp>) {
    let (over, succeeded, begun) = match elements {
        None => {
            let succeeded = parent.state() == mete_proto::batch::v1::JobState::Completed;
            (parent.is_over(), succeeded, parent.started.is_some())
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
        After::Ok => (ended(succeeded), None),
        After::NotOk => (ended(!succeeded), None),
        After::Begun => {
            let since = parent.started.filter(|_| begun || over);
            let wait = u64::from(minutes).saturating_mul(60_000);
            match since.map(|since| since.after(Span(wait))) {
                Some(from) if from <= now => (Status::Met, None),
                later => (Status::Open, later),
            }
        }
    }
}

/// Like Slurm, takes a condition on a job number that is not known as met. Returns a note for each.
///
/// # Errors
/// `NOT_FOUND` if the number was given out, and the condition needs that job's lost result. Under
/// 25.11, also for `afterok` or `afternotok` on any unknown number.
pub(crate) fn drop_unknown(jobs: &JobTable, spec: &mut JobSpec) -> Result<Vec<String>, Refused> {
    let is_sbatch = spec.slurm.as_ref().is_some_and(|it| !it.wait_for_nodes);
    let Some(conditions) = spec.conditions.as_mut().filter(|_| is_sbatch) else {
        return Ok(Vec::new());
    };
    let mut depends: Dependency = conditions.dependency.parse().unwrap_or_default();
    let is_lost = |condition: &&Condition| {
        matches!(condition, Condition::Job { job, after: After::Ok | After::NotOk | After::Corresponding, .. }
            if job.parse().is_ok_and(|id| id > 0 && jobs.has_left(id)))
    };
    if let Some(condition) = depends.conditions.iter().find(is_lost) {
        let detail =
            format!("{condition} cannot be checked, because the history lacks that job's result");
        return Err(Refused::new(Code::NotFound, detail));
    }
    let is_unknown = |condition: &mut Condition| {
        matches!(condition, Condition::Job { job, .. }
            if job.parse().is_ok_and(|id| jobs.holder_of(id).is_none()))
    };
    let unknown: Vec<_> = depends.conditions.extract_if(.., is_unknown).collect();
    let needs_result = |it: &&Condition| {
        matches!(
            it,
            Condition::Job {
                after: After::Ok | After::NotOk,
                ..
            }
        )
    };
    if spec.slurm.is_some()
        && let Some(condition) = unknown.iter().find(needs_result)
    {
        let detail = format!("Job dependency problem: {condition} names an unknown job");
        return Err(Refused::new(Code::NotFound, detail));
    }
    let notes = unknown
        .iter()
        .map(|it| format!("{it} counts as met, because the job is not known"));
    let notes: Vec<String> = notes.collect();
    if !notes.is_empty() {
        if depends.any {
            depends.conditions.clear();
        }
        conditions.dependency = depends.to_string();
    }
    Ok(notes)
}

/// Replaces the job names in a job's dependencies with full ids.
///
/// # Errors
/// `NOT_FOUND`, `AMBIGUOUS`, or `INVALID` for a cycle or a missing element.
pub(crate) fn resolve(jobs: &JobTable, job: &mut Job) -> Result<(), Refused> {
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
        let parent = jobs.named(name)?;
        if let Some((_, index)) = jobs.element(name) {
            if elements.is_some() || *after == After::Corresponding {
                return Err(Refused::field(
                    FIELD,
                    format!("{name} is an element, not an array"),
                ));
            }
            *elements = Some((index, index));
        }
        // Nothing depends on a new job.
        let is_known = jobs.get(&job.number).is_some();
        if parent.number == job.number || (is_known && leads_to(jobs, parent, job.number)) {
            let detail = format!(
                "dependency cycle: {} would wait for itself, through {name}",
                job.name
            );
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
fn leads_to(jobs: &JobTable, from: &Job, to: u64) -> bool {
    let mut seen = BTreeSet::new();
    let mut open = vec![from];
    while let Some(job) = open.pop() {
        for (parent, _) in parents(&job.depends) {
            if parent == to {
                return true;
            }
            if seen.insert(parent) {
                open.extend(jobs.get(&parent));
            }
        }
    }
    false
}

/// How long before its deadline a job must start. A Slurm job's limit shrinks down to its minimum.
pub(super) fn time_needed_ms(job: &Job) -> u64 {
    let min = job.spec.slurm.as_ref().map(|_| job.spec.time_min_ms);
    let limits = min.into_iter().chain([job.spec.time_limit_ms]);
    let limits = limits.chain(job.spec.partition_time_limits_ms.values().copied());
    limits.filter(|it| *it > 0).min().unwrap_or(0)
}

/// What would keep a job that is not submitted yet from starting now.
pub(crate) fn would_block(jobs: &JobTable, job: &Job, now: Timestamp) -> Option<Blocked> {
    let conditions = job.spec.conditions.clone().unwrap_or_default();
    let start = now.0.max(conditions.begin_ms);
    let end = start.saturating_add(time_needed_ms(job));
    let mut parents = corresponding(&job.depends).filter_map(|number| jobs.get(&number));
    let (code, detail) = if (1..=end).contains(&conditions.deadline_ms) {
        (
            Code::Deadline,
            "the job cannot finish before its deadline".to_owned(),
        )
    } else if conditions.held {
        (Code::Held, "the job is held".to_owned())
    } else if let (Some(blocked), ..) = blocked(jobs, job, now) {
        return Some(blocked);
    } else {
        let parent = parents.find(|it| !it.is_over() && it.counts().completed == 0)?;
        (
            Code::Dependency,
            format!(
                "each element waits for the corresponding element of {}",
                parent.name
            ),
        )
    };
    Some(Blocked::new(code, detail))
}

/// Why the job is blocked, and when time alone may change it.
pub(super) fn blocked(
    jobs: &JobTable,
    job: &Job,
    now: Timestamp,
) -> (Option<Blocked>, Option<Timestamp>) {
    let conditions = job.spec.conditions.clone().unwrap_or_default();
    let depends = &job.depends.conditions;
    let states: Vec<_> = depends
        .iter()
        .map(|it| status(jobs, job, it, now))
        .collect();
    let positions = |wanted: Status| -> Vec<u32> {
        let matching = (0..).zip(&states).filter(|(_, it)| it.0 == wanted);
        matching.map(|(position, _)| position).collect()
    };
    let because = |code, detail: String| {
        Some(Blocked {
            code,
            detail,
            never_met: false,
            owner_blocked: false,
            unmet: None,
            open: positions(Status::Open),
            failed: positions(Status::Never),
        })
    };
    if job.ownership == Ownership::Claimed {
        return (because(Code::Held, unconfirmed(job)), None);
    }
    if conditions.held && job.spec.decisions.is_some_and(|it| it.held) {
        let detail = "the job is held by an operator, and only an operator can release it";
        return (because(Code::Held, detail.to_owned()), None);
    }
    if conditions.held {
        let cause = match conditions.hold_cause.as_str() {
            "" => String::new(),
            cause => format!(" ({cause})"),
        };
        let detail = format!(
            "the job is held{cause}; release it with mete batch release {}",
            job.name
        );
        return (because(Code::Held, detail), None);
    }
    let begin = Timestamp(conditions.begin_ms);
    if begin > now {
        // The text is kept until then, so it cannot count down.
        let date = jiff::Timestamp::from_second((begin.0 / 1000).cast_signed())
            .unwrap_or(jiff::Timestamp::MAX);
        let detail = format!("the job's begin time is {date}");
        return (because(Code::BeginTime, detail), Some(begin));
    }
    let mut later = None;
    let mut open = None;
    let (mut any_met, mut all_never, mut never) = (false, true, None);
    for (condition, &(state, again)) in depends.iter().zip(&states) {
        later = later.into_iter().chain(again).min();
        any_met |= state == Status::Met;
        all_never &= state == Status::Never;
        match state {
            Status::Met => {}
            Status::Open => open = open.or(Some(condition)),
            Status::Never => never = never.or(Some(condition)),
        }
    }
    let never_met = if job.depends.any {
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
        return (None, None);
    }
    let detail = match (never_met, never, open) {
        (true, Some(condition), _) => format!("{condition} can never be met"),
        (_, _, Some(condition)) => format!("the job waits for {condition}"),
        (_, _, None) => format!("the job waits for {}", job.depends),
    };
    let blocked = Blocked {
        code: Code::Dependency,
        detail,
        never_met,
        owner_blocked: false,
        open: positions(Status::Open),
        failed: positions(Status::Never),
        unmet: never
            .filter(|_| never_met)
            .or(open)
            .map(ToString::to_string),
    };
    (Some(blocked), later)
}

/// Explains who can confirm a job's owner, and how.
fn unconfirmed(job: &Job) -> String {
    let (who, flag) = match job.spec.user.as_str() {
        "" | "root" => ("an admin must give it to a user", " --owner NAME"),
        _ => ("its user or an admin must confirm it", ""),
    };
    format!(
        "the job was submitted before the cluster was secured; {who} with mete batch release \
         {}{flag}",
        job.name
    )
}

fn status(
    jobs: &JobTable,
    job: &Job,
    condition: &Condition,
    now: Timestamp,
) -> (Status, Option<Timestamp>) {
    match condition {
        Condition::Singleton => {
            let is_left = jobs.first_namesake(job).is_some_and(|it| it < job.number);
            (if is_left { Status::Open } else { Status::Met }, None)
        }
        Condition::Job {
            after,
            job,
            elements,
            minutes,
        } => match jobs.get(&number_of(job)) {
            Some(parent) => evaluate(parent, *after, *elements, *minutes, now),
            // The parent was withdrawn because it could not be stored.
            None => (Status::Never, None),
        },
    }
}
