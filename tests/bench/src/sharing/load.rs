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
use super::baseline::{Job, Policy, Ran, mean_wait, schedule, summary};
use super::framework::RoleFramework;

const PARENTS: usize = 5;

/// Roles below each parent.
const LEAVES: usize = 6;

/// Thousandths of a CPU that a role owns.
const OWNED: u64 = 20_000;

/// Thousandths of a CPU that a parent has, and that no role passes.
const PARENT: u64 = 120_000;

/// Longer than any task runs, so that nobody is evicted for room that frees by itself.
const GRACE: Span = Span::seconds(2);

/// Nodes of the variant with racks, and those of one rack.
const NODES: u32 = 640;
const RACK: u32 = 64;

/// Between two looks whether tasks are to be asked for.
const TICK: Duration = Duration::from_millis(10);

/// The benchmark gives up when no job has ended for this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Tasks of one size; the size's number is their priority.
struct Size {
    name: &'static str,
    cpu_milli: u64,
    runs: u64,
    /// One is asked for each time, in milliseconds.
    every: u64,
    count: u64,
    /// In the variant with racks it is so many tasks that start together.
    members: u32,
}

const SIZES: [Size; 3] = [
    Size {
        name: "small",
        cpu_milli: 1_000,
        runs: 200,
        every: 100,
        count: 350,
        members: 2,
    },
    Size {
        name: "medium",
        cpu_milli: 5_000,
        runs: 500,
        every: 500,
        count: 100,
        members: 4,
    },
    Size {
        name: "large",
        cpu_milli: 20_000,
        runs: 1_000,
        every: 1_200,
        count: 50,
        members: 8,
    },
];

/// What one role asks for in the first `seconds`, in the order of its times.
fn asked(role: usize, seconds: u64) -> Vec<Job> {
    let sizes = (0_i32..).zip(&SIZES);
    let jobs = sizes.flat_map(|(priority, size)| {
        (0..size.count).map(move |number| Job {
            role,
            at: number * size.every,
            width: size.cpu_milli,
            runs: size.runs,
            expected: size.runs,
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
    let (nodes, has): (u32, fn(u32) -> Inventory) = if flags.topology {
        (NODES, in_a_rack)
    } else {
        (u32::try_from(PARENTS).unwrap_or(0), of_a_parent)
    };
    let fakes = Fakes::start_with(&masters, nodes, (START_DELAY, FakeTask::default()), has).await?;
    let roles = PARENTS * LEAVES;
    let jobs: Vec<Vec<Job>> = (0..roles).map(|role| asked(role, flags.seconds)).collect();
    let before = masters.cpu_seconds();
    let (ran, evicted) = play(&masters, &jobs, flags.topology).await?;
    let spent = masters.cpu_seconds() - before;
    drop(fakes);

    let jobs: Vec<Job> = jobs.into_iter().flatten().collect();
    let own = told(&jobs, &vec![OWNED; roles], &ran);
    let mut figures = Figures::default();
    figures.put("roles", roles);
    figures.put("jobs", jobs.len());
    figures.put("nodes", nodes);
    figures.put("evicted_jobs", evicted);
    figures.put("master_cpu_s", decimal(spent));
    figures.put("master_peak_mib", masters.peak_mib());
    // All parents are alike, and have nothing to do with one another.
    let jobs: Vec<Job> = (0..LEAVES)
        .flat_map(|role| asked(role, flags.seconds))
        .collect();
    let owned = [OWNED; LEAVES];
    let plain = Policy::ALL.map(|(name, policy)| {
        let mut plain = told(&jobs, &owned, &schedule(&jobs, &owned, policy));
        let ratio = own["wall_s"].as_f64().unwrap_or(0.0) / plain["wall_s"].as_f64().unwrap_or(1.0);
        plain["mete_wall_over_this"] = decimal(ratio);
        (name, plain)
    });
    figures.put("mete", own);
    for (name, plain) in plain {
        figures.put(name, plain);
    }
    Ok(figures)
}

fn told(jobs: &[Job], owned: &[u64], ran: &[Option<Ran>]) -> Value {
    let summary = summary(jobs, owned, ran);
    let mut told = json!({
        "wall_s": decimal(summary.whole / 1000.0),
        "useful": decimal(summary.useful),
        "never_ran": summary.never_ran,
    });
    for of in SIZES.iter().rev() {
        let wait = mean_wait(jobs, ran, |job| size(job).name == of.name);
        told[format!("{}_wait_s", of.name)] = decimal(wait / 1000.0);
    }
    told
}

async fn make_roles(masters: &Masters) -> Outcome {
    let patch = |guarantee: u64| RolePatch {
        guarantee: [(Kind::Cpu, Some(guarantee))].into(),
        limit: [(Kind::Cpu, Some(PARENT))].into(),
        grace: Some(GRACE),
        ..RolePatch::default()
    };
    let parents = (0..PARENTS).map(|parent| (format!("p{parent}"), PARENT));
    let leaves = (0..PARENTS * LEAVES).map(|role| (path(role), OWNED));
    let roles = parents.chain(leaves).filter_map(|(path, guarantee)| {
        let path = RolePath::new(&path).ok()?;
        Some(write_role_change(&path, Some(&patch(guarantee))))
    });
    masters.change_roles(roles.collect()).await
}

fn path(role: usize) -> String {
    format!("p{}/r{}", role / LEAVES, role % LEAVES)
}

fn of_a_parent(number: u32) -> Inventory {
    let mut node = fake::node(MilliCpu(PARENT), Bytes(1 << 40), Vec::new());
    let parent = format!("p{}", number.saturating_sub(1));
    node.labels.insert("parent".to_owned(), parent);
    node
}

fn in_a_rack(number: u32) -> Inventory {
    let mut node = fake::node(MilliCpu(96_000), Bytes(1 << 40), Vec::new());
    let rack = format!("k{}", number.saturating_sub(1) / RACK);
    node.labels.insert("rack".to_owned(), rack);
    node
}

/// Runs all frameworks. Returns when each job ran, role by role, and how many were evicted.
async fn play(
    masters: &Masters,
    jobs: &[Vec<Job>],
    with_racks: bool,
) -> Outcome<(Vec<Option<Ran>>, usize)> {
    let began = Arc::new(OnceLock::new());
    let mut left = jobs.iter().map(Vec::len).sum::<usize>();
    let (tell, mut told) = mpsc::channel(left.max(1));
    let stop = watch::Sender::new(());
    for (role, jobs) in jobs.iter().enumerate() {
        let leaf = RoleFramework::new((role, jobs), with_racks, Arc::clone(&began), tell.clone());
        let runner = Runner::new(masters.addresses.clone())
            .name(&format!("framework-{role}"))
            .role(&path(role))
            .tick(TICK);
        let mut stopped = stop.subscribe();
        // Until the sender is gone.
        let stopped = async move { while stopped.changed().await.is_ok() {} };
        let (session, _) = runner.spawn(leaf, stopped)?;
        session.ready().await?;
    }
    began.get_or_init(Instant::now);
    let mut ran: Vec<Vec<Option<Ran>>> = jobs.iter().map(|jobs| vec![None; jobs.len()]).collect();
    let mut evicted = 0;
    while left > 0 {
        let Ok(Some(done)) = tokio::time::timeout(TIMEOUT, told.recv()).await else {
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
    fn the_load_is_the_one_that_kueue_is_guarded_by() {
        let jobs: Vec<Job> = (0..PARENTS * LEAVES)
            .flat_map(|role| asked(role, 60))
            .collect();
        assert_eq!(jobs.len(), 15_000);
        let work: u64 = jobs.iter().map(|job| job.width * job.runs).sum();
        assert_eq!(work, 39_600 * 1_000 * 1_000);
        assert_eq!(jobs.iter().map(|job| job.at).max(), Some(58_800));
    }

    #[test]
    fn a_scheduler_without_delays_needs_what_the_work_takes() {
        let jobs: Vec<Job> = (0..LEAVES).flat_map(|role| asked(role, 60)).collect();
        let owned = [OWNED; LEAVES];
        let told = told(&jobs, &owned, &schedule(&jobs, &owned, Policy::FirstFit));
        let wall = told["wall_s"].as_f64().expect("a number");
        assert!((66.0..66.5).contains(&wall), "{told}");
    }
}
