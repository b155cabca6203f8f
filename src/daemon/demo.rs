//! `mete demo`: starts a dev cluster, runs the batch and service frameworks on it, narrates each
//! step and checks the results.

pub mod kubernetes;
mod lending;
mod ui;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use clap::ValueHint::DirPath;
use mete_cli::client::{Cluster, admin, explain, node};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{display, note, out};
use mete_cli::signals::stop_signal;
use mete_model::{Code, Span};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, KillTasksRequest, Kind, Task};
use mete_proto::batch::v1::{GetRequest, JobSpec, JobState, SubmitRequest, WatchRequest};
use mete_proto::explain::v1::{ExplainRequest, Subject};
use mete_proto::node::v1::{LogsRequest, log_chunk};
use mete_proto::types::v1::{RunRef, Shape, TaskPhase};
use mete_sdk::{Claim, PoolHandle, TaskSpec};
use mete_service::{Config, Service};

use super::dev::{DevCluster, Settings, StartPage};
use super::{batch, leftovers};
use crate::values;

/// The service's task count before and after it scales up.
const SERVICES: (u32, u32) = (3, 5);

/// Elements of the batch array.
const ELEMENTS: u32 = 12;

/// Timeout for the whole demo.
const DEMO_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for one API call.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// `demo`.
#[derive(Clone, Debug, Args)]
pub struct Demo {
    /// Seconds for which the frameworks compete for resources
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: Option<u64>,
    /// Number of real agents; they divide this machine among them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: Option<u32>,
    /// Keep the state in this directory
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Show Kubernetes pods sharing the nodes with batch jobs instead; needs root, containerd and
    /// the Kubernetes binaries
    #[arg(long, conflicts_with_all = ["seconds", "state_dir"])]
    pub kubernetes: bool,
    /// Keep a busy, mostly simulated cluster running instead, and print a link to its web page
    #[arg(long, conflicts_with_all = ["seconds", "nodes", "state_dir", "kubernetes"])]
    pub ui: bool,
}

/// `mete demo`.
///
/// # Errors
/// A component or one of the demo's checks failed.
pub async fn run(flags: Demo, start_page: StartPage) -> Outcome {
    if flags.ui {
        return Box::pin(ui::run(start_page)).await;
    }
    let nodes = flags.nodes.unwrap_or(2);
    // Boxed because the futures hold a whole cluster.
    if flags.kubernetes {
        return Box::pin(kubernetes::run(nodes)).await;
    }
    let settings = Settings {
        nodes,
        state_directory: flags.state_dir,
        ..Settings::default()
    };
    Box::pin(play(settings, flags.seconds.unwrap_or(0))).await
}

/// Runs the demo, in which the frameworks compete for `seconds` longer than they need to.
async fn play(settings: Settings, seconds: u64) -> Outcome {
    if let Some(cleared) = leftovers::clear().await {
        note(&cleared);
    }
    print_line("Starting a cluster on this machine: one master, agents and the batch framework.")?;
    let mut cluster = DevCluster::start(&settings).await?;
    let ready = cluster.ready_in.as_secs_f64();
    print_line(&format!(
        "  ready in {ready:.2}s, master at {}",
        cluster.address
    ))?;
    let (pool, serving) = services(cluster.address.clone())?;
    let client = cluster.client(CALL_TIMEOUT);
    let timeout = DEMO_TIMEOUT + Duration::from_secs(seconds);
    let narration = tokio::time::timeout(timeout, narrate(&client, &pool, seconds));
    let result = tokio::select! {
        result = narration => result.unwrap_or_else(|_late| {
            let message = format!("the demo did not finish within {}s", timeout.as_secs());
            Err(CliError::new(Code::TimedOut, message))
        }),
        error = cluster.failed() => Err(error),
        ended = serving => Err(match ended {
            Ok(()) => CliError::new(Code::Internal, "the service framework exited unexpectedly"),
            Err(error) => batch::from_sdk(&error),
        }),
        () = stop_signal() => Err(CliError::new(Code::TimedOut, "stopped")),
    };
    cluster.stop().await?;
    result
}

fn print_line(text: &str) -> Outcome {
    out(&format!("{text}\n"))
}

fn wanted(count: u32) -> mete_sdk::Wanted {
    let command = ["sh", "-c", "while :; do sleep 1; done"];
    let claim = Claim::cpu_milli(200).memory_mib(32);
    mete_sdk::Wanted::new(count, claim, TaskSpec::command("web", command))
}

fn services(address: String) -> Outcome<(PoolHandle, impl Future<Output = mete_sdk::Result<()>>)> {
    let first = wanted(SERVICES.0);
    let config = Config {
        masters: vec![address],
        name: "service".to_owned(),
        role: "service".to_owned(),
        failover_timeout: Span::minutes(1),
        start_first: true,
        services: vec![Service {
            name: "web".to_owned(),
            count: first.count,
            claim: first.claim,
            task: first.task,
        }],
    };
    mete_service::prepare(config).map_err(|error| batch::from_sdk(&error))
}

async fn narrate(cluster: &Cluster, pool: &PoolHandle, seconds: u64) -> Outcome {
    print_line(&format!(
        "\nThe service framework keeps {} 'web' tasks running.",
        SERVICES.0
    ))?;
    wait_for_services(cluster, SERVICES.0).await?;
    show_roles(cluster).await?;

    print_line(&format!(
        "\nA user submits a job array of {ELEMENTS} processes to the batch framework."
    ))?;
    let started = Instant::now();
    let job = submit_array(cluster).await?;
    print_line(&format!(
        "  $ mete submit --array 0-{} --cpus 0.4 -- sh -c ...   {job}",
        ELEMENTS - 1
    ))?;
    until(|| async { Ok((!running(cluster, "batch").await?.is_empty()).then_some(())) }).await?;
    show_roles(cluster).await?;
    why(cluster, &job).await?;

    print_line(&format!(
        "\nThe service scales up to {} tasks and competes with the job array.",
        SERVICES.1
    ))?;
    pool.set("web", wanted(SERVICES.1))
        .map_err(|error| batch::from_sdk(&error))?;
    wait_for_services(cluster, SERVICES.1).await?;
    show_roles(cluster).await?;

    print_line("\nAn operator kills a 'web' task, and the service framework replaces it.")?;
    let killed = kill_one(cluster).await?;
    print_line(&format!("  $ mete task kill {killed}"))?;
    wait_for_replacement(cluster, &killed).await?;
    print_line("  5 of 5 'web' tasks are running again")?;

    print_line("\nMeanwhile, the job array runs to completion.")?;
    let completed = wait_for_job(cluster, &job).await?;
    let took = started.elapsed().as_secs_f64();
    for _ in 0..seconds {
        tokio::time::sleep(Duration::from_secs(1)).await;
        show_roles(cluster).await?;
    }
    let line = first_line_of(cluster, &job).await?;
    print_line(&format!("  $ mete logs {job}/0\n  {line}"))?;
    show_roles(cluster).await?;

    lending::narrate(cluster, pool).await?;
    pool.set("web", wanted(SERVICES.1))
        .map_err(|error| batch::from_sdk(&error))?;
    wait_for_services(cluster, SERVICES.1).await?;
    summary(cluster, &job, completed, took).await
}

async fn running(cluster: &Cluster, role: &str) -> Outcome<Vec<Task>> {
    let filter = Filter {
        role: role.to_owned(),
        ..Filter::default()
    };
    let (_, objects) = cluster.list(Kind::Task, filter).await?;
    let tasks = objects.into_iter().filter_map(|it| match it.object {
        Some(Row::Task(task)) if task.phase() == TaskPhase::Running => Some(task),
        _ => None,
    });
    Ok(tasks.collect())
}

/// Polls until the closure returns a value. The demo's overall timeout bounds the wait.
async fn until<T, F>(mut poll: impl FnMut() -> F) -> Outcome<T>
where
    F: Future<Output = Outcome<Option<T>>>,
{
    loop {
        if let Some(found) = poll().await? {
            return Ok(found);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn wait_for_services(cluster: &Cluster, count: u32) -> Outcome {
    let wanted = usize::try_from(count).unwrap_or(usize::MAX);
    until(|| async { Ok((running(cluster, "service").await?.len() >= wanted).then_some(())) }).await
}

async fn show_roles(cluster: &Cluster) -> Outcome {
    let (_, objects) = cluster.list(Kind::Role, Filter::default()).await?;
    print_line("  ROLE     RUNNING  HOLDS                 WAITING")?;
    for object in objects {
        let Some(Row::Role(role)) = object.object else {
            continue;
        };
        if role.path == "dev" {
            continue;
        }
        let running = running(cluster, &role.path).await?.len();
        let holds = display::amounts(&role.used);
        print_line(&format!(
            "  {:<8} {running:>7}  {holds:<20}  {:>7}",
            role.path, role.waiting
        ))?;
    }
    Ok(())
}

async fn submit_array(cluster: &Cluster) -> Outcome<String> {
    let command = "echo \"hello from element $METE_INDEX\"; sleep 1";
    let shape = Shape {
        cpu_milli: 400,
        memory_bytes: 32 << 20,
        ..Shape::default()
    };
    let array = format!("0-{}", ELEMENTS - 1);
    submit(cluster, "render", &["sh", "-c", command], shape, array).await
}

/// Submits a job array and returns its id.
async fn submit(
    cluster: &Cluster,
    name: &str,
    command: &[&str],
    shape: Shape,
    array: String,
) -> Outcome<String> {
    let spec = JobSpec {
        name: name.to_owned(),
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        shape: Some(shape),
        array,
        user: "demo".to_owned(),
        ..JobSpec::default()
    };
    submit_spec(cluster, spec).await
}

async fn submit_spec(cluster: &Cluster, spec: JobSpec) -> Outcome<String> {
    let request = SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    };
    let answer = cluster.batch().await?.submit(request).await?;
    Ok(answer.into_inner().job)
}

async fn why(cluster: &Cluster, job: &str) -> Outcome {
    let request = ExplainRequest {
        subject: Subject::Job.into(),
        name: job.to_owned(),
        nodes: false,
    };
    let call = |channel| async { explain(channel).explain(request.clone()).await };
    let answer = cluster.read(call).await?;
    print_line(&format!("  $ mete why job {job}"))?;
    match answer.reasons.first() {
        Some(reason) => print_line(&format!("  {}: {}", reason.code, reason.detail)),
        None => Err(CliError::new(Code::Internal, "mete why returned no reason")),
    }
}

async fn kill_one(cluster: &Cluster) -> Outcome<String> {
    let tasks = running(cluster, "service").await?;
    let Some(task) = tasks.first() else {
        return Err(CliError::new(Code::Internal, "no service task is running"));
    };
    let run = RunRef {
        framework_id: task.framework_id.clone(),
        run: task.run.clone(),
    };
    let request = KillTasksRequest {
        runs: vec![run],
        grace_ms: Some(500),
        reason: "demo".to_owned(),
        dry_run: false,
    };
    let call = |channel| async { admin(channel).kill_tasks(request.clone()).await };
    cluster.call(call).await?;
    Ok(task.run.clone().map(|run| run.task).unwrap_or_default())
}

async fn wait_for_replacement(cluster: &Cluster, killed: &str) -> Outcome {
    let wanted = usize::try_from(SERVICES.1).unwrap_or(usize::MAX);
    until(|| async {
        let running = running(cluster, "service").await?;
        let gone = !running
            .iter()
            .any(|task| task.run.as_ref().is_some_and(|run| run.task == killed));
        Ok((gone && running.len() >= wanted).then_some(()))
    })
    .await
}

async fn wait_for_job(cluster: &Cluster, job: &str) -> Outcome<u32> {
    let request = WatchRequest {
        job: job.to_owned(),
        elements: false,
    };
    let mut rows = cluster.batch().await?.watch(request).await?.into_inner();
    let mut last = None;
    while let Some(update) = rows.message().await? {
        last = update.row.or(last);
    }
    match last {
        Some(row) if row.state() == JobState::Completed => Ok(row.completed),
        Some(row) => {
            let message = format!("the job array ended in state {}", row.state().as_str_name());
            Err(CliError::new(Code::Internal, message))
        }
        None => Err(CliError::new(
            Code::Internal,
            "the watch of the job array ended early",
        )),
    }
}

async fn first_line_of(cluster: &Cluster, job: &str) -> Outcome<String> {
    let request = GetRequest {
        job: format!("{job}/0"),
        ..GetRequest::default()
    };
    let answer = cluster.batch().await?.get(request).await?.into_inner();
    let missing = || CliError::new(Code::NotFound, "element 0 was not found");
    let element = answer.elements.into_iter().next().ok_or_else(missing)?;
    let request = LogsRequest {
        run: element.run,
        ..LogsRequest::default()
    };
    let mut agent = node(&element.node_address).await?;
    let mut chunks = agent.logs(request).await?.into_inner();
    while let Some(chunk) = chunks.message().await? {
        if let Some(log_chunk::Chunk::Lines(lines)) = chunk.chunk
            && let Some(line) = lines.lines.first()
        {
            return Ok(String::from_utf8_lossy(&line.text).into_owned());
        }
    }
    Err(CliError::new(Code::NotFound, "element 0 wrote no output"))
}

async fn summary(cluster: &Cluster, job: &str, completed: u32, seconds: f64) -> Outcome {
    let services = running(cluster, "service").await?.len();
    let status = cluster.status().await?;
    let count = |name: &str| status.counters.get(name).copied().unwrap_or(0);
    print_line("\nSummary")?;
    print_line(&format!(
        "  batch    {job}: {completed} of {ELEMENTS} completed in {seconds:.1}s"
    ))?;
    print_line(&format!(
        "  service  {services} of {} 'web' running",
        SERVICES.1
    ))?;
    print_line(&format!(
        "  offers   {} made, {} accepted, {} declined, {} expired; {} launches committed",
        count("offers_made"),
        count("offers_accepted"),
        count("offers_declined"),
        count("offers_expired"),
        count("launches")
    ))?;
    if completed != ELEMENTS || services != usize::try_from(SERVICES.1).unwrap_or(0) {
        return Err(CliError::new(
            Code::Internal,
            "demo check failed: the job array is incomplete or the service has the wrong task \
             count",
        ));
    }
    print_line("  all checks passed")
}
