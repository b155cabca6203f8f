//! `mete bench batch`: throughput of a job array of no-op tasks, from submission to the last exit.
//!
//! The master, the agent and the batch framework are separate processes, and each task is a real
//! process. The baselines are xargs, which only starts processes, and Slurm and HyperQueue if installed.
//! With simulated agents there is no baseline, and the array may have a million elements.

mod hyperqueue;
pub(super) mod slurm;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_client::admin::Cluster;
use mete_model::Code;
use mete_model::task::FakeTask;
use mete_proto::admin::v1::GetStatusResponse;
use mete_proto::batch::v1::{GetRequest, JobSpec, SubmitRequest};
use mete_proto::types::v1 as wire;
use tokio::process::{Child, Command};

use super::masters::{Fakes, Masters};
use super::{ScratchDir, float};

const MAX_TASKS: u32 = 1_000_000;

/// Timeout for a daemon to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between status polls.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The benchmark fails if an array makes no progress for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Tasks for xargs, enough to measure its rate.
const XARGS_TASKS: u32 = 10_000;

/// Tasks for Slurm, likewise.
const SLURM_TASKS: u32 = 2_000;

/// Tasks for HyperQueue, likewise.
const HYPERQUEUE_TASKS: u32 = 20_000;

/// Grants of the array whose elements reuse them.
const REUSE: u32 = 32;

/// `bench batch`.
#[derive(Clone, Debug, Args)]
pub struct Batch {
    /// Number of array elements
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Use this many simulated agents instead of one real agent
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub agents: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(flags: &Batch) -> Outcome<Figures> {
    if flags.tasks == 0 || flags.tasks > MAX_TASKS {
        return Err(super::usage(format!(
            "--tasks must be between 1 and {MAX_TASKS}"
        )));
    }
    let home = ScratchDir::make()?;
    let mut figures = Figures::default();
    figures.put("tasks", flags.tasks);
    measure_mete(flags, &home.0, &mut figures).await?;
    if flags.agents == 0 {
        let rate = hyperqueue::rate(&home.0, flags.tasks.min(HYPERQUEUE_TASKS)).await?;
        figures.put("hyperqueue_tasks_per_s", rate.map(decimal));
        let rate = slurm::rate(&home.0, flags.tasks.min(SLURM_TASKS)).await?;
        figures.put("slurm_tasks_per_s", rate.map(decimal));
    }
    Ok(figures)
}

async fn measure_mete(flags: &Batch, home: &Path, figures: &mut Figures) -> Outcome {
    let masters = Masters::with_role(home, 1, "dev").await?;
    let client = masters.client();
    let begun = Instant::now();
    // An agent's default location for run records.
    let runs = ScratchDir::below(Path::new("/dev/shm")).or_else(|_| ScratchDir::make())?;
    let _fakes;
    let mut real_agent = None;
    if flags.agents > 0 {
        _fakes = Fakes::start(&masters, flags.agents, FakeTask::default()).await?;
    } else {
        let state = home.join("agent");
        let mut agent = daemon("agent", &masters)?;
        agent
            .args(["--name", "bench"])
            .arg("--state-dir")
            .arg(state);
        real_agent = Some(spawn_daemon(agent.arg("--run-dir").arg(&runs.0))?);
        until_ready(&client, begun).await?;
    }
    let framework = spawn_daemon(daemon("batch", &masters)?.args(["--role", "dev"]))?;
    if flags.agents == 0 {
        // This array runs first, or it would pay for removing the other's directories. xargs runs
        // before and after it because a shared machine's speed drifts; its faster run counts.
        let baseline = || xargs(flags.tasks.min(XARGS_TASKS));
        let before = baseline().await?;
        let (_, rate) = array(&client, flags, REUSE).await?;
        figures.put("reuse_tasks_per_s", decimal(rate));
        until_idle(&client).await?;
        figures.put("xargs_tasks_per_s", decimal(before.max(baseline().await?)));
    }
    let (submitted, rate) = array(&client, flags, 0).await?;
    figures.put("submit_ms", decimal(submitted.as_secs_f64() * 1000.0));
    figures.put("tasks_per_s", decimal(rate));
    let memory = framework.id().map_or(0, super::peak_mib_of);
    figures.put("framework_mib", memory);
    figures.put("master_mib", masters.peak_mib());
    if let Some(agent) = real_agent {
        figures.put("agent_mib", agent.id().map_or(0, super::peak_mib_of));
        remove_agent(agent, &client, home).await?;
    } else {
        figures.put("simulated_agents", flags.agents);
    }
    Ok(())
}

async fn until_idle(client: &Cluster) -> Outcome {
    let is_idle =
        |status: &GetStatusResponse| status.granted.as_ref().is_none_or(|it| it.cpu_milli == 0);
    let failure = "the benchmark's tasks did not exit";
    until(client, Instant::now(), failure, is_idle).await
}

/// Kills the agent once its tasks have ended, and removes its cgroups, which would slow later runs.
pub(super) async fn remove_agent(mut agent: Child, client: &Cluster, home: &Path) -> Outcome {
    until_idle(client).await?;
    let _has_exited = agent.kill().await;
    mete_agent::host::remove_groups("/proc".as_ref(), &home.join("agent"), "bench").await;
    Ok(())
}

/// Runs one array. Returns its submission time and its tasks per second.
async fn array(client: &Cluster, flags: &Batch, reuse: u32) -> Outcome<(Duration, f64)> {
    // Connect before timing starts.
    let mut batch = client.batch().await?;
    let begun = Instant::now();
    let job = batch
        .submit(submission(flags, reuse))
        .await?
        .into_inner()
        .job;
    let submitted = begun.elapsed();
    let (mut done, mut last_progress) = (0, Instant::now());
    while done < flags.tasks {
        // Polling costs throughput; this interval sees the end at most 0.5% late.
        tokio::time::sleep(POLL_INTERVAL.max(begun.elapsed() / 200)).await;
        let request = GetRequest {
            job: job.clone(),
            page_size: 1,
            ..GetRequest::default()
        };
        let row = batch
            .get(request)
            .await?
            .into_inner()
            .row
            .unwrap_or_default();
        if row.failed > 0 {
            let message = format!("{} tasks failed: {}", row.failed, row.reason);
            return Err(CliError::new(Code::Internal, message));
        }
        if row.completed > done {
            (done, last_progress) = (row.completed, Instant::now());
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            let message = format!("no task has ended for {STALL_TIMEOUT:?}; {done} have completed");
            return Err(CliError::new(Code::TimedOut, message));
        }
    }
    Ok((
        submitted,
        float(flags.tasks.into()) / begun.elapsed().as_secs_f64(),
    ))
}

fn submission(flags: &Batch, reuse: u32) -> SubmitRequest {
    let spec = JobSpec {
        name: "bench".to_owned(),
        reuse,
        command: vec!["true".to_owned()],
        array: format!("0-{}", flags.tasks.saturating_sub(1)),
        shape: Some(wire::Shape {
            cpu_milli: 20,
            memory_bytes: 4 << 20,
            ..wire::Shape::default()
        }),
        // A simulated task with a zero run time would run until it is killed.
        fake: (flags.agents > 0).then(|| wire::FakeTask {
            run_ms: 1,
            ..wire::FakeTask::default()
        }),
        ..JobSpec::default()
    };
    SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    }
}

/// The command that starts one of mete's daemons for these masters, on a free port.
///
/// # Errors
/// The path of this binary is unknown.
pub(super) fn daemon(name: &str, masters: &Masters) -> Outcome<Command> {
    let mut command = Command::new(crate::mete());
    command.envs(masters.environment());
    command.args([name, "start", "--listen", "127.0.0.1:0"]);
    if name == "batch" {
        // The default is the machine's own history.
        command.arg("--history-database").arg(history_file(masters));
    }
    command.args(masters.addresses.iter().flat_map(|at| ["--master", at]));
    Ok(command)
}

/// The history database of the batch framework that [`daemon`] starts.
pub(super) fn history_file(masters: &Masters) -> PathBuf {
    masters.home.join("history.db")
}

/// Spawns a command. The process is killed when the child is dropped.
///
/// # Errors
/// It cannot be started.
pub(super) fn spawn_daemon(command: &mut Command) -> Outcome<Child> {
    let quiet = command.stdin(Stdio::null()).stdout(Stdio::null());
    let quiet = quiet.stderr(Stdio::null()).kill_on_drop(true);
    quiet
        .spawn()
        .map_err(|error| CliError::io("cannot start a daemon", &error))
}

/// Waits until an agent has registered.
///
/// # Errors
/// `TIMED_OUT`.
pub(super) async fn until_ready(client: &Cluster, begun: Instant) -> Outcome {
    let is_ready = |status: &GetStatusResponse| status.nodes.contains_key("ready");
    until(
        client,
        begun,
        "the benchmark's agent did not register",
        is_ready,
    )
    .await
}

async fn until(
    client: &Cluster,
    begun: Instant,
    message: &str,
    condition: impl Fn(&GetStatusResponse) -> bool,
) -> Outcome {
    loop {
        if condition(&client.status().await?) {
            return Ok(());
        }
        if begun.elapsed() > READY_TIMEOUT {
            return Err(CliError::new(Code::TimedOut, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tasks per second of xargs, with one process per CPU at a time.
async fn xargs(tasks: u32) -> Outcome<f64> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let script = format!("seq {tasks} | xargs -P {cores} -n 1 true");
    let begun = Instant::now();
    let status = Command::new("sh").args(["-c", &script]).status().await;
    let status = status.map_err(|error| CliError::io("cannot start xargs", &error))?;
    if !status.success() {
        return Err(CliError::new(Code::Internal, format!("xargs: {status}")));
    }
    Ok(float(tasks.into()) / begun.elapsed().as_secs_f64())
}
