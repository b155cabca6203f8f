//! `mete bench policy`: submission and allocation for many users under caps, compared with the same
//! jobs of one user without a policy.
//!
//! Each run has a new master and batch framework. All jobs are submitted first; simulated agents
//! then join and run them. The caps hold jobs back but never idle a node, so the work is equal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::Figures;
use mete_client::admin::Cluster;
use mete_model::Code;
use mete_model::task::FakeTask;
use mete_proto::admin::v1::{GetQueueOrderRequest, SetPolicyRequest};
use mete_proto::batch::v1::{JobSpec, JobState, ListRequest, SubmitRequest};
use mete_proto::convert::policy::write_policy;
use mete_proto::types::v1 as wire;
use tokio::task::JoinSet;

use super::batch::{daemon, spawn_daemon};
use super::masters::{Fakes, Masters};
use super::pairs::compare;
use super::{ScratchDir, cpu_seconds_of, usage};

/// The queue keeps this many jobs, also after they have ended.
const MAX_JOBS: u32 = 9_000;
const AGENTS: u32 = 8;
/// Of all agents together. Each job takes one.
const CPUS: u32 = AGENTS * 16;
const CLIENTS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(300);

/// `bench policy`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Policy {
    /// Number of users
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    pub users: u32,
    /// Number of jobs of each user
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u32).range(2..))]
    pub jobs: u32,
    /// Number of pairs of runs
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u32).range(1..))]
    pub pairs: u32,
}

/// The names of a run's costs, which are in seconds. CPU time is that of both daemons.
const COSTS: [&str; 4] = ["submit_wall", "submit_cpu", "allocate_wall", "allocate_cpu"];
type Costs = [f64; 4];

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, a component failed, or a cap was not enforced.
pub async fn run(size: Policy) -> Outcome<Figures> {
    if size.users.saturating_mul(size.jobs) > MAX_JOBS {
        return Err(usage(format!(
            "--users times --jobs must be at most {MAX_JOBS}"
        )));
    }
    let mut figures = Figures::default();
    figures.put("users", size.users);
    figures.put("jobs", size.users * size.jobs);
    figures.put("pairs", size.pairs);
    let run = async |is_baseline: bool| measure(size, !is_baseline).await;
    compare(&mut figures, size.pairs, (COSTS, "s"), run).await?;
    Ok(figures)
}

async fn measure(size: Policy, is_capped: bool) -> Outcome<Costs> {
    let home = ScratchDir::make()?;
    let masters = Masters::with_role(&home.0, 1, "dev").await?;
    let (client, total) = (masters.client(), size.users * size.jobs);
    if is_capped {
        set_caps(&client, size).await?;
    }
    let mut framework = daemon("batch", &masters)?;
    // Every job must have a claim.
    framework.env("METE_QUEUE__DEPTH", MAX_JOBS.to_string());
    let framework = spawn_daemon(framework.args(["--role", "dev"]))?;
    // Connect before timing starts.
    count(&client, &[]).await?;
    let origin = Instant::now();
    let clocks = || {
        let cpu = masters.cpu_seconds() + framework.id().map_or(0.0, cpu_seconds_of);
        (origin.elapsed().as_secs_f64(), cpu)
    };

    let begun = clocks();
    let user = |number: u32| if is_capped { number / size.jobs } else { 0 };
    submit_all(&client, (0..total).map(|it| job(user(it), 1))).await?;
    let all_wait = async || Ok(client.status().await?.claims_waiting >= total.into());
    until("the jobs did not reach the master", all_wait).await?;
    let submitted = clocks();
    if is_capped {
        check_queued_cap(&client).await?;
    }

    let joined = clocks();
    let _fakes = Fakes::start(&masters, AGENTS, FakeTask::default()).await?;
    let all_ended = async || {
        Ok(client.status().await?.claims_waiting == 0
            && count(&client, &[JobState::Pending, JobState::Running]).await? == 0)
    };
    until("the jobs did not end", all_ended).await?;
    let ended = clocks();
    if u32::try_from(count(&client, &[JobState::Completed]).await?) != Ok(total) {
        return Err(CliError::new(Code::Internal, "some jobs did not complete"));
    }
    if is_capped {
        check_running_cap(&client).await?;
    }
    Ok([
        submitted.0 - begun.0,
        submitted.1 - begun.1,
        ended.0 - joined.0,
        ended.1 - joined.1,
    ])
}

/// Each user may queue exactly their jobs and run one. The total cap is the cluster's size.
async fn set_caps(client: &Cluster, size: Policy) -> Outcome {
    let text = format!(
        "[cluster]\ncap = {{ cpu = {CPUS} }}\ncap_per_user = {{ jobs = 1, cpu = 1, queued = {} }}",
        size.jobs
    );
    let file = mete_client::policy::parse(&text)
        .map_err(|errors| CliError::new(Code::Internal, errors.join("; ")))?;
    let request = SetPolicyRequest {
        policy: Some(write_policy(&file.policy)),
        ..SetPolicyRequest::default()
    };
    let call = |channel| {
        let request = request.clone();
        async move {
            let mut service = mete_client::policy::service(channel);
            service.set_policy(request).await
        }
    };
    client.call(call).await?;
    Ok(())
}

/// A simulated job of one CPU. With a `run_ms` of zero it never ends.
fn job(user: u32, run_ms: u64) -> SubmitRequest {
    let spec = JobSpec {
        name: "bench".to_owned(),
        user: format!("u{user}"),
        command: vec!["true".to_owned()],
        shape: Some(wire::Shape {
            cpu_milli: 1000,
            memory_bytes: 4 << 20,
            ..wire::Shape::default()
        }),
        fake: Some(wire::FakeTask {
            run_ms,
            ..wire::FakeTask::default()
        }),
        ..JobSpec::default()
    };
    SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    }
}

/// Returns the ids of the jobs, in the same order.
pub(super) async fn submit_all(
    client: &Cluster,
    jobs: impl IntoIterator<Item = SubmitRequest>,
) -> Outcome<Vec<String>> {
    let (batch, mut calls) = (client.batch().await?, JoinSet::new());
    let (mut jobs, mut ids) = (jobs.into_iter().enumerate(), BTreeMap::new());
    loop {
        for (index, job) in jobs.by_ref().take(CLIENTS - calls.len()) {
            let mut batch = batch.clone();
            calls.spawn(async move { (index, batch.submit(job).await) });
        }
        let Some(reply) = calls.join_next().await else {
            return Ok(ids.into_values().collect());
        };
        let (index, reply) =
            reply.map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
        ids.insert(index, reply?.into_inner().job);
    }
}

/// The number of jobs in these states, or in any.
pub(super) async fn count(client: &Cluster, states: &[JobState]) -> Outcome<usize> {
    let (mut batch, mut jobs) = (client.batch().await?, 0);
    let mut request = ListRequest {
        states: states.iter().map(|it| (*it).into()).collect(),
        ..ListRequest::default()
    };
    loop {
        let page = batch.list(request.clone()).await?.into_inner();
        jobs += page.jobs.len();
        if page.next_page_token.is_empty() {
            return Ok(jobs);
        }
        request.page_token = page.next_page_token;
    }
}

async fn check_queued_cap(client: &Cluster) -> Outcome {
    match submit_all(client, vec![job(0, 1)]).await {
        Err(error) if *error.code == *Code::Policy.as_str() => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(CliError::new(
            Code::Internal,
            "the cap on queued jobs is not in force",
        )),
    }
}

async fn check_running_cap(client: &Cluster) -> Outcome {
    submit_all(client, vec![job(0, 0), job(0, 0)]).await?;
    let call = |channel| async {
        let mut service = mete_client::policy::service(channel);
        let request = GetQueueOrderRequest::default();
        service.get_queue_order(request).await
    };
    let is_capped = async || {
        let entries = client.read(call).await?.entries;
        Ok(entries.iter().any(|it| it.cap.is_some()))
    };
    until("the cap on running jobs is not in force", is_capped).await
}

pub(super) async fn until(failure: &str, condition: impl AsyncFn() -> Outcome<bool>) -> Outcome {
    let begun = Instant::now();
    while !condition().await? {
        if begun.elapsed() > TIMEOUT {
            return Err(CliError::new(Code::TimedOut, failure));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
