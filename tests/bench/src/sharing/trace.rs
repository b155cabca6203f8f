//! Runs a real cluster's job trace through the real master in virtual time, and compares it with
//! the baseline schedulers.
//!
//! The cluster is as large as the widest job. Each user is a role whose guarantee is proportional
//! to its total work and that may borrow the rest. A preempted job restarts from the beginning.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mete_agent::fake;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::quota::{Kind, RolePatch, RootPatch, TicketId};
use mete_model::{Bytes, Claim, ClaimId, ClaimTerms, Code, MilliCpu, RolePath, Shape, Span, Terms};
use mete_simulator::scenario::{Moment, Scenario, ScenarioAction, Step, Work, play};
use serde_json::{Value, json};

use super::baseline::{Execution, Job, Policy, Summary, schedule, summary};
use super::swf::{self, Trace};

/// Seconds of the trace that are one second of the master.
const SPEED: u64 = 60;

/// Processors of a node.
const NODE: u64 = 8;

/// The preemption grace period: ten minutes of the trace.
const GRACE: Span = Span::seconds(10);

/// Runs the benchmark.
///
/// # Errors
/// The trace is invalid, or the master did not settle.
pub(super) fn run(path: &Path) -> Outcome<Figures> {
    let trace = swf::read(path, SPEED)?;
    let processors = trace.widest();
    let guarantees = trace.guarantees(processors);
    let mut until = 0;
    let baselines = Policy::ALL.map(|(name, policy)| {
        let ran = schedule(&trace.jobs, &guarantees, policy);
        until = until.max(last_end(&ran));
        (name, summary(&trace.jobs, &guarantees, &ran))
    });
    // A job that is unfinished long after the slowest baseline counts as never run.
    let until = Span(until.saturating_add(until / 4));
    let mut tracker = JobTracker::new(trace.jobs.len());
    let scenario = scenario(&trace, processors, &guarantees, until, None);
    play(&scenario, |step| tracker.observe(&step))
        .map_err(|stuck| CliError::new(Code::Internal, stuck.to_string()))?;
    let mete = summary(&trace.jobs, &guarantees, &tracker.ran(&trace.jobs));

    let mut figures = Figures::default();
    figures.put("processors", processors);
    figures.put("roles", trace.roles.len());
    figures.put("jobs", trace.jobs.len());
    figures.put("jobs_left_out", trace.skipped);
    figures.put("jobs_cut", trace.truncated);
    figures.put("evicted_jobs", tracker.evicted.len());
    figures.put("mete", metrics(&mete, None));
    for (name, other) in baselines {
        figures.put(name, metrics(&other, Some(&mete)));
    }
    Ok(figures)
}

pub(super) fn last_end(ran: &[Option<Execution>]) -> u64 {
    let ends = ran.iter().flatten().map(|ran| ran.ended);
    ends.max().unwrap_or(0)
}

/// A schedule's metrics in minutes of the trace. A baseline also gets its waits relative to mete's.
fn metrics(summary: &Summary, mete: Option<&Summary>) -> Value {
    let minutes = |virtual_ms: f64| decimal(virtual_ms / 60_000.0 * super::super::float(SPEED));
    let (mean, p99) = summary.guaranteed_wait;
    let mut metrics = json!({
        "useful": decimal(summary.utilisation),
        "wait_min": minutes(summary.wait),
        "owned_wait_min": minutes(mean),
        "owned_wait_p99_min": minutes(p99),
        "never_ran": summary.never_ran,
    });
    if let Some(mete) = mete {
        metrics["wait_over_mete"] = decimal(summary.wait / mete.wait.max(1.0));
        metrics["owned_wait_over_mete"] = decimal(mean / mete.guaranteed_wait.0.max(1.0));
    }
    metrics
}

/// Builds the cluster, its roles and all jobs. A job gets a backfill reservation after waiting for
/// `reserve`.
pub(super) fn scenario(
    trace: &Trace,
    processors: u64,
    guarantees: &[u64],
    until: Span,
    reserve: Option<Span>,
) -> Scenario {
    let mut moments: BTreeMap<u64, Vec<ScenarioAction>> = BTreeMap::new();
    let begin = moments.entry(0).or_default();
    for number in 0..processors.div_ceil(NODE) {
        let cpus = NODE.min(processors - number * NODE);
        let inventory = fake::node(MilliCpu(cpus * 1000), Bytes(cpus << 30), Vec::new());
        begin.push(ScenarioAction::Join {
            node: format!("n{number:03}"),
            inventory: Box::new(inventory),
        });
    }
    let roles = trace
        .roles
        .iter()
        .zip(guarantees)
        .filter_map(|(name, cpus)| {
            let patch = RolePatch {
                guarantee: BTreeMap::from([(Kind::Cpu, Some(cpus * 1000))]),
                grace: Some(GRACE),
                ..RolePatch::default()
            };
            Some((RolePath::new(name).ok()?, Some(Box::new(patch))))
        });
    begin.push(ScenarioAction::Roles {
        roles: roles.collect(),
        root: RootPatch::default(),
    });
    for (number, job) in trace.jobs.iter().enumerate() {
        let work = work(number, job, &trace.roles[job.role], reserve);
        let actions = moments.entry(job.at).or_default();
        actions.extend(work.map(|work| ScenarioAction::Claim(Box::new(work))));
    }
    let moments = moments.into_iter().map(|(at, actions)| Moment {
        at: Span(at),
        actions,
    });
    Scenario {
        moments: moments.collect(),
        until,
    }
}

/// A task for each processor; all of them start together.
fn work(number: usize, job: &Job, role: &str, reserve: Option<Span>) -> Option<Work> {
    let width = u32::try_from(job.width).ok()?;
    let terms = ClaimTerms {
        min: width,
        reserve_after: reserve,
        ..ClaimTerms::default()
    };
    Some(Work {
        claim: Claim {
            id: ClaimId::new(&format!("job-{number}")).ok()?,
            role: RolePath::new(role).ok()?,
            shape: Shape {
                cpu: MilliCpu(1000),
                ..Shape::default()
            },
            count: width,
            priority: job.priority,
            labels: BTreeMap::new(),
            expected_runtime: Some(Span(job.expected)),
            terms: Terms::from(terms),
        },
        runs: Span(job.runtime),
        time_limit: None,
        stops: Span::ZERO,
        hands_back: None,
    })
}

/// Records each job's start, end and preemptions.
pub(super) struct JobTracker {
    jobs: Vec<JobRecord>,
    /// Preempted jobs, by ticket.
    evicted: BTreeSet<(TicketId, ClaimId)>,
}

#[derive(Clone, Copy, Default)]
struct JobRecord {
    started: Option<u64>,
    ended: u64,
    /// Tasks that ended, and how many of them were preempted.
    tasks: (u64, u64),
}

impl JobTracker {
    pub(super) fn new(jobs: usize) -> Self {
        Self {
            jobs: vec![JobRecord::default(); jobs],
            evicted: BTreeSet::new(),
        }
    }

    fn record(&mut self, claim: &ClaimId) -> Option<&mut JobRecord> {
        let number = claim.as_str().strip_prefix("job-")?.parse::<usize>().ok()?;
        self.jobs.get_mut(number)
    }

    pub(super) fn observe(&mut self, step: &Step) {
        let at = step.at.0;
        for began in &step.started {
            if let Some(record) = self.record(&began.claim) {
                record.started.get_or_insert(at);
            }
        }
        for ended in &step.ended {
            if let Some(record) = self.record(&ended.claim) {
                record.ended = at;
                record.tasks.0 += u64::from(ended.tasks);
            }
        }
        for preempted in &step.reclaimed {
            self.evicted
                .insert((preempted.ticket, preempted.claim.clone()));
            if let Some(record) = self.record(&preempted.claim) {
                record.tasks.1 += 1;
            }
        }
    }

    /// A job is complete once `width` of its tasks have ended without preemption.
    pub(super) fn ran(&self, jobs: &[Job]) -> Vec<Option<Execution>> {
        let records = self.jobs.iter().zip(jobs);
        let ran = records.map(|(record, job)| {
            let (ended, preempted) = record.tasks;
            let is_done = ended.saturating_sub(preempted) >= job.width;
            let started = record.started.filter(|_| is_done)?;
            Some(Execution {
                started,
                ended: record.ended,
            })
        });
        ran.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_preempts_borrowing_job() {
        let job = |number: u32, at: u32, width: u32, runs: u32, user: u32| {
            format!(
                "{number} {at} 0 {runs} {width} -1 -1 {width} {runs} -1 1 {user} 1 -1 -1 1 -1 -1\n"
            )
        };
        let hour = 3600;
        let text = [
            job(1, 0, 4, 10 * hour, 1),
            job(2, 0, 4, 10 * hour, 1),
            job(3, 2 * hour, 4, 10 * hour, 2),
            job(4, 2 * hour, 8, 5 * hour, 2),
        ];
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("jobs.swf");
        std::fs::write(&path, text.concat()).expect("written");

        let figures = run(&path).expect("figures");

        let again = run(&path).expect("figures");
        assert_eq!(figures.clone().into_map(), again.into_map());
        let of = |name: &str, figure: &str| figures.get(name).map(|all| all[figure].clone());
        assert_eq!(figures.get("evicted_jobs"), Some(&json!(1)));
        for name in ["mete", "fifo", "first_fit", "fair_share"] {
            assert_eq!(of(name, "never_ran"), Some(json!(0)), "{name}");
        }
        // mete waits for the grace period and one timer check; the baselines wait eight hours.
        let longest = of("mete", "owned_wait_p99_min").and_then(|minutes| minutes.as_f64());
        assert!(longest.is_some_and(|minutes| (10.0..11.0).contains(&minutes)));
        assert_eq!(of("first_fit", "owned_wait_p99_min"), Some(json!(480.0)));
    }
}
