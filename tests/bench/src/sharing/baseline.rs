//! Baseline schedulers (static partitions, FIFO, first fit and fair share) as a discrete-event
//! simulation, and the metrics by which schedules are compared.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::super::{float, percentile};

/// A job that starts all at once, on any free capacity.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    /// The index of its role.
    pub(super) role: usize,
    /// Its submission time, in milliseconds.
    pub(super) at: u64,
    /// The capacity that it occupies.
    pub(super) width: u64,
    /// Its actual run time, in milliseconds.
    pub(super) runtime: u64,
    /// Its declared run time, in milliseconds.
    pub(super) expected: u64,
    /// Higher first.
    pub(super) priority: i32,
}

/// When a job ran, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Execution {
    /// When it first started.
    pub(super) started: u64,
    pub(super) ended: u64,
}

/// A baseline scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// Each role is limited to its guarantee.
    Partitions,
    /// One queue, in which a job that does not fit blocks all later ones.
    Fifo,
    /// One queue; the first that fits starts.
    FirstFit,
    /// The role that uses the smallest fraction of its guarantee goes first, if its job fits.
    FairShare,
}

impl Policy {
    /// All, with their names in figures.
    pub(super) const ALL: [(&'static str, Self); 4] = [
        ("partitions", Self::Partitions),
        ("fifo", Self::Fifo),
        ("first_fit", Self::FirstFit),
        ("fair_share", Self::FairShare),
    ];
}

/// A job's sort key in the queue: priority, submission time and index.
type QueueKey = (Reverse<i32>, u64, usize);

/// Runs all jobs on the sum of the guarantees. `None` is a job that never ran.
pub(super) fn schedule(jobs: &[Job], guarantees: &[u64], policy: Policy) -> Vec<Option<Execution>> {
    let mut ran = vec![None; jobs.len()];
    let (mut free, mut used) = (
        guarantees.iter().sum::<u64>(),
        vec![0_u64; guarantees.len()],
    );
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_key(|job| jobs[*job].at);
    let mut arrivals = order.into_iter().peekable();
    let mut ends: BinaryHeap<Reverse<(u64, usize)>> = BinaryHeap::new();
    let mut queue: BTreeSet<QueueKey> = BTreeSet::new();
    loop {
        let arrives = arrivals.peek().map(|job| jobs[*job].at);
        let ends_next = ends.peek().map(|Reverse((at, _))| *at);
        let Some(now) = arrives.into_iter().chain(ends_next).min() else {
            return ran;
        };
        while let Some(Reverse((_, job))) = ends.peek().filter(|end| end.0.0 == now).copied() {
            ends.pop();
            free += jobs[job].width;
            used[jobs[job].role] -= jobs[job].width;
        }
        while let Some(job) = arrivals.next_if(|job| jobs[*job].at == now) {
            queue.insert((Reverse(jobs[job].priority), now, job));
        }
        while let Some(key) = next(&queue, jobs, (free, &used, guarantees), policy) {
            queue.remove(&key);
            let job = &jobs[key.2];
            free -= job.width;
            used[job.role] += job.width;
            let ended = now + job.runtime.max(1);
            ends.push(Reverse((ended, key.2)));
            let started = now;
            ran[key.2] = Some(Execution { started, ended });
        }
    }
}

fn next(
    queue: &BTreeSet<QueueKey>,
    jobs: &[Job],
    (free, used, guarantees): (u64, &[u64], &[u64]),
    policy: Policy,
) -> Option<QueueKey> {
    let fits = |key: &&QueueKey| jobs[key.2].width <= free;
    let key = match policy {
        Policy::Partitions => queue.iter().find(|(_, _, job)| {
            let job = &jobs[*job];
            used[job.role] + job.width <= guarantees[job.role]
        }),
        Policy::Fifo => queue.first().filter(fits),
        Policy::FirstFit => queue.iter().find(fits),
        Policy::FairShare => queue.iter().filter(fits).min_by_key(|key| {
            let role = jobs[key.2].role;
            (used[role] * 1_000_000 / guarantees[role].max(1), **key)
        }),
    };
    key.copied()
}

/// A schedule's metrics. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    /// From the first job to the last end.
    pub(super) makespan: f64,
    /// Completed work divided by the capacity over the makespan.
    pub(super) utilisation: f64,
    /// Mean turnaround minus run time, which covers waiting and lost work.
    pub(super) wait: f64,
    /// Wait of the jobs that fit their role's unused guarantee: mean and 99th percentile.
    pub(super) guaranteed_wait: (f64, f64),
    /// Jobs that did not run to their end.
    pub(super) never_ran: usize,
}

/// Computes a schedule's metrics.
pub(super) fn summary(jobs: &[Job], guarantees: &[u64], ran: &[Option<Execution>]) -> Summary {
    let done = || {
        jobs.iter()
            .zip(ran)
            .filter_map(|(job, ran)| Some((job, (*ran)?)))
    };
    let first = jobs.iter().map(|job| job.at).min().unwrap_or(0);
    let last = done().map(|(_, ran)| ran.ended).max().unwrap_or(first);
    let work: f64 = done()
        .map(|(job, _)| float(job.width) * float(job.runtime))
        .sum();
    let capacity = float(guarantees.iter().sum()) * float(last - first);
    let mut guaranteed_waits = guaranteed_waits(jobs, guarantees, ran);
    Summary {
        makespan: float(last - first),
        utilisation: work / capacity.max(1.0),
        wait: mean_wait(jobs, ran, |_| true),
        guaranteed_wait: (
            mean(&guaranteed_waits),
            percentile(&mut guaranteed_waits, 99),
        ),
        never_ran: ran.iter().filter(|ran| ran.is_none()).count(),
    }
}

/// Mean turnaround minus run time of the selected jobs.
pub(super) fn mean_wait(
    jobs: &[Job],
    ran: &[Option<Execution>],
    which: impl Fn(&Job) -> bool,
) -> f64 {
    let some = jobs.iter().zip(ran).filter(|(job, _)| which(job));
    let waits: Vec<f64> = some
        .filter_map(|(job, ran)| Some(float(((*ran)?.ended - job.at).saturating_sub(job.runtime))))
        .collect();
    mean(&waits)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / float(values.len() as u64).max(1.0)
}

/// Waits of the jobs that, at submission, fit their role's guarantee together with its earlier
/// unfinished jobs. Jobs that never ran are omitted.
fn guaranteed_waits(jobs: &[Job], guarantees: &[u64], ran: &[Option<Execution>]) -> Vec<f64> {
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_key(|job| jobs[*job].at);
    let mut open: Vec<Vec<usize>> = vec![Vec::new(); guarantees.len()];
    let mut waits = Vec::new();
    for at in order {
        let job = &jobs[at];
        let before = &mut open[job.role];
        before.retain(|other| ran[*other].is_none_or(|ran| ran.ended > job.at));
        let demand: u64 = before.iter().map(|other| jobs[*other].width).sum();
        before.push(at);
        if let Some(ran) = ran[at].filter(|_| demand + job.width <= guarantees[job.role]) {
            waits.push(float(ran.started - job.at));
        }
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(role: usize, at: u64, width: u64, runtime: u64) -> Job {
        Job {
            role,
            at,
            width,
            runtime,
            expected: runtime,
            priority: 0,
        }
    }

    fn starts(jobs: &[Job], guarantees: &[u64], policy: Policy) -> Vec<Option<u64>> {
        let ran = schedule(jobs, guarantees, policy);
        ran.iter().map(|ran| Some((*ran)?.started)).collect()
    }

    #[test]
    fn start_times_follow_policy() {
        // The capacity is 4. The first role fills it and then requests all of it again; the other
        // is guaranteed half.
        let jobs = [
            job(0, 0, 3, 10),
            job(0, 1, 4, 10),
            job(0, 2, 1, 5),
            job(1, 3, 1, 10),
        ];
        let guarantees = [2, 2];
        let starts = |policy| starts(&jobs, &guarantees, policy);
        assert_eq!(starts(Policy::Partitions), [None, None, Some(2), Some(3)]);
        assert_eq!(
            starts(Policy::Fifo),
            [Some(0), Some(10), Some(20), Some(20)]
        );
        assert_eq!(
            starts(Policy::FirstFit),
            [Some(0), Some(17), Some(2), Some(7)]
        );
        assert_eq!(starts(Policy::FairShare), starts(Policy::FirstFit));
    }

    #[test]
    fn fair_share_serves_lowest_usage_first() {
        let jobs = [
            job(0, 0, 2, 10),
            job(0, 0, 2, 9),
            job(0, 1, 2, 10),
            job(1, 2, 2, 10),
        ];
        let starts = |policy| starts(&jobs, &[2, 2], policy);
        assert_eq!(starts(Policy::FirstFit)[2..], [Some(9), Some(10)]);
        assert_eq!(starts(Policy::FairShare)[2..], [Some(10), Some(9)]);
    }

    #[test]
    fn guaranteed_wait_excludes_borrowing_jobs() {
        let jobs = [job(0, 0, 4, 10), job(1, 4, 2, 10), job(1, 5, 1, 10)];
        let ran = schedule(&jobs, &[2, 2], Policy::FirstFit);
        let summary = summary(&jobs, &[2, 2], &ran);
        // The first job exceeds its guarantee, and the last follows one that uses all of it.
        assert!((summary.guaranteed_wait.0 - 6.0).abs() < f64::EPSILON);
        assert!((summary.wait - 11.0 / 3.0).abs() < 1e-9);
        assert!((summary.makespan - 20.0).abs() < f64::EPSILON);
        assert!((summary.utilisation - 70.0 / 80.0).abs() < 1e-9);
        assert_eq!(summary.never_ran, 0);
    }
}
