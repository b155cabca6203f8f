//! `mete bench swf`: replays a real cluster's job trace, and compares the result with first come,
//! first served and EASY backfill.
//!
//! All jobs belong to one role, so only ordering and backfill affect the result.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::decimal;
use serde_json::{Value, json};

use super::super::{float, percentile};
use super::baseline::{Execution, Job, Policy, schedule};
use super::swf;

/// The minimum run time for bounded slowdown, in seconds.
const BOUND: f64 = 10.0;

/// `bench swf`.
#[derive(Clone, Debug, Args)]
pub struct Swf {
    /// Job trace in the Standard Workload Format
    #[arg(value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: PathBuf,
    /// Number of processors in the cluster
    #[arg(long, value_name = "N", default_value_t = 128)]
    pub processors: u64,
}

/// The results of each scheduling policy on one trace.
#[derive(Debug)]
pub struct Comparison {
    /// One JSON object per policy.
    pub rows: Vec<Value>,
    /// How many jobs were used, and how many were left out.
    pub footer: String,
}

/// Runs the benchmark.
///
/// # Errors
/// The file is invalid, no job fits the cluster, or the master does not settle.
pub fn run(path: &Path, processors: u64) -> Outcome<Comparison> {
    let mut trace = swf::read(path)?;
    let too_wide = trace.limit_to(processors)?;
    trace.jobs.iter_mut().for_each(|job| job.role = 0);
    let jobs = &trace.jobs;
    let fifo = schedule(jobs, &[processors], Policy::Fifo);
    let easy = easy(jobs, processors);
    let (mete, _) = trace.replay(&[processors])?;
    let policies = [("mete", mete), ("easy", easy), ("fcfs", fifo)];
    let rows = policies
        .iter()
        .map(|(name, ran)| row(name, jobs, processors, ran));
    let mut footer = format!(
        "{} jobs, {} skipped for lack of a run time, {too_wide} too large for the cluster, {} \
         truncated to their time limit",
        jobs.len(),
        trace.skipped,
        trace.truncated
    );
    if jobs.len() < 100 {
        footer += "; too few for a meaningful result";
    }
    Ok(Comparison {
        rows: rows.collect(),
        footer,
    })
}

/// The state of the EASY simulation.
struct Machine<'a> {
    jobs: &'a [Job],
    free: u64,
    /// The running jobs by their declared end; `ends` has them by their actual end.
    expected_ends: BTreeSet<(u64, usize)>,
    ends: BTreeSet<(u64, usize)>,
    ran: Vec<Option<Execution>>,
}

impl Machine<'_> {
    fn start(&mut self, number: usize, now: u64) {
        let job = &self.jobs[number];
        self.free -= job.width;
        let ended = now + job.runtime.max(1);
        self.ends.insert((ended, number));
        let expected_end = now + job.expected.max(job.runtime);
        self.expected_ends.insert((expected_end, number));
        let started = now;
        self.ran[number] = Some(Execution { started, ended });
    }

    fn end_all(&mut self, now: u64) {
        while let Some((at, job)) = self.ends.first().copied().filter(|(at, _)| *at == now) {
            self.ends.remove(&(at, job));
            self.expected_ends.retain(|(_, other)| *other != job);
            self.free += self.jobs[job].width;
        }
    }

    /// The time by which `width` processors are certainly free, and how many more are free then.
    fn reservation_for(&self, width: u64) -> (u64, u64) {
        let mut free = self.free;
        for (at, job) in &self.expected_ends {
            free += self.jobs[*job].width;
            if free >= width {
                return (*at, free - width);
            }
        }
        (u64::MAX, 0)
    }
}

/// EASY backfill: the first waiting job gets a reservation, and later jobs may start early if they
/// do not delay it.
fn easy(jobs: &[Job], processors: u64) -> Vec<Option<Execution>> {
    let mut machine = Machine {
        jobs,
        free: processors,
        expected_ends: BTreeSet::new(),
        ends: BTreeSet::new(),
        ran: vec![None; jobs.len()],
    };
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_key(|job| jobs[*job].at);
    let mut arrivals = order.into_iter().peekable();
    let mut queue: Vec<usize> = Vec::new();
    loop {
        let arrives = arrivals.peek().map(|job| jobs[*job].at);
        let next = machine.ends.first().map(|(at, _)| *at);
        let Some(now) = arrives.into_iter().chain(next).min() else {
            return machine.ran;
        };
        machine.end_all(now);
        while let Some(job) = arrivals.next_if(|job| jobs[*job].at == now) {
            queue.push(job);
        }
        let fits = queue.iter().scan(machine.free, |free, job| {
            *free = free.checked_sub(jobs[*job].width)?;
            Some(*job)
        });
        let fits: Vec<usize> = fits.collect();
        fits.iter().for_each(|job| machine.start(*job, now));
        queue.drain(..fits.len());
        let Some(head) = queue.first() else {
            continue;
        };
        let (shadow, mut extra) = machine.reservation_for(jobs[*head].width);
        let waiting: Vec<usize> = queue.iter().skip(1).copied().collect();
        for job in waiting {
            let width = jobs[job].width;
            let in_time = now + jobs[job].expected <= shadow;
            if width > machine.free || !(in_time || width <= extra) {
                continue;
            }
            if !in_time {
                extra -= width;
            }
            queue.retain(|other| *other != job);
            machine.start(job, now);
        }
    }
}

/// A schedule's metrics, in seconds.
fn row(name: &str, jobs: &[Job], processors: u64, ran: &[Option<Execution>]) -> Value {
    let seconds = |ms: u64| float(ms) / 1000.0;
    let done = || {
        jobs.iter()
            .zip(ran)
            .filter_map(|(job, ran)| Some((job, (*ran)?)))
    };
    let mut waits: Vec<f64> = done()
        .map(|(job, ran)| seconds(ran.started.saturating_sub(job.at)))
        .collect();
    let slowdowns = done().map(|(job, ran)| {
        let (waited, runtime) = (
            seconds(ran.started.saturating_sub(job.at)),
            seconds(job.runtime),
        );
        ((waited + runtime) / runtime.max(BOUND)).max(1.0)
    });
    let count = float(waits.len() as u64).max(1.0);
    let mean = waits.iter().sum::<f64>() / count;
    let slowdown = slowdowns.sum::<f64>() / count;
    let first = jobs.iter().map(|job| job.at).min().unwrap_or(0);
    let last = done().map(|(_, ran)| ran.ended).fold(first + 1, u64::max);
    let work: f64 = done()
        .map(|(job, _)| float(job.width) * float(job.runtime))
        .sum();
    let used = work / (float(processors) * float(last - first));
    let never = ran.iter().filter(|ran| ran.is_none()).count();
    json!({
        "name": name,
        "policy": name,
        "wait_mean_s": decimal(mean),
        "wait_p95_s": decimal(percentile(&mut waits, 95)),
        "bounded_slowdown": decimal(slowdown),
        "utilisation": super::super::rate(used, 1.0),
        "never_ran": never,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(at: u64, width: u64, runtime: u64, expected: u64) -> Job {
        Job {
            role: 0,
            at,
            width,
            runtime,
            expected,
            priority: 0,
        }
    }

    #[test]
    fn easy_backfill_never_delays_head() {
        // Three of four processors are busy until 10. The second job needs all four.
        let jobs = [
            job(0, 3, 10, 10),
            job(1, 4, 5, 5),
            job(2, 1, 20, 20),
            job(3, 1, 6, 7),
            job(4, 1, 6, 6),
        ];
        let starts: Vec<u64> = easy(&jobs, 4)
            .into_iter()
            .flatten()
            .map(|ran| ran.started)
            .collect();
        assert_eq!(starts, [0, 10, 15, 3, 15]);
    }

    #[test]
    fn mete_backfills_like_easy() {
        let hour = 3600;
        let line = |number: u32, at: u32, runtime: u32, width: u32| {
            format!(
                "{number} {at} 0 {runtime} {width} -1 -1 {width} {runtime} -1 1 7 1 -1 -1 1 -1 -1\n"
            )
        };
        let text = [
            line(1, 0, 10 * hour, 6),
            line(2, hour, 5 * hour, 8),
            line(3, 2 * hour, 20 * hour, 2),
            line(4, 3 * hour, 6 * hour, 2),
        ];
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jobs.swf");
        std::fs::write(&path, text.concat()).expect("written");
        let comparison = run(&path, 8).expect("a listing");
        let waits: Vec<f64> = comparison
            .rows
            .iter()
            .map(|row| row["wait_mean_s"].as_f64().expect("a number"))
            .collect();
        assert!((waits[0] - waits[1]).abs() < 1.0, "{waits:?}");
        assert!(waits[1] < waits[2], "{waits:?}");
    }
}
