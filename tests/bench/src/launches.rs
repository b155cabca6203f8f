//! `mete bench launches`: throughput of launches committed through Raft with fsync on simulated
//! agents, and latency from offer to running process on a real agent.
//!
//! A launch counts when its accept is committed and the framework has received and acknowledged its
//! `Running` status.
//!
//! Each master is a separate process, and the reported memory is that of the largest. The framework
//! and the simulated agents share the benchmark's process. The real agent is a separate process,
//! because forking gets slower with the parent's memory and no real node holds thousands of
//! simulated agents. It joins the same cluster, so the simulated agents keep their connections,
//! tasks and heartbeats while it is measured.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_client::admin::Cluster;
use mete_client::security::wire::MemberKind;
use mete_model::Code;
use mete_model::task::FakeTask;
use mete_sdk::{Claim, TaskSpec};
use tokio::process::{Child, Command};

use super::batch::STALL_TIMEOUT;
use super::framework::{BenchFramework, Start};
use super::masters::{Fakes, Masters};
use super::tabs::Tabs;
use super::{ScratchDir, percentile, readers, scraper, security};
use crate::framework::{offer_time, time_to_offer};

/// Claims made one after another to time demand → offer.
const PROBES: usize = 200;

/// Tasks in the timed gang, one per node.
const GANG_SIZE: u32 = 1_000;

/// Bundles made one after another.
const BUNDLES: usize = 5;

/// Real processes started one after another.
const PROCESSES: usize = 100;

const MAX_TASKS: u32 = 1_000_000;

const MAX_READERS: u32 = 1_000;

const MAX_TASKS_PER_CLAIM: u32 = 100_000;

/// A class of devices that only the real agent has.
const DEVICE: &str = "bench/process";

/// Timeout for the real agent to register, and to exit.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// `bench launches`.
#[derive(Clone, Debug, Args)]
pub struct Launches {
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Number of tasks to launch
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u64,
    /// Number of clients that list all objects once a second, to measure their effect on offers
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub readers: u32,
    /// Number of masters
    #[arg(long = "masters", value_name = "N", default_value_t = 1)]
    pub master_count: u32,
    /// Use TLS and permission checks on every connection
    #[arg(long)]
    pub secure: bool,
    /// Scrape every master's metrics once a second
    #[arg(long)]
    pub scrape: bool,
    /// Poll `mete ui` as this many visible browser tabs would, and time its first view
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub tabs: u8,
}

/// Parameters of the benchmark.
#[derive(Clone, Debug)]
pub struct Size {
    /// Simulated agents.
    pub agents: u32,
    /// Tasks launched.
    pub tasks: u32,
    /// Masters, each a process of its own.
    pub masters: u32,
    /// Clients that list everything once a second, when all tasks run.
    pub readers: u32,
    /// Whether the cluster is secure.
    pub secure: bool,
    /// Whether metrics are recorded and scraped.
    pub scrape: bool,
    /// Tabs of the web page that are open during the launches.
    pub tabs: u8,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: Size) -> Outcome<Figures> {
    if size.agents == 0 || size.tasks == 0 || size.tasks > MAX_TASKS {
        return Err(super::usage(format!(
            "--agents must be at least 1, and --tasks between 1 and {MAX_TASKS}"
        )));
    }
    if size.readers > MAX_READERS {
        return Err(super::usage(format!(
            "--readers must be at most {MAX_READERS}"
        )));
    }
    if size.masters.is_multiple_of(2) || size.masters > 7 {
        return Err(super::usage("--masters must be 1, 3, 5 or 7"));
    }
    let home = ScratchDir::make()?;
    if size.secure {
        security::enable(&home.0)?;
    }
    let mut figures = Figures::default();
    measure(&size, &home.0, &mut figures).await?;
    Ok(figures)
}

/// The cluster under test. The masters are separate processes, so that their memory can be measured
/// apart from the simulated agents'.
struct Testbed {
    masters: Masters,
    _fakes: Fakes,
    /// How long the simulated agents took to register.
    registered: Duration,
}

impl Testbed {
    async fn start(size: &Size, home: &Path) -> Outcome<Self> {
        let count = usize::try_from(size.masters).unwrap_or(usize::MAX);
        let masters = Masters::start(home, count, size.scrape)
            .await?
            .add_role("dev")
            .await?;
        let began = Instant::now();
        // Tasks run until they are killed, so that only launches are measured.
        let fakes = Fakes::start(&masters, size.agents, FakeTask::default()).await?;
        Ok(Self {
            masters,
            _fakes: fakes,
            registered: began.elapsed(),
        })
    }

    fn client(&self) -> Cluster {
        Cluster::new(self.masters.addresses.clone(), CALL_TIMEOUT).without_probes()
    }
}

async fn measure(size: &Size, home: &Path, figures: &mut Figures) -> Outcome {
    let testbed = Testbed::start(size, home).await?;
    let mut framework = BenchFramework::connect(&testbed.masters, "bench").await?;
    let tabs = Tabs::open(&testbed.masters, size.tabs).await?;
    let before = flushes(&testbed).await?;
    let term = testbed.client().status().await?.term;

    let spec = TaskSpec::command("task", ["simulated"]);
    let began = Instant::now();
    let mut latencies = Vec::new();
    let mut left = size.tasks;
    let launching = Box::pin(async {
        // Use several claims if the tasks exceed the limit of one.
        for number in 0.. {
            let count = left.min(MAX_TASKS_PER_CLAIM);
            if count == 0 {
                break;
            }
            left -= count;
            let claim = format!("tasks-{number}");
            let wanted = Claim::cpu_milli(100).memory_mib(64).count(count);
            framework.want(&claim, wanted).await?;
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            latencies.append(&mut framework.run_all(&claim, count, &spec).await?);
        }
        Ok(began.elapsed().as_secs_f64())
    });
    let (seconds, scrapes) = scraper::during(&testbed.masters.metrics, launching).await?;
    let rss = testbed.masters.resident_mib();
    let after = flushes(&testbed).await?;
    if let Some(tabs) = tabs {
        tabs.close(&testbed.masters, figures).await?;
    }
    let mut probes = probe(&mut framework, PROBES).await?;
    // The earlier launches have filled some agents.
    let gang_size = size.agents.div_ceil(2).min(GANG_SIZE);
    let mut gangs = bundles(&mut framework, gang_size).await?;

    figures.put("agents", size.agents);
    figures.put("tasks", size.tasks);
    figures.put("launches_per_s", decimal(f64::from(size.tasks) / seconds));
    figures.put("p50_ms", decimal(percentile(&mut latencies, 50)));
    figures.put("p99_ms", decimal(percentile(&mut latencies, 99)));
    figures.put(
        "demand_to_offer_p50_ms",
        decimal(percentile(&mut probes, 50)),
    );
    figures.put(
        "demand_to_offer_p99_ms",
        decimal(percentile(&mut probes, 99)),
    );
    figures.put("bundle_tasks", gang_size);
    figures.put("demand_to_bundle_ms", decimal(percentile(&mut gangs, 50)));
    figures.put("rss_mib", rss);
    figures.put("flushes", after.saturating_sub(before));
    figures.put(
        "agents_registered_ms",
        decimal(testbed.registered.as_secs_f64() * 1000.0),
    );
    figures.put("refused", framework.refused);
    figures.put("masters", size.masters);
    figures.put("secure", size.secure);
    figures.put("scrapes", scrapes);
    if size.readers > 0 {
        readers::measure(&mut framework, &testbed.masters, size.readers, figures).await?;
    }
    let agent = RealAgent::start(&testbed, home, size.agents).await?;
    measure_real(&mut framework, figures).await?;
    figures.put("peak_mib", testbed.masters.peak_mib());
    measure_teardown(framework, &testbed, figures).await?;
    testbed.masters.put_disruptions(term, figures).await?;
    agent.stop().await
}

/// Removes the framework and waits until all its tasks have ended.
async fn measure_teardown(
    framework: BenchFramework,
    testbed: &Testbed,
    figures: &mut Figures,
) -> Outcome {
    let (client, begun) = (testbed.client(), Instant::now());
    framework.teardown().await?;
    let (mut left, mut last_progress) = (u64::MAX, Instant::now());
    while left > 0 {
        tokio::time::sleep(POLL_INTERVAL.max(begun.elapsed() / 20)).await;
        let granted = client.status().await?.granted.map_or(0, |it| it.cpu_milli);
        if granted < left {
            (left, last_progress) = (granted, Instant::now());
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            let message = format!("the teardown has ended no task for {STALL_TIMEOUT:?}");
            return Err(CliError::new(Code::TimedOut, message));
        }
    }
    figures.put("teardown_s", decimal(begun.elapsed().as_secs_f64()));
    figures.put("peak_with_teardown_mib", testbed.masters.peak_mib());
    Ok(())
}

async fn flushes(testbed: &Testbed) -> Outcome<u64> {
    Ok(testbed.client().raft().await?.flushes)
}

/// Samples the milliseconds from declaring a claim to its first offer.
async fn probe(framework: &mut BenchFramework, times: usize) -> Outcome<Vec<f64>> {
    let mut all = Vec::with_capacity(times);
    for number in 0..times {
        all.push(offer_time(framework, &format!("probe-{number}")).await?);
    }
    Ok(all)
}

/// Milliseconds from declaring a gang's claim to receiving its whole bundle.
async fn bundles(framework: &mut BenchFramework, tasks: u32) -> Outcome<Vec<f64>> {
    let mut all = Vec::with_capacity(BUNDLES);
    for number in 0..BUNDLES {
        let gang = Claim::cpu_milli(100).memory_mib(64);
        let gang = gang.together(tasks).spread("node:1");
        all.push(time_to_offer(framework, &format!("gang-{number}"), gang).await?);
    }
    Ok(all)
}

/// One part of a start's time.
type Stage = fn(&Start) -> f64;

/// Times sequential starts of real processes, from the offer to `Running`.
async fn measure_real(framework: &mut BenchFramework, figures: &mut Figures) -> Outcome {
    let mut all = Vec::with_capacity(PROCESSES);
    for number in 0..PROCESSES {
        let claim = format!("real-{number}");
        let spec = TaskSpec::command(&claim, ["true"]);
        // The device is on the real agent only.
        let wanted = Claim::cpu_milli(100)
            .memory_mib(16)
            .device_milli(DEVICE, 10);
        framework.want(&claim, wanted.count(1)).await?;
        all.push(framework.start_one(&claim, &spec).await?);
    }
    figures.put("real_processes", PROCESSES);
    let stages: [(&str, Stage); 3] = [
        ("offer_to_running", |start| start.total),
        ("accept_to_started", |start| start.started),
        ("started_to_told", |start| start.reported),
    ];
    for (name, of) in stages {
        let mut stage: Vec<f64> = all.iter().map(of).collect();
        figures.put(
            &format!("{name}_p50_ms"),
            decimal(percentile(&mut stage, 50)),
        );
        figures.put(
            &format!("{name}_p99_ms"),
            decimal(percentile(&mut stage, 99)),
        );
    }
    figures.put("real_agent_in_own_process", true);
    Ok(())
}

/// `mete agent start` as a child of this process.
#[derive(Debug)]
struct RealAgent {
    child: Child,
}

impl RealAgent {
    /// Starts the agent and waits until more than `simulated` agents are ready.
    async fn start(testbed: &Testbed, home: &Path, simulated: u32) -> Outcome<Self> {
        let failed = |error: std::io::Error| {
            CliError::new(Code::File, format!("cannot start the real agent: {error}"))
        };
        std::fs::create_dir_all(home).map_err(failed)?;
        let state = home.join("agent");
        let credentials =
            security::enrol(&testbed.masters.client(), MemberKind::Agent, "real", &state).await?;
        let log = home.join("agent.log");
        let log_file = std::fs::File::create(&log).map_err(failed)?;
        let child = Command::new(crate::mete())
            .args([
                "agent",
                "start",
                "--name",
                "real",
                "--listen",
                "127.0.0.1:0",
            ])
            .args(
                testbed
                    .masters
                    .addresses
                    .iter()
                    .flat_map(|at| ["--master", at]),
            )
            .args(["--device", &format!("{DEVICE}=real")])
            .arg("--state-dir")
            .arg(&state)
            .arg("--run-dir")
            .arg(home.join("run"))
            .args(credentials.map(|_| "--allow-privileged"))
            .envs(testbed.masters.environment())
            .env("METE_TASKS__FAIR_IO", "false")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let mut agent = Self { child };
        let deadline = Instant::now()
            .checked_add(AGENT_TIMEOUT)
            .unwrap_or_else(Instant::now);
        loop {
            let status = testbed.client().status().await?;
            if status.nodes.get("ready").copied().unwrap_or(0) > simulated {
                return Ok(agent);
            }
            let ended = agent.child.try_wait().map_err(failed)?;
            if ended.is_some() || Instant::now() >= deadline {
                let output = std::fs::read_to_string(&log).unwrap_or_default();
                let message = "the benchmark's real agent did not register";
                return Err(CliError::new(Code::TimedOut, message).detail(output.trim()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGTERM and waits for the agent to exit; kills it after a timeout.
    async fn stop(mut self) -> Outcome {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok())
            && let Some(pid) = rustix::process::Pid::from_raw(pid)
        {
            // It may have exited already.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        if tokio::time::timeout(AGENT_TIMEOUT, self.child.wait())
            .await
            .is_err()
        {
            // Killed when it is dropped.
            tracing::warn!("the benchmark's real agent did not exit in time");
        }
        Ok(())
    }
}
