//! `mete bench sessions`: runs one-second tasks with a two-second startup cost, on long-lived
//! executors and as one process per task.
//!
//! Partway through, another role reclaims its half of the node for a while. The result is the share
//! of the charged time that went into tasks.

use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_client::admin::Cluster;
use mete_model::Code;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, Kind};
use mete_proto::batch::v1::batch_service_client::BatchServiceClient;
use mete_proto::batch::v1::{CancelRequest, GetRequest, JobSpec, Session, SubmitRequest};
use mete_proto::types::v1 as wire;
use tonic::transport::Channel;

use super::batch::{POLL_INTERVAL, STALL_TIMEOUT, daemon, remove_agent, spawn_daemon, until_ready};
use super::masters::Masters;
use super::{ScratchDir, float, rate};

/// The number of concurrent programs, which together fill the node.
const CONCURRENCY: u32 = 8;

/// Loads for two seconds, then answers each task after one.
const EXECUTOR_SCRIPT: &str = r#"sleep 2; echo '{"ready":true}'
while read -r task; do sleep 1; echo '{"ok":true}'; done"#;

/// The same for a single task.
const ONE_SHOT_SCRIPT: &str = "sleep 2; sleep 1";

/// A task's run time without the startup cost.
const WORK: Duration = Duration::from_secs(1);

/// The role that reclaims its half, and its command.
const OWNER: (&str, &str) = ("owner", "sleep 8");

/// `bench sessions`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Sessions {
    /// Number of one-second tasks
    #[arg(long, value_name = "N", default_value_t = 120)]
    pub tasks: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(flags: &Sessions) -> Outcome<Figures> {
    if !(1..=10_000).contains(&flags.tasks) {
        return Err(super::usage(
            "--tasks must be between 1 and 10000".to_owned(),
        ));
    }
    let home = ScratchDir::make()?;
    let masters = Masters::with_role(&home.0, 1, "dev").await?;
    let cluster = masters.client();
    let begun = Instant::now();
    let mut agent = daemon("agent", &masters)?;
    agent.args(["--name", "bench"]);
    agent.arg("--state-dir").arg(home.0.join("agent"));
    agent.arg("--run-dir").arg(home.0.join("run"));
    let agent = spawn_daemon(&mut agent)?;
    until_ready(&cluster, begun).await?;
    let total = cluster.status().await?.total.unwrap_or_default().cpu_milli;
    guarantee_half(&masters, total).await?;
    let mut framework = daemon("batch", &masters)?;
    framework.args(["--role", "dev", "--role", OWNER.0]);
    let _framework = spawn_daemon(&mut framework)?;

    let mut testbed = Testbed {
        batch: cluster.batch().await?,
        cluster,
        slot: total / u64::from(CONCURRENCY),
        tasks: flags.tasks,
    };
    let persistent = testbed.session().await?;
    let one_shot = Box::pin(testbed.array()).await?;
    remove_agent(agent, &testbed.cluster, &home.0).await?;
    let mut figures = Figures::default();
    figures.put("tasks", flags.tasks);
    figures.put("executors", CONCURRENCY);
    figures.put("utilisation", rate(persistent.0, 1.0));
    figures.put("seconds", decimal(persistent.1.as_secs_f64()));
    figures.put("one_each_utilisation", rate(one_shot.0, 1.0));
    figures.put("one_each_seconds", decimal(one_shot.1.as_secs_f64()));
    Ok(figures)
}

/// Guarantees half of the node to the owner role, which lends it while idle.
async fn guarantee_half(masters: &Masters, total: u64) -> Outcome {
    let guarantee = wire::Amount {
        kind: "cpu".to_owned(),
        amount: Some(total / 2),
    };
    let change = wire::RoleChange {
        path: OWNER.0.to_owned(),
        quota: Some(wire::RoleQuota {
            guarantee: vec![guarantee],
            grace_ms: Some(5_000),
            ..wire::RoleQuota::default()
        }),
        remove: false,
    };
    masters.change_roles(vec![change]).await
}

struct Testbed {
    cluster: Cluster,
    batch: BatchServiceClient<Channel>,
    /// Milli-CPUs of one program.
    slot: u64,
    tasks: u32,
}

/// The part of the charged time that went into tasks, and how long it all took.
type Measurement = (f64, Duration);

impl Testbed {
    fn spec(&self, name: &str, script: &str) -> JobSpec {
        JobSpec {
            name: name.to_owned(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            shape: Some(wire::Shape {
                cpu_milli: self.slot,
                memory_bytes: 64 << 20,
                ..wire::Shape::default()
            }),
            ..JobSpec::default()
        }
    }

    async fn submit(&mut self, spec: JobSpec, input: Vec<u8>) -> Outcome<String> {
        let request = SubmitRequest {
            spec: Some(spec),
            input: input.into(),
            ..SubmitRequest::default()
        };
        Ok(self.batch.submit(request).await?.into_inner().job)
    }

    /// Runs the tasks on long-lived executors.
    async fn session(&mut self) -> Outcome<Measurement> {
        let mut spec = self.spec("stays", EXECUTOR_SCRIPT);
        spec.session = Some(Session {
            max: CONCURRENCY,
            idle_ms: 1_000,
            ..Session::default()
        });
        let begun = Instant::now();
        let session = self.submit(spec, Vec::new()).await?;
        let tasks = JobSpec {
            name: "tasks".to_owned(),
            in_session: session.clone(),
            ..JobSpec::default()
        };
        let input = "1\n".repeat(usize::try_from(self.tasks).unwrap_or_default());
        let tasks = self.submit(tasks, input.into_bytes()).await?;
        self.wait_with_preemption(&tasks).await?;
        let took = begun.elapsed();
        let utilisation = self.utilisation(&session).await?;
        let request = CancelRequest {
            jobs: vec![session],
            ..CancelRequest::default()
        };
        self.batch.cancel(request).await?;
        Ok((utilisation, took))
    }

    /// Runs one process per task.
    async fn array(&mut self) -> Outcome<Measurement> {
        let mut spec = self.spec("leaves", ONE_SHOT_SCRIPT);
        spec.array = format!("0-{}", self.tasks.saturating_sub(1));
        let begun = Instant::now();
        let job = self.submit(spec, Vec::new()).await?;
        self.wait_with_preemption(&job).await?;
        let took = begun.elapsed();
        Ok((self.utilisation(&job).await?, took))
    }

    /// Waits for all tasks of a job. After a quarter of them, the owner reclaims its half.
    async fn wait_with_preemption(&mut self, job: &str) -> Outcome {
        let (mut done, mut last_progress, mut owner_submitted) = (0, Instant::now(), false);
        while done < self.tasks {
            tokio::time::sleep(POLL_INTERVAL).await;
            let request = GetRequest {
                job: job.to_owned(),
                page_size: 1,
                ..GetRequest::default()
            };
            let row = self.batch.get(request).await?.into_inner().row;
            let row = row.unwrap_or_default();
            if row.completed > done {
                (done, last_progress) = (row.completed, Instant::now());
            } else if row.failed > 0 || last_progress.elapsed() > STALL_TIMEOUT {
                let message = format!("{job} failed or stalled after {done} tasks: {}", row.reason);
                return Err(CliError::new(Code::Internal, message));
            }
            if !owner_submitted && done >= self.tasks / 4 {
                owner_submitted = true;
                let mut owner = self.spec("owner", OWNER.1);
                OWNER.0.clone_into(&mut owner.role);
                owner.array = format!("0-{}", (CONCURRENCY / 2).saturating_sub(1));
                self.submit(owner, Vec::new()).await?;
            }
        }
        Ok(())
    }

    /// The fraction of a job's charged time that went into tasks.
    async fn utilisation(&self, job: &str) -> Outcome<f64> {
        let filter = Filter {
            labels: [("job".to_owned(), job.to_owned())].into(),
            ..Filter::default()
        };
        let (_, runs) = self.cluster.list(Kind::Task, filter).await?;
        let now = mete_agent::fake::wall_clock().0;
        let charged = runs.into_iter().filter_map(|object| match object.object {
            Some(Row::Task(run)) => {
                let ended = if run.ended_ms == 0 { now } else { run.ended_ms };
                Some(ended.saturating_sub(run.launched_ms))
            }
            _ => None,
        });
        let charged = Duration::from_millis(charged.sum()).as_secs_f64();
        Ok(float(self.tasks.into()) * WORK.as_secs_f64() / charged.max(f64::MIN_POSITIVE))
    }
}
