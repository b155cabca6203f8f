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

use super::framework::{BenchFramework, Start};
use super::masters::{Fakes, Masters};
use super::tabs::Tabs;
use super::{ScratchDir, percentile, readers, scraper, security};
use crate::framework::{offer_time, time_to_offer};

/// Claims made one after another to time demand → offer.
const PROBES: usize = 200;

/// Tasks that start together, each on a node of its own, in the bundle that is timed.
const TOGETHER: u32 = 1_000;

/// Bundles made one after another.
const BUNDLES: usize = 5;

/// Real processes started one after another.
const PROCESSES: usize = 100;

/// Tasks at the most.
const MAX_TASKS: u32 = 1_000_000;

/// Readers at the most.
const MAX_READERS: u32 = 1_000;

/// What one claim may ask for.
const TASKS_OF_A_CLAIM: u32 = 100_000;

/// A class of devices that only the real agent has.
const DEVICE: &str = "bench/process";

/// Longest time until the real agent is registered, and until it has ended.
const AGENT_READY: Duration = Duration::from_secs(15);

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A call of the bench.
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
struct Site {
    masters: Masters,
    /// Simulated here, until they are dropped.
    _fakes: Fakes,
    /// Until all of them were ready.
    registered: Duration,
}

impl Site {
    async fn start(size: &Size, home: &Path) -> Outcome<Self> {
        let count = usize::try_from(size.masters).unwrap_or(usize::MAX);
        let masters = Masters::start(home, count, size.scrape)
            .await?
            .add_role("dev")
            .await?;
        let began = Instant::now();
        // Until they are killed: what is measured is launching, not ending.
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
    let site = Site::start(size, home).await?;
    let mut subject = BenchFramework::connect(&site.masters, "bench").await?;
    let tabs = Tabs::open(&site.masters, size.tabs).await?;
    let before = flushes(&site).await?;

    let spec = TaskSpec::command("task", ["simulated"]);
    let began = Instant::now();
    let mut latencies = Vec::new();
    let mut left = size.tasks;
    let launching = Box::pin(async {
        // One claim after another where one cannot ask for all.
        for number in 0.. {
            let count = left.min(TASKS_OF_A_CLAIM);
            if count == 0 {
                break;
            }
            left -= count;
            let claim = format!("tasks-{number}");
            let wanted = Claim::cpu_milli(100).memory_mib(64).count(count);
            subject.want(&claim, wanted).await?;
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            latencies.append(&mut subject.run_all(&claim, count, &spec).await?);
        }
        Ok(began.elapsed().as_secs_f64())
    });
    let (seconds, scrapes) = scraper::during(&site.masters.metrics, launching).await?;
    let rss = site.masters.resident_mib();
    let after = flushes(&site).await?;
    if let Some(tabs) = tabs {
        tabs.close(&site.masters, figures).await?;
    }
    let mut probes = probe(&mut subject, PROBES).await?;
    // Some agents are full of what was launched before.
    let together = size.agents.div_ceil(2).min(TOGETHER);
    let mut gangs = bundles(&mut subject, together).await?;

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
    figures.put("bundle_tasks", together);
    figures.put("demand_to_bundle_ms", decimal(percentile(&mut gangs, 50)));
    figures.put("rss_mib", rss);
    figures.put("flushes", after.saturating_sub(before));
    figures.put(
        "agents_registered_ms",
        decimal(site.registered.as_secs_f64() * 1000.0),
    );
    figures.put("refused", subject.refused);
    figures.put("masters", size.masters);
    figures.put("secure", size.secure);
    figures.put("scrapes", scrapes);
    if size.readers > 0 {
        readers::measure(&mut subject, &site.masters, size.readers, figures).await?;
    }
    let agent = RealAgent::start(&site, home, size.agents).await?;
    measure_real(&mut subject, figures).await?;
    subject.teardown().await?;
    agent.stop().await
}

async fn flushes(site: &Site) -> Outcome<u64> {
    Ok(site.client().raft().await?.flushes)
}

/// Milliseconds from declaring one claim to its first offer, so many times.
async fn probe(subject: &mut BenchFramework, times: usize) -> Outcome<Vec<f64>> {
    let mut all = Vec::with_capacity(times);
    for number in 0..times {
        all.push(offer_time(subject, &format!("probe-{number}")).await?);
    }
    Ok(all)
}

/// Milliseconds from declaring a claim for tasks that start together to its whole bundle.
async fn bundles(subject: &mut BenchFramework, tasks: u32) -> Outcome<Vec<f64>> {
    let mut all = Vec::with_capacity(BUNDLES);
    for number in 0..BUNDLES {
        let gang = Claim::cpu_milli(100).memory_mib(64);
        let gang = gang.together(tasks).spread("node:1");
        all.push(time_to_offer(subject, &format!("gang-{number}"), gang).await?);
    }
    Ok(all)
}

/// One part of a start's time.
type Stage = fn(&Start) -> f64;

/// From an offer in hand to a real process that runs, one after another.
async fn measure_real(subject: &mut BenchFramework, figures: &mut Figures) -> Outcome {
    let mut all = Vec::with_capacity(PROCESSES);
    for number in 0..PROCESSES {
        let claim = format!("real-{number}");
        let spec = TaskSpec::command(&claim, ["true"]);
        // The device is on the real agent only.
        let wanted = Claim::cpu_milli(100)
            .memory_mib(16)
            .device_milli(DEVICE, 10);
        subject.want(&claim, wanted.count(1)).await?;
        all.push(subject.start_one(&claim, &spec).await?);
    }
    figures.put("real_processes", PROCESSES);
    let stages: [(&str, Stage); 3] = [
        ("offer_to_running", |start| start.whole),
        ("accept_to_started", |start| start.started),
        ("started_to_told", |start| start.told),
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
    /// Starts it and waits until the master counts it beside so many simulated ones.
    async fn start(site: &Site, home: &Path, simulated: u32) -> Outcome<Self> {
        let failed = |error: std::io::Error| {
            CliError::new(Code::File, format!("cannot start the real agent: {error}"))
        };
        let program = std::env::current_exe().map_err(failed)?;
        std::fs::create_dir_all(home).map_err(failed)?;
        let state = home.join("agent");
        let credentials =
            security::enrol(&site.masters.client(), MemberKind::Agent, "real", &state).await?;
        let log = home.join("agent.log");
        let says = std::fs::File::create(&log).map_err(failed)?;
        let child = Command::new(program)
            .args([
                "agent",
                "start",
                "--name",
                "real",
                "--listen",
                "127.0.0.1:0",
            ])
            .args(
                site.masters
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
            .envs(site.masters.environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(says)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let mut agent = Self { child };
        let deadline = Instant::now()
            .checked_add(AGENT_READY)
            .unwrap_or_else(Instant::now);
        loop {
            let status = site.client().status().await?;
            if status.nodes.get("ready").copied().unwrap_or(0) > simulated {
                return Ok(agent);
            }
            let ended = agent.child.try_wait().map_err(failed)?;
            if ended.is_some() || Instant::now() >= deadline {
                let said = std::fs::read_to_string(&log).unwrap_or_default();
                let sentence = "the benchmark's real agent did not register";
                return Err(CliError::new(Code::TimedOut, sentence).fact(said.trim()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks it to stop and waits for its end; after a while it is killed.
    async fn stop(mut self) -> Outcome {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok())
            && let Some(pid) = rustix::process::Pid::from_raw(pid)
        {
            // It may have exited already.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        if tokio::time::timeout(AGENT_READY, self.child.wait())
            .await
            .is_err()
        {
            // Killed when it is dropped.
            tracing::warn!("the benchmark's real agent did not exit in time");
        }
        Ok(())
    }
}
