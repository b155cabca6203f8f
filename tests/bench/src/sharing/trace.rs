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

use super::baseline::{Job, Policy, Ran, Summary, schedule, summary};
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
/// A file that is not understood, or a master that did not come to rest.
pub(super) fn run(path: &Path) -> Outcome<Figures> {
    let trace = swf::read(path, SPEED)?;
    let processors = trace.widest();
    let owned = trace.dealt(processors);
    let mut until = 0;
    let plain = Policy::ALL.map(|(name, policy)| {
        let ran = schedule(&trace.jobs, &owned, policy);
        until = until.max(last_end(&ran));
        (name, summary(&trace.jobs, &owned, &ran))
    });
    // A job that is unfinished long after the slowest baseline counts as never run.
    let until = Span(until.saturating_add(until / 4));
    let mut seen = Seen::new(trace.jobs.len());
    let scenario = scenario(&trace, processors, &owned, until, None);
    play(&scenario, |step| seen.look(&step))
        .map_err(|stuck| CliError::new(Code::Internal, stuck.to_string()))?;
    let own = summary(&trace.jobs, &owned, &seen.ran(&trace.jobs));

    let mut figures = Figures::default();
    figures.put("processors", processors);
    figures.put("roles", trace.roles.len());
    figures.put("jobs", trace.jobs.len());
    figures.put("jobs_left_out", trace.left_out);
    figures.put("jobs_cut", trace.cut);
    figures.put("evicted_jobs", seen.evicted.len());
    figures.put("mete", told(&own, None));
    for (name, other) in plain {
        figures.put(name, told(&other, Some(&own)));
    }
    Ok(figures)
}

pub(super) fn last_end(ran: &[Option<Ran>]) -> u64 {
    let ends = ran.iter().flatten().map(|ran| ran.ended);
    ends.max().unwrap_or(0)
}

/// A schedule's metrics in minutes of the trace. A baseline also gets its waits relative to mete's.
fn told(summary: &Summary, own: Option<&Summary>) -> Value {
    let minutes = |virtual_ms: f64| decimal(virtual_ms / 60_000.0 * super::super::float(SPEED));
    let (owned, owned_p99) = summary.owned_wait;
    let mut told = json!({
        "useful": decimal(summary.useful),
        "wait_min": minutes(summary.wait),
        "owned_wait_min": minutes(owned),
        "owned_wait_p99_min": minutes(owned_p99),
        "never_ran": summary.never_ran,
    });
    if let Some(own) = own {
        told["wait_over_mete"] = decimal(summary.wait / own.wait.max(1.0));
        told["owned_wait_over_mete"] = decimal(owned / own.owned_wait.0.max(1.0));
    }
    told
}

/// Builds the cluster, its roles and all jobs. A job gets a backfill reservation after waiting for
/// `reserve`.
pub(super) fn scenario(
    trace: &Trace,
    processors: u64,
    owned: &[u64],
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
    let roles = trace.roles.iter().zip(owned).filter_map(|(name, owned)| {
        let patch = RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, Some(owned * 1000))]),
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
        runs: Span(job.runs),
        time_limit: None,
        stops: Span::ZERO,
        hands_back: None,
    })
}

/// What was seen of each job.
pub(super) struct Seen {
    jobs: Vec<JobRecord>,
    /// Preempted jobs, by ticket.
    evicted: BTreeSet<(TicketId, ClaimId)>,
}

#[derive(Clone, Copy, Default)]
struct JobRecord {
    started: Option<u64>,
    ended: u64,
    /// Tasks that ended, and those of them that were taken back.
    tasks: (u64, u64),
}

impl Seen {
    pub(super) fn new(jobs: usize) -> Self {
        Self {
            jobs: vec![JobRecord::default(); jobs],
            evicted: BTreeSet::new(),
        }
    }

    fn fate(&mut self, claim: &ClaimId) -> Option<&mut JobRecord> {
        let number = claim.as_str().strip_prefix("job-")?.parse::<usize>().ok()?;
        self.jobs.get_mut(number)
    }

    pub(super) fn look(&mut self, step: &Step) {
        let at = step.at.0;
        for began in &step.started {
            if let Some(fate) = self.fate(&began.claim) {
                fate.started.get_or_insert(at);
            }
        }
        for ended in &step.ended {
            if let Some(fate) = self.fate(&ended.claim) {
                fate.ended = at;
                fate.tasks.0 += u64::from(ended.tasks);
            }
        }
        for taken in &step.reclaimed {
            self.evicted.insert((taken.ticket, taken.claim.clone()));
            if let Some(fate) = self.fate(&taken.claim) {
                fate.tasks.1 += 1;
            }
        }
    }

    /// A job has run when as many tasks as it has have ended by themselves.
    pub(super) fn ran(&self, jobs: &[Job]) -> Vec<Option<Ran>> {
        let fates = self.jobs.iter().zip(jobs);
        let ran = fates.map(|(fate, job)| {
            let (ended, taken) = fate.tasks;
            let is_done = ended.saturating_sub(taken) >= job.width;
            let started = fate.started.filter(|_| is_done)?;
            Some(Ran {
                started,
                ended: fate.ended,
            })
        });
        ran.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_gets_its_part_back_from_a_job_that_borrowed_it() {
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
        // The notice and one look of the master at its clock; the others wait for eight hours.
        let longest = of("mete", "owned_wait_p99_min").and_then(|minutes| minutes.as_f64());
        assert!(longest.is_some_and(|minutes| (10.0..11.0).contains(&minutes)));
        assert_eq!(of("first_fit", "owned_wait_p99_min"), Some(json!(480.0)));
    }
}
