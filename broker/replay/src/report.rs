//! The figures of a replay, as `mete replay -o json` prints them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_cli::output::display::natural;
use mete_cli::view;
use mete_model::quota::{Cause, Kind};
use mete_model::{ClassPath, Span};

use crate::owners::{self, Ownership};
use crate::schedule::{Attempt, End, History, Schedule};
use crate::trace::{Job, Trace};

const HOUR_MS: f64 = 3_600_000.0;

/// How many preempted attempts a report lists.
const LISTED_LOSSES: usize = 5;

/// A job and what happened to it.
#[derive(Clone, Copy, Debug)]
pub struct Replayed<'a> {
    job: &'a Job,
    history: &'a History,
    ownership: Ownership,
}

/// A resource that is reported.
#[derive(Debug)]
pub struct Resource {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// The amount that counts as one.
    pub(crate) unit: f64,
    capacity: f64,
    /// The resource-hours that the cluster had during the replay.
    available: f64,
}

view! {
    struct ReplayView(name: &str, trace: &Trace, schedule: &Schedule) as "Replay"
    where
        jobs = join(trace, schedule);
        resources = resources(schedule);
    {
        name: String = name.to_owned(),
        jobs: usize = jobs.len() + trace.skipped.values().sum::<usize>(),
        completed: usize = schedule.jobs.iter().filter(|it| it.end == End::Completed).count(),
        not_completed: Vec<ReplayOutcomeView> = not_completed(trace, schedule),
        duration_ms: u64 = duration(schedule),
        resources: Vec<ReplayResourceView> = resources
            .iter()
            .map(|it| ReplayResourceView::new(it, &jobs))
            .collect(),
        total: ReplayGroupView = ReplayGroupView::new("total", &jobs, &resources),
        roles: Vec<ReplayGroupView> = groups(&jobs, &resources, |job| job.role.as_str()),
        users: Vec<ReplayGroupView> = groups(&jobs, &resources, |job| &job.user),
        rules: Vec<ReplayRuleView> = rules(&jobs, &resources),
        /// The preempted attempts that lost the most work, largest first.
        largest_losses: Vec<ReplayLossView> = largest_losses(&jobs, &resources),
        warnings: Vec<String> = [&trace.warnings[..], &schedule.warnings].concat(),
    }

    struct ReplayOutcomeView { outcome: String, reason: String, jobs: usize }

    struct ReplayResourceView(resource: &Resource, jobs: &[Replayed<'_>])
    where
        available = resource.available;
        lost = resource.lost_hours(jobs, None);
        useful = resource.used_hours(jobs) - lost;
    {
        name: String = resource.name.to_owned(),
        capacity: f64 = rounded(resource.capacity),
        used_hours: f64 = rounded(useful + lost),
        lost_hours: f64 = rounded(lost),
        utilization: f64 = rounded((useful + lost) / available),
        useful_utilization: f64 = rounded(useful / available),
    }

    struct ReplayGroupView(name: &str, jobs: &[Replayed<'_>], resources: &[Resource]) {
        name: String = name.to_owned(),
        jobs: usize = jobs.len(),
        refused: usize = jobs.iter().filter(|it| matches!(it.history.end, End::Refused(_))).count(),
        usage: f64 = rounded(usage(jobs, resources)),
        used_hours: BTreeMap<String, f64> = resources
            .iter()
            .map(|it| (it.name.to_owned(), rounded(it.used_hours(jobs))))
            .collect(),
        wait: ReplayWaitView = ReplayWaitView::new(&times(jobs, Ownership::Borrower, History::wait)),
        owner_wait: ReplayWaitView = ReplayWaitView::new(&times(jobs, Ownership::Owner, History::wait)),
        /// The waits, plus the run time that was lost.
        delay: ReplayWaitView = ReplayWaitView::new(&times(jobs, Ownership::Borrower, History::delay)),
        /// The waits in the trace, if it has any.
        recorded_wait: ReplayWaitView = ReplayWaitView::new(&recorded_waits(jobs)),
        late_returns: usize = jobs.iter().filter(|it| it.ownership == Ownership::LateOwner).count(),
        preemptions: usize = jobs.iter().map(|it| it.history.preemptions()).sum(),
        /// The owners' jobs that were preempted at least once.
        owned_preempted: usize = jobs
            .iter()
            .filter(|it| it.ownership >= Ownership::Owner && it.history.preemptions() > 0)
            .count(),
        lost_hours: BTreeMap<String, f64> = resources
            .iter()
            .map(|it| (it.name.to_owned(), rounded(it.lost_hours(jobs, None))))
            .collect(),
    }

    struct ReplayRuleView(cause: Cause, count: usize, jobs: &[Replayed<'_>], resources: &[Resource]) {
        name: String = cause.to_string(),
        preemptions: usize = count,
        lost_hours: BTreeMap<String, f64> = resources
            .iter()
            .map(|it| (it.name.to_owned(), rounded(it.lost_hours(jobs, Some(cause)))))
            .collect(),
    }

    struct ReplayLossView(job: &Job, attempt: &Attempt, cause: Cause, resources: &[Resource]) {
        role: String = job.role.to_string(),
        user: String = job.user.clone(),
        /// Since the first submission.
        submitted_ms: u64 = job.submitted.0,
        /// Since the first submission.
        preempted_ms: u64 = attempt.ended.0,
        ran_ms: u64 = attempt.ended.0 - attempt.started.0,
        rule: String = cause.to_string(),
        lost_hours: BTreeMap<String, f64> = resources
            .iter()
            .map(|it| (it.name.to_owned(), rounded(it.to_hours(it.work(attempt, attempt.lost)))))
            .collect(),
    }

    struct ReplayWaitView(sorted: &[u64]) {
        jobs: usize = sorted.len(),
        mean_ms: Option<u64> = sorted.iter().sum::<u64>().checked_div(sorted.len() as u64),
        p50_ms: Option<u64> = percentile(sorted, 50),
        p99_ms: Option<u64> = percentile(sorted, 99),
    }
}

impl Resource {
    fn used_hours(&self, jobs: &[Replayed<'_>]) -> f64 {
        let attempts = jobs.iter().flat_map(|it| &it.history.attempts);
        self.to_hours(
            attempts
                .map(|it| self.work(it, Span(it.ended.0 - it.started.0)))
                .sum(),
        )
    }

    /// What the preemptions by one rule, or by all, have cost.
    fn lost_hours(&self, jobs: &[Replayed<'_>], rule: Option<Cause>) -> f64 {
        let attempts = jobs.iter().flat_map(|it| &it.history.attempts);
        let selected = attempts.filter(|it| rule.is_none() || it.preempted_by == rule);
        self.to_hours(selected.map(|it| self.work(it, it.lost)).sum())
    }

    /// The amount that an attempt held, times milliseconds.
    fn work(&self, attempt: &Attempt, time: Span) -> u128 {
        u128::from(time.0) * u128::from(attempt.held.get(&self.kind))
    }

    fn to_hours(&self, work: u128) -> f64 {
        work as f64 / self.unit / HOUR_MS
    }
}

/// Attempts are compared by their GPU-hours, and those without GPUs by their CPU-hours.
fn largest_losses(jobs: &[Replayed<'_>], resources: &[Resource]) -> Vec<ReplayLossView> {
    let attempts = jobs.iter().flat_map(|it| {
        let attempts = it.history.attempts.iter();
        attempts.filter_map(|attempt| Some((it.job, attempt, attempt.preempted_by?)))
    });
    let mut losses: Vec<_> = attempts.collect();
    losses.sort_by_cached_key(|(_, attempt, _)| {
        let work: Vec<u128> = resources
            .iter()
            .map(|it| it.work(attempt, attempt.lost))
            .collect();
        Reverse(work)
    });
    let largest = losses.into_iter().take(LISTED_LOSSES);
    largest
        .map(|(job, attempt, cause)| ReplayLossView::new(job, attempt, cause, resources))
        .collect()
}

/// The largest part of any resource that the jobs used during the replay.
fn usage(jobs: &[Replayed<'_>], resources: &[Resource]) -> f64 {
    let parts = resources
        .iter()
        .map(|it| it.used_hours(jobs) / it.available);
    parts.fold(0.0, f64::max)
}

fn join<'a>(trace: &'a Trace, schedule: &'a Schedule) -> Vec<Replayed<'a>> {
    let all = trace
        .jobs
        .iter()
        .zip(&schedule.jobs)
        .zip(owners::classify(&trace.jobs, schedule));
    all.map(|((job, history), ownership)| Replayed {
        job,
        history,
        ownership,
    })
    .collect()
}

/// The resources that the cluster has, GPUs first.
pub(crate) fn resources(schedule: &Schedule) -> Vec<Resource> {
    let gpu = ClassPath::new("gpu").map(|class| ("gpu", Kind::Device(class), 1000.0));
    let others = [
        ("cpu", Kind::Cpu, 1000.0),
        ("memory_gib", Kind::Memory, f64::from(1 << 30)),
    ];
    let hours = duration(schedule).max(1) as f64 / HOUR_MS;
    let all = gpu.into_iter().chain(others).map(|(name, kind, unit)| {
        let capacity = schedule.capacity.get(&kind) as f64 / unit;
        Resource {
            name,
            kind,
            unit,
            capacity,
            available: capacity * hours,
        }
    });
    all.filter(|it| it.capacity > 0.0).collect()
}

/// From the first submission to the last end.
fn duration(schedule: &Schedule) -> u64 {
    let attempts = schedule.jobs.iter().flat_map(|it| &it.attempts);
    attempts.map(|it| it.ended.0).max().unwrap_or(0)
}

fn not_completed(trace: &Trace, schedule: &Schedule) -> Vec<ReplayOutcomeView> {
    let skipped = trace
        .skipped
        .iter()
        .map(|(reason, jobs)| (("skipped", *reason), *jobs));
    let mut counts: BTreeMap<(&str, &str), usize> = skipped.collect();
    for history in &schedule.jobs {
        let key = match history.end {
            End::Completed => continue,
            End::Stopped(code) => ("stopped", code.as_str()),
            End::Refused(code) => ("refused", code.as_str()),
            End::Unfinished(code) => ("unfinished", code.as_str()),
            End::Running => ("unfinished", "still running"),
        };
        *counts.entry(key).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|((outcome, reason), jobs)| ReplayOutcomeView::new(outcome, reason, jobs))
        .collect()
}

fn rules(jobs: &[Replayed<'_>], resources: &[Resource]) -> Vec<ReplayRuleView> {
    let mut counts: BTreeMap<Cause, usize> = BTreeMap::new();
    for cause in jobs
        .iter()
        .flat_map(|it| &it.history.attempts)
        .filter_map(|it| it.preempted_by)
    {
        *counts.entry(cause).or_default() += 1;
    }
    counts
        .into_iter()
        .map(|(cause, count)| ReplayRuleView::new(cause, count, jobs, resources))
        .collect()
}

fn groups(
    jobs: &[Replayed<'_>],
    resources: &[Resource],
    name: fn(&Job) -> &str,
) -> Vec<ReplayGroupView> {
    let mut groups: BTreeMap<&str, Vec<Replayed<'_>>> = BTreeMap::new();
    for it in jobs {
        groups.entry(name(it.job)).or_default().push(*it);
    }
    let mut views: Vec<_> = groups
        .iter()
        .map(|(name, jobs)| ReplayGroupView::new(name, jobs, resources))
        .collect();
    views.sort_by_cached_key(|it| natural(&it.name));
    views
}

/// The sorted waits or delays of the ended jobs with at least this ownership.
fn times(
    jobs: &[Replayed<'_>],
    min: Ownership,
    time: fn(&History, Span) -> Option<Span>,
) -> Vec<u64> {
    let jobs = jobs.iter().filter(|it| it.ownership >= min);
    let mut times: Vec<u64> = jobs
        .filter_map(|it| Some(time(it.history, it.job.submitted)?.0))
        .collect();
    times.sort_unstable();
    times
}

/// The same jobs' sorted waits in the trace.
fn recorded_waits(jobs: &[Replayed<'_>]) -> Vec<u64> {
    let mut waits: Vec<u64> = jobs
        .iter()
        .filter_map(|it| Some(it.history.ended().and(it.job.recorded_wait)?.0))
        .collect();
    waits.sort_unstable();
    waits
}

/// By nearest rank.
fn percentile(sorted: &[u64], percent: usize) -> Option<u64> {
    sorted
        .get((sorted.len() * percent).div_ceil(100).checked_sub(1)?)
        .copied()
}

fn rounded(number: f64) -> f64 {
    (number * 10_000.0).round() / 10_000.0
}
