//! `mete bench overload`: three masters that are short of CPU time, under more work than they can do.
//!
//! Arrays of one-second tasks always wait for the simulated nodes, and one user submits separate jobs
//! without pause. When the limit ends, all that was submitted must complete, each task exactly once.

use std::cell::Cell;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_client::admin::Cluster;
use mete_model::task::FakeTask;
use mete_proto::batch::v1::{GetQueueStatusRequest, GetRequest, JobSpec, SubmitRequest};
use mete_proto::types::v1 as wire;

use super::batch::{daemon, spawn_daemon};
use super::cpu_limit::CpuLimit;
use super::masters::{Fakes, Masters, counter};
use super::{ScratchDir, float, milliseconds_since, note, percentile};

/// Twice what a node holds.
const WAITING_PER_AGENT: u64 = 32;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The polls over which a launch rate is taken.
const POLLS_PER_RATE: usize = 10;

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// `bench overload`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Overload {
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=30_000))]
    pub agents: u32,
    /// Each master's CPU time, in percent of one core; the limit needs root
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=100))]
    pub cpu_percent: u32,
    /// Duration of the limit in seconds
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = value_parser!(u64).range(1..=3_600))]
    pub seconds: u64,
}

/// Runs the benchmark.
///
/// # Errors
/// The masters cannot be limited, or a call failed.
pub async fn run(flags: Overload) -> Outcome<Figures> {
    let home = ScratchDir::make()?;
    let masters = Masters::with_role(&home.0, 3, "dev").await?;
    Box::pin(measure(flags, &masters)).await
}

async fn measure(flags: Overload, masters: &Masters) -> Outcome<Figures> {
    let _nodes = Fakes::start(masters, flags.agents, FakeTask::default()).await?;
    let _framework = spawn_daemon(daemon("batch", masters)?.args(["--role", "dev"]))?;
    let client = masters.client();
    client.batch().await?;
    let term = client.status().await?.term;
    let limits: Result<Vec<_>, _> = masters
        .pids()
        .map(|it| CpuLimit::apply(it, flags.cpu_percent))
        .collect();
    let limits = limits.map_err(|error| {
        CliError::io(
            "cannot limit the masters' CPU time, which needs root and the cgroup cpu controller",
            &error,
        )
    })?;
    let load = Workload {
        client,
        end: Instant::now() + Duration::from_secs(flags.seconds),
        tasks: Cell::new(0),
    };
    let mut figures = Figures::default();
    figures.put("agents", flags.agents);
    figures.put("cpu_percent", flags.cpu_percent);
    figures.put("seconds", flags.seconds);
    let (arrays, mut submissions) = tokio::try_join!(
        Box::pin(load.keep_full(flags.agents, &mut figures)),
        Box::pin(load.submit_singly())
    )?;
    figures.put("submissions", submissions.len());
    figures.put("submit_p50_ms", decimal(percentile(&mut submissions, 50)));
    figures.put("submit_max_ms", decimal(percentile(&mut submissions, 100)));
    drop(limits);
    figures.put(
        "recovered_s",
        load.recover().await?.map(|it| decimal(it.as_secs_f64())),
    );
    let launches = counter(&load.client.status().await?, "launches");
    figures.put("tasks", load.tasks.get());
    figures.put("launches", launches);
    figures.put("tasks_lost", load.incomplete(arrays).await?);
    masters.put_disruptions(term, &mut figures).await?;
    Ok(figures)
}

struct Workload {
    client: Cluster,
    end: Instant,
    /// Submitted so far.
    tasks: Cell<u64>,
}

impl Workload {
    async fn submit(&self, tasks: u64) -> Outcome<String> {
        let before = self.tasks.replace(self.tasks.get() + tasks);
        let spec = JobSpec {
            name: "bench".to_owned(),
            command: vec!["simulated".to_owned()],
            array: if tasks > 1 {
                format!("1-{tasks}")
            } else {
                String::new()
            },
            shape: Some(wire::Shape {
                cpu_milli: 1_000,
                memory_bytes: (64 + before % 64) << 20,
                ..wire::Shape::default()
            }),
            fake: Some(wire::FakeTask {
                run_ms: 1_000,
                ..wire::FakeTask::default()
            }),
            ..JobSpec::default()
        };
        let request = SubmitRequest {
            spec: Some(spec),
            ..SubmitRequest::default()
        };
        Ok(self
            .client
            .batch()
            .await?
            .submit(request)
            .await?
            .into_inner()
            .job)
    }

    /// Returns the milliseconds of each submission.
    async fn submit_singly(&self) -> Outcome<Vec<f64>> {
        let mut times = Vec::new();
        while Instant::now() < self.end {
            let begun = Instant::now();
            self.submit(1).await?;
            times.push(milliseconds_since(begun));
        }
        Ok(times)
    }

    /// Submits arrays and watches the leader. Returns each array's id and size.
    async fn keep_full(&self, agents: u32, figures: &mut Figures) -> Outcome<Vec<(String, u64)>> {
        let size = u64::from(agents) * WAITING_PER_AGENT;
        let (mut arrays, mut polls, mut overloaded) = (Vec::new(), Vec::new(), 0_usize);
        while Instant::now() < self.end {
            let status = self.client.status().await?;
            let launches = counter(&status, "launches");
            polls.push((Instant::now(), launches));
            overloaded += usize::from(status.overloaded);
            if polls.len().is_multiple_of(POLLS_PER_RATE) {
                note(&format!("{launches} launches"));
            }
            if self.tasks.get() < launches + size {
                arrays.push((self.submit(size).await?, size));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let later = polls
            .iter()
            .skip(POLLS_PER_RATE.min(polls.len() / 2).max(1));
        let mut rates: Vec<f64> = polls
            .iter()
            .zip(later)
            .map(|(from, to)| float(to.1.saturating_sub(from.1)) / (to.0 - from.0).as_secs_f64())
            .collect();
        figures.put("launches_per_s", decimal(percentile(&mut rates, 50)));
        figures.put("min_launches_per_s", decimal(percentile(&mut rates, 0)));
        figures.put("overloaded_percent", overloaded * 100 / polls.len().max(1));
        Ok(arrays)
    }

    /// The time until all jobs have ended and the leader is no longer overloaded.
    async fn recover(&self) -> Outcome<Option<Duration>> {
        let (begun, mut batch) = (Instant::now(), self.client.batch().await?);
        while begun.elapsed() < RECOVERY_TIMEOUT {
            let queue = batch
                .get_queue_status(GetQueueStatusRequest::default())
                .await?;
            if queue.get_ref().jobs == 0 && !self.client.status().await?.overloaded {
                return Ok(Some(begun.elapsed()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// The arrays' elements that have not completed.
    async fn incomplete(&self, arrays: Vec<(String, u64)>) -> Outcome<u64> {
        let (mut batch, mut count) = (self.client.batch().await?, 0);
        for (job, size) in arrays {
            let request = GetRequest {
                job,
                page_size: 1,
                ..GetRequest::default()
            };
            let row = batch.get(request).await?.into_inner().row;
            count += size.saturating_sub(row.map_or(0, |it| it.completed.into()));
        }
        Ok(count)
    }
}
