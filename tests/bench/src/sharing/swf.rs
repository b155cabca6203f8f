//! An SWF trace as the baseline schedulers see it, and its replay through mete.

use std::collections::BTreeMap;
use std::path::Path;

use mete_agent::fake;
use mete_cli::error::Outcome;
use mete_client::quota::{Change, RoleChange};
use mete_model::quota::Kind;
use mete_model::{Bytes, MilliCpu, RolePath, Span};
use mete_replay::cluster::Cluster;
use mete_replay::schedule::{End, History};
use mete_replay::{Pace, engine, trace};

use super::super::usage;
use super::baseline::{Execution, Job};

/// Processors of a node.
const NODE: u64 = 8;

/// Processors of one job, and of the cluster.
const MAX_WIDTH: u64 = 10_000;
const MAX_PROCESSORS: u64 = 1_000_000;

/// The preemption grace period.
const GRACE: Span = Span::minutes(10);

/// A trace.
#[derive(Clone, Debug, Default)]
pub(super) struct Trace {
    /// In the order of their submission, widths in processors.
    pub(super) jobs: Vec<Job>,
    /// Users, in the order of their first job.
    pub(super) roles: Vec<RolePath>,
    /// Jobs that were skipped because they have no run time.
    pub(super) skipped: usize,
    /// Jobs that were truncated to their time limit.
    pub(super) truncated: usize,
}

impl Trace {
    /// Processors of the smallest cluster that can run every job.
    pub(super) fn widest(&self) -> u64 {
        self.jobs.iter().map(|job| job.width).max().unwrap_or(0)
    }

    /// Drops the jobs that need more processors, and returns their number.
    pub(super) fn limit_to(&mut self, processors: u64) -> Outcome<usize> {
        if processors > MAX_PROCESSORS {
            return Err(usage(format!(
                "--processors must be at most {MAX_PROCESSORS}"
            )));
        }
        let all = self.jobs.len();
        self.jobs.retain(|job| job.width <= processors);
        if self.jobs.is_empty() {
            return Err(usage(format!("no job fits {processors} processors")));
        }
        Ok(all - self.jobs.len())
    }

    /// Runs the jobs through the master and the batch queue, on the sum of the roles' guarantees.
    /// Each job is a gang with a task for each processor. Returns when each job ran, and the number
    /// of preemptions.
    pub(super) fn replay(&self, guarantees: &[u64]) -> Outcome<(Vec<Option<Execution>>, usize)> {
        let jobs = self.jobs.iter().map(|job| trace::Job {
            recorded_wait: None,
            user: String::new(),
            role: self.roles[job.role].clone(),
            submitted: Span(job.at),
            runtime: Span(job.runtime),
            time_limit: Some(Span(job.expected)),
            size: trace::Size {
                cpu: MilliCpu(job.width * 1000),
                tasks: u32::try_from(job.width).ok(),
                ..trace::Size::default()
            },
            priority: job.priority,
            one_rack: false,
            no_requeue: false,
            checkpoint: None,
            is_suspendable: true,
            element: None,
            request: trace::Request::default(),
        });
        let histories = engine::replay(
            &jobs.collect::<Vec<_>>(),
            &self.cluster(guarantees),
            Pace::Skip,
        )?
        .jobs;
        let ran = histories.iter().map(|history| {
            Some(Execution {
                started: history.attempts.first()?.started.0,
                ended: history.ended().filter(|_| history.end == End::Completed)?.0,
            })
        });
        Ok((
            ran.collect(),
            histories.iter().map(History::preemptions).sum(),
        ))
    }

    fn cluster(&self, guarantees: &[u64]) -> Cluster {
        let processors: u64 = guarantees.iter().sum();
        let mut cluster = Cluster::of((0..processors.div_ceil(NODE)).map(|number| {
            let cpus = NODE.min(processors - number * NODE);
            fake::node(MilliCpu(cpus * 1000), Bytes(cpus << 30), Vec::new())
        }));
        let mut change = Change::default();
        for (path, cpus) in self.roles.iter().zip(guarantees) {
            let mut role = RoleChange::default();
            role.settings.guarantee.insert(Kind::Cpu, Some(cpus * 1000));
            role.settings.grace = Some(GRACE);
            change.roles.insert(path.clone(), Some(role));
        }
        cluster.change_roles(change);
        cluster
    }

    /// Divides the processors among the roles in proportion to their total work.
    pub(super) fn guarantees(&self, processors: u64) -> Vec<u64> {
        let mut work = vec![0_u128; self.roles.len()];
        for job in &self.jobs {
            work[job.role] += u128::from(job.width) * u128::from(job.runtime);
        }
        let total = work.iter().sum::<u128>().max(1);
        let (mut sum, mut given) = (0, 0);
        let parts = work.into_iter().map(|work| {
            sum += work;
            // Round the running sum, so that the parts add up to the whole.
            let upto = sum * u128::from(processors) / total;
            let upto = u64::try_from(upto).unwrap_or(processors);
            upto - std::mem::replace(&mut given, upto)
        });
        parts.collect()
    }
}

/// Reads a trace. A job without a time limit declares its exact run time.
///
/// # Errors
/// The file cannot be read, a line is not of this format, or nothing ran.
pub(super) fn read(path: &Path) -> Outcome<Trace> {
    let source = trace::Trace::read_swf(path)?;
    let mut trace = Trace {
        skipped: source.skipped.values().sum(),
        ..Trace::default()
    };
    let mut known = BTreeMap::new();
    for job in source.jobs {
        let role = *known.entry(job.role.clone()).or_insert_with(|| {
            trace.roles.push(job.role.clone());
            trace.roles.len() - 1
        });
        let expected = job.time_limit.unwrap_or(job.runtime);
        trace.truncated += usize::from(expected < job.runtime);
        trace.jobs.push(Job {
            role,
            at: job.submitted.0,
            width: job.size.cpu.0 / 1000,
            runtime: job.runtime.min(expected).0,
            expected: expected.0,
            priority: 0,
        });
    }
    match trace.widest() {
        ..=MAX_WIDTH => Ok(trace),
        width => Err(usage(format!(
            "{} has a job of {width} processors; at most {MAX_WIDTH}",
            path.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Outcome<Trace> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jobs.swf");
        std::fs::write(&path, text).expect("written");
        read(&path)
    }

    #[test]
    fn skips_jobs_without_runtime() {
        let trace = parse(
            "; Version: 2.2\n\
             1 0 5 100 4 99.5 -1 4 200 -1 1 7 1 -1 -1 1 -1 -1\n\
             2 50 5 -1 4 -1 -1 4 200 -1 -1 7 1 -1 -1 1 -1 -1\n\
             3 60 5 300 2 -1 -1 -1 200 -1 1 9 1 -1 -1 1 -1 -1\n",
        );
        let trace = trace.expect("a trace");
        assert_eq!((trace.skipped, trace.truncated), (1, 1));
        assert!(
            trace
                .roles
                .iter()
                .map(RolePath::as_str)
                .eq(["user-7", "user-9"])
        );
        let jobs = trace.jobs.iter();
        let jobs: Vec<_> = jobs
            .map(|job| (job.role, job.at, job.width, job.runtime, job.expected))
            .collect();
        assert_eq!(
            jobs,
            [
                (0, 0, 4, 100_000, 200_000),
                (1, 60_000, 2, 200_000, 200_000)
            ]
        );
        assert_eq!(trace.widest(), 4);
        assert_eq!(trace.guarantees(5), [2, 3]);
    }

    #[test]
    fn errors_name_the_line() {
        let error = |text: &str| parse(text).expect_err("refused").to_string();
        assert!(error("; head\n1 2 3\n").contains("line 2: 3 numbers"));
        let line = "1 0 5 1h 4 9 -1 4 200 -1 1 7 1 -1 -1 1 -1 -1";
        assert!(error(line).contains("'1h' in column 4"));
        assert!(error("; nothing").contains("no job"));
    }
}
