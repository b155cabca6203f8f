//! Baseline schedulers (static partitions, FIFO, first fit and fair share) as a discrete-event
//! simulation, and the metrics by which schedules are compared.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::super::{float, percentile};

/// Work that starts whole, on any free capacity.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    /// Whose it is, by number.
    pub(super) role: usize,
    /// When it is asked for, in milliseconds.
    pub(super) at: u64,
    /// How much it holds.
    pub(super) width: u64,
    /// For how long, in milliseconds.
    pub(super) runs: u64,
    /// Its declared run time, in milliseconds.
    pub(super) expected: u64,
    /// Higher first.
    pub(super) priority: i32,
}

/// When a job ran, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ran {
    /// When it first held what it needs.
    pub(super) started: u64,
    /// When it was done.
    pub(super) ended: u64,
}

/// A plain scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// Each role has what it owns, and nothing else.
    Partitions,
    /// One queue, in which a job that does not fit blocks all later ones.
    Fifo,
    /// One queue; the first that fits starts.
    FirstFit,
    /// The role that uses the smallest part of what it owns goes first, if its job fits.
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

/// A job's place in the queue: its priority, when it came, its number.
type QueueKey = (Reverse<i32>, u64, usize);

/// Runs all jobs; roles own the whole capacity together. `None` = it never ran.
pub(super) fn schedule(jobs: &[Job], owned: &[u64], policy: Policy) -> Vec<Option<Ran>> {
    let mut ran = vec![None; jobs.len()];
    let (mut free, mut used) = (owned.iter().sum::<u64>(), vec![0_u64; owned.len()]);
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
        while let Some(place) = next(&queue, jobs, (free, &used, owned), policy) {
            queue.remove(&place);
            let job = &jobs[place.2];
            free -= job.width;
            used[job.role] += job.width;
            let ended = now + job.runs.max(1);
            ends.push(Reverse((ended, place.2)));
            let started = now;
            ran[place.2] = Some(Ran { started, ended });
        }
    }
}

fn next(
    queue: &BTreeSet<QueueKey>,
    jobs: &[Job],
    (free, used, owned): (u64, &[u64], &[u64]),
    policy: Policy,
) -> Option<QueueKey> {
    let fits = |place: &&QueueKey| jobs[place.2].width <= free;
    let place = match policy {
        Policy::Partitions => queue.iter().find(|(_, _, job)| {
            let job = &jobs[*job];
            used[job.role] + job.width <= owned[job.role]
        }),
        Policy::Fifo => queue.first().filter(fits),
        Policy::FirstFit => queue.iter().find(fits),
        Policy::FairShare => queue.iter().filter(fits).min_by_key(|place| {
            let role = jobs[place.2].role;
            (used[role] * 1_000_000 / owned[role].max(1), **place)
        }),
    };
    place.copied()
}

/// How a schedule was, times in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    /// From the first job to the last end.
    pub(super) whole: f64,
    /// Work that was done ÷ what could have been done in this time.
    pub(super) useful: f64,
    /// How much longer than it runs a job took, in the mean: waiting, and work that was lost.
    pub(super) wait: f64,
    /// Wait of the jobs that fit their role's unused guarantee: mean and 99th percentile.
    pub(super) owned_wait: (f64, f64),
    /// Jobs that did not run to their end.
    pub(super) never_ran: usize,
}

/// Computes a schedule's metrics.
pub(super) fn summary(jobs: &[Job], owned: &[u64], ran: &[Option<Ran>]) -> Summary {
    let done = || {
        jobs.iter()
            .zip(ran)
            .filter_map(|(job, ran)| Some((job, (*ran)?)))
    };
    let first = jobs.iter().map(|job| job.at).min().unwrap_or(0);
    let last = done().map(|(_, ran)| ran.ended).max().unwrap_or(first);
    let work: f64 = done()
        .map(|(job, _)| float(job.width) * float(job.runs))
        .sum();
    let room = float(owned.iter().sum()) * float(last - first);
    let mut owned_waits = owned_waits(jobs, owned, ran);
    Summary {
        whole: float(last - first),
        useful: work / room.max(1.0),
        wait: mean_wait(jobs, ran, |_| true),
        owned_wait: (mean(&owned_waits), percentile(&mut owned_waits, 99)),
        never_ran: ran.iter().filter(|ran| ran.is_none()).count(),
    }
}

/// How much longer than they run some of the jobs took, in the mean.
pub(super) fn mean_wait(jobs: &[Job], ran: &[Option<Ran>], which: impl Fn(&Job) -> bool) -> f64 {
    let some = jobs.iter().zip(ran).filter(|(job, _)| which(job));
    let waits: Vec<f64> = some
        .filter_map(|(job, ran)| Some(float(((*ran)?.ended - job.at).saturating_sub(job.runs))))
        .collect();
    mean(&waits)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / float(values.len() as u64).max(1.0)
}

/// Waits of the jobs that, at submission, fit their role's guarantee together with its earlier
/// unfinished jobs. Jobs that never ran are omitted.
fn owned_waits(jobs: &[Job], owned: &[u64], ran: &[Option<Ran>]) -> Vec<f64> {
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_key(|job| jobs[*job].at);
    let mut open: Vec<Vec<usize>> = vec![Vec::new(); owned.len()];
    let mut waits = Vec::new();
    for at in order {
        let job = &jobs[at];
        let before = &mut open[job.role];
        before.retain(|other| ran[*other].is_none_or(|ran| ran.ended > job.at));
        let asked: u64 = before.iter().map(|other| jobs[*other].width).sum();
        before.push(at);
        if let Some(ran) = ran[at].filter(|_| asked + job.width <= owned[job.role]) {
            waits.push(float(ran.started - job.at));
        }
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(role: usize, at: u64, width: u64, runs: u64) -> Job {
        Job {
            role,
            at,
            width,
            runs,
            expected: runs,
            priority: 0,
        }
    }

    fn starts(jobs: &[Job], owned: &[u64], policy: Policy) -> Vec<Option<u64>> {
        let ran = schedule(jobs, owned, policy);
        ran.iter().map(|ran| Some((*ran)?.started)).collect()
    }

    #[test]
    fn each_policy_starts_what_it_is_known_for() {
        // Of 4: the first role fills the cluster, and wants it whole again; the other owns half.
        let jobs = [
            job(0, 0, 3, 10),
            job(0, 1, 4, 10),
            job(0, 2, 1, 5),
            job(1, 3, 1, 10),
        ];
        let owned = [2, 2];
        let starts = |policy| starts(&jobs, &owned, policy);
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
    fn a_fair_share_goes_to_who_uses_the_smallest_part_of_what_it_owns() {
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
    fn only_what_a_role_has_free_of_its_own_counts_as_owned() {
        let jobs = [job(0, 0, 4, 10), job(1, 4, 2, 10), job(1, 5, 1, 10)];
        let ran = schedule(&jobs, &[2, 2], Policy::FirstFit);
        let summary = summary(&jobs, &[2, 2], &ran);
        // The first is above what it owns, the last is behind one that takes all of it.
        assert!((summary.owned_wait.0 - 6.0).abs() < f64::EPSILON);
        assert!((summary.wait - 11.0 / 3.0).abs() < 1e-9);
        assert!((summary.whole - 20.0).abs() < f64::EPSILON);
        assert!((summary.useful - 70.0 / 80.0).abs() < 1e-9);
        assert_eq!(summary.never_ran, 0);
    }
}
