//! Kueue's performance-test workload, in real time: 30 roles under five parents, each with a
//! framework that submits 500 tasks of three sizes within a minute.
//!
//! A parent has 120 CPUs and lends nothing to other parents. Each of its six roles is guaranteed 20
//! and lends what it does not use. The work needs all CPUs for 66 s. The baseline schedulers have
//! no latency, so they show the best possible times.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mete_agent::fake;
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use mete_model::quota::{Kind, RolePatch};
use mete_model::task::FakeTask;
use mete_model::{Bytes, Inventory, MilliCpu, RolePath, Span};
use mete_proto::convert::write_role_change;
use mete_sdk::{Claim, Runner};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use super::super::ScratchDir;
use super::super::masters::{Fakes, Masters, START_DELAY};
use super::Sharing;
use super::baseline::{Execution, Job, Policy, mean_wait, schedule, summary};
use super::framework::RoleFramework;

const PARENTS: usize = 5;

/// Roles below each parent.
const LEAVES: usize = 6;

/// A role's guarantee, in milli-CPUs.
const GUARANTEE: u64 = 20_000;

/// A parent's guarantee and every role's limit, in milli-CPUs.
const PARENT_LIMIT: u64 = 120_000;

/// Longer than any task runs, so that none is evicted for capacity that is about to be freed.
const GRACE: Span = Span::seconds(2);

/// Nodes of the variant with racks, and those of one rack.
const NODES: u32 = 640;
const RACK: u32 = 64;

/// Interval between checks for jobs to submit.
const TICK: Duration = Duration::from_millis(10);

/// The benchmark gives up when no job has ended for this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Tasks of one size; the size's number is their priority.
struct Size {
    name: &'static str,
    cpu_milli: u64,
    runtime: u64,
    /// Milliseconds between submissions.
    interval: u64,
    count: u64,
    /// The gang size in the variant with racks.
    members: u32,
}

const SIZES: [Size; 3] = [
    Size {
        name: "small",
        cpu_milli: 1_000,
        runtime: 200,
        interval: 100,
        count: 350,
        members: 2,
    },
    Size {
        name: "medium",
        cpu_milli: 5_000,
        runtime: 500,
        interval: 500,
        count: 100,
        members: 4,
    },
    Size {
        name: "large",
        cpu_milli: 20_000,
        runtime: 1_000,
        interval: 1_200,
        count: 50,
        members: 8,
    },
];

/// The jobs that one role submits in the first `seconds`, in submission order.
fn workload(role: usize, seconds: u64) -> Vec<Job> {
    let sizes = (0_i32..).zip(&SIZES);
    let jobs = sizes.flat_map(|(priority, size)| {
        (0..size.count).map(move |number| Job {
            role,
            at: number * size.interval,
            width: size.cpu_milli,
            runtime: size.runtime,
            expected: size.runtime,
            priority,
        })
    });
    let mut jobs: Vec<Job> = jobs.filter(|job| job.at < seconds * 1000).collect();
    jobs.sort_by_key(|job| job.at);
    jobs
}

fn size(job: &Job) -> &'static Size {
    let number = usize::try_from(job.priority).unwrap_or(0);
    &SIZES[number.min(SIZES.len() - 1)]
}

/// Tasks of a job.
pub(super) fn members(job: &Job, with_racks: bool) -> u32 {
    if with_racks { size(job).members } else { 1 }
}

/// One task, or with racks several of them close to one another.
pub(super) fn claim(number: usize, job: &Job, with_racks: bool) -> Claim {
    let members = members(job, with_racks);
    let claim = Claim::cpu_milli(job.width / u64::from(members))
        .priority(job.priority)
        .expected_runtime(Duration::from_millis(job.expected));
    let claim = if size(job).name == "large" {
        claim.reserve_after(Duration::ZERO)
    } else {
        claim
    };
    if !with_racks {
        return claim.only_where(&format!("parent=p{}", job.role / LEAVES));
    }
    let rack = if number.is_multiple_of(3) {
        "rack"
    } else {
        "rack?"
    };
    claim.together(members).in_one(rack)
}

/// Runs the benchmark.
///
/// # Errors
/// A component failed.
pub(super) async fn run(flags: &Sharing) -> Outcome<Figures> {
    let home = ScratchDir::make()?;
    let masters = Masters::start(&home.0, 1, false).await?;
    make_roles(&masters).await?;
    let (nodes, inventory_of): (u32, fn(u32) -> Inventory) = if flags.topology {
        (NODES, rack_node)
    } else {
        (u32::try_from(PARENTS).unwrap_or(0), parent_node)
    };
    let fakes = Fakes::start_with(
        &masters,
        nodes,
        (START_DELAY, FakeTask::default()),
        inventory_of,
    )
    .await?;
    let roles = PARENTS * LEAVES;
    let jobs: Vec<Vec<Job>> = (0..roles)
        .map(|role| workload(role, flags.seconds))
        .collect();
    let before = masters.cpu_seconds();
    let (ran, evicted) = run_frameworks(&masters, &jobs, flags.topology).await?;
    let spent = masters.cpu_seconds() - before;
    drop(fakes);

    let jobs: Vec<Job> = jobs.into_iter().flatten().collect();
    let mete = metrics(&jobs, &vec![GUARANTEE; roles], &ran);
    let mut figures = Figures::default();
    figures.put("roles", roles);
    figures.put("jobs", jobs.len());
    figures.put("nodes", nodes);
    figures.put("evicted_jobs", evicted);
    figures.put("master_cpu_s", decimal(spent));
    figures.put("master_peak_mib", masters.peak_mib());
    // The parents are identical and independent, so the baselines simulate only one.
    let jobs: Vec<Job> = (0..LEAVES)
        .flat_map(|role| workload(role, flags.seconds))
        .collect();
    let guarantees = [GUARANTEE; LEAVES];
    let baselines = Policy::ALL.map(|(name, policy)| {
        let mut baseline = metrics(&jobs, &guarantees, &schedule(&jobs, &guarantees, policy));
        let ratio =
            mete["wall_s"].as_f64().unwrap_or(0.0) / baseline["wall_s"].as_f64().unwrap_or(1.0);
        baseline["mete_wall_over_this"] = decimal(ratio);
        (name, baseline)
    });
    figures.put("mete", mete);
    for (name, baseline) in baselines {
        figures.put(name, baseline);
    }
    Ok(figures)
}

fn metrics(jobs: &[Job], guarantees: &[u64], ran: &[Option<Execution>]) -> Value {
    let summary = summary(jobs, guarantees, ran);
    let mut metrics = json!({
        "wall_s": decimal(summary.makespan / 1000.0),
        "useful": decimal(summary.utilisation),
        "never_ran": summary.never_ran,
    });
    for class in SIZES.iter().rev() {
        let wait = mean_wait(jobs, ran, |job| size(job).name == class.name);
        metrics[format!("{}_wait_s", class.name)] = decimal(wait / 1000.0);
    }
    metrics
}

async fn make_roles(masters: &Masters) -> Outcome {
    let patch = |guarantee: u64| RolePatch {
        guarantee: [(Kind::Cpu, Some(guarantee))].into(),
        limit: [(Kind::Cpu, Some(PARENT_LIMIT))].into(),
        grace: Some(GRACE),
        ..RolePatch::default()
    };
    let parents = (0..PARENTS).map(|parent| (format!("p{parent}"), PARENT_LIMIT));
    let leaves = (0..PARENTS * LEAVES).map(|role| (path(role), GUARANTEE));
    let roles = parents.chain(leaves).filter_map(|(path, guarantee)| {
        let path = RolePath::new(&path).ok()?;
        Some(write_role_change(&path, Some(&patch(guarantee))))
    });
    masters.change_roles(roles.collect()).await
}

fn path(role: usize) -> String {
    format!("p{}/r{}", role / LEAVES, role % LEAVES)
}

fn parent_node(number: u32) -> Inventory {
    let mut node = fake::node(MilliCpu(PARENT_LIMIT), Bytes(1 << 40), Vec::new());
    let parent = format!("p{}", number.saturating_sub(1));
    node.labels.insert("parent".to_owned(), parent);
    node
}

fn rack_node(number: u32) -> Inventory {
    let mut node = fake::node(MilliCpu(96_000), Bytes(1 << 40), Vec::new());
    let rack = format!("k{}", number.saturating_sub(1) / RACK);
    node.labels.insert("rack".to_owned(), rack);
    node
}

/// Runs all frameworks. Returns when each job ran, role by role, and how many were evicted.
async fn run_frameworks(
    masters: &Masters,
    jobs: &[Vec<Job>],
    with_racks: bool,
) -> Outcome<(Vec<Option<Execution>>, usize)> {
    let began = Arc::new(OnceLock::new());
    let mut left = jobs.iter().map(Vec::len).sum::<usize>();
    let (completions, mut completed) = mpsc::channel(left.max(1));
    let stop = watch::Sender::new(());
    for (role, jobs) in jobs.iter().enumerate() {
        let framework = RoleFramework::new(
            (role, jobs),
            with_racks,
            Arc::clone(&began),
            completions.clone(),
        );
        let runner = Runner::new(masters.addresses.clone())
            .name(&format!("framework-{role}"))
            .role(&path(role))
            .tick(TICK);
        let mut stopped = stop.subscribe();
        // Completes when the sender is dropped.
        let stopped = async move { while stopped.changed().await.is_ok() {} };
        let (session, _) = runner.spawn(framework, stopped)?;
        session.ready().await?;
    }
    began.get_or_init(Instant::now);
    let mut ran: Vec<Vec<Option<Execution>>> =
        jobs.iter().map(|jobs| vec![None; jobs.len()]).collect();
    let mut evicted = 0;
    while left > 0 {
        let Ok(Some(done)) = tokio::time::timeout(TIMEOUT, completed.recv()).await else {
            break;
        };
        evicted += usize::from(done.ran.is_none());
        ran[done.role][done.number] = done.ran;
        left -= 1;
    }
    Ok((ran.concat(), evicted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_matches_kueue() {
        let jobs: Vec<Job> = (0..PARENTS * LEAVES)
            .flat_map(|role| workload(role, 60))
            .collect();
        assert_eq!(jobs.len(), 15_000);
        let work: u64 = jobs.iter().map(|job| job.width * job.runtime).sum();
        assert_eq!(work, 39_600 * 1_000 * 1_000);
        assert_eq!(jobs.iter().map(|job| job.at).max(), Some(58_800));
    }

    #[test]
    fn ideal_makespan_matches_total_work() {
        let jobs: Vec<Job> = (0..LEAVES).flat_map(|role| workload(role, 60)).collect();
        let guarantees = [GUARANTEE; LEAVES];
        let metrics = metrics(
            &jobs,
            &guarantees,
            &schedule(&jobs, &guarantees, Policy::FirstFit),
        );
        let wall = metrics["wall_s"].as_f64().expect("a number");
        assert!((66.0..66.5).contains(&wall), "{metrics}");
    }
}
