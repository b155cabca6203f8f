//! `mete bench failover`: kills the leader with SIGKILL while tasks are launched and records
//! written, and measures how soon the new leader commits an accept.
//!
//! Masters are processes of their own with fsync; agents are simulated. A round's time runs from
//! the kill to the `Running` status of a task whose demand was declared after it. Demand, offer,
//! accept, commit, start and status are all in it, so it is an upper bound of the time to the first
//! accept. Afterwards every acknowledged record must be there, and none of the tasks that ran
//! before may have been touched.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use mete_model::Code;
use mete_model::task::FakeTask;
use mete_sdk::store::Write;
use mete_sdk::{Claim, Session, TaskSpec};
use parking_lot::Mutex;

use super::framework::{BenchFramework, session_config};
use super::masters::{Fakes, Masters};
use super::{ScratchDir, percentile, security, usage};

/// Tasks that run through all rounds.
const LONG_RUNNING_TASKS: u32 = 200;

const LOAD_TASK_RUNTIME: Duration = Duration::from_millis(200);

/// `bench failover`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Failover {
    /// Number of times to kill the leader
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rounds: u32,
    /// Number of masters
    #[arg(
        id = "master_count",
        long = "masters",
        value_name = "N",
        default_value_t = 3
    )]
    pub masters: u32,
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub agents: u32,
    /// Use TLS and permission checks on every connection
    #[arg(long)]
    pub secure: bool,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: Failover) -> Outcome<Figures> {
    if size.rounds == 0 || size.agents == 0 || !tolerates_one_failure(size.masters) {
        return Err(usage(
            "--rounds and --agents must be at least 1, and --masters 3, 5 or 7",
        ));
    }
    let home = ScratchDir::make()?;
    if size.secure {
        security::enable(&home.0)?;
    }
    measure(size, &home.0).await
}

async fn measure(size: Failover, home: &Path) -> Outcome<Figures> {
    let count = usize::try_from(size.masters).unwrap_or(usize::MAX);
    let mut masters = Masters::with_role(home, count, "dev").await?;
    let _fakes = Fakes::start(&masters, size.agents, FakeTask::default()).await?;
    let long_running = long_running(&masters, LONG_RUNNING_TASKS).await?;

    let load = load(&masters).await?;
    let writer = Writer::start(&masters).await?;
    let mut probe = BenchFramework::connect(&masters, "probe").await?;
    let mut times = Vec::new();
    let spec = TaskSpec::command("probe", ["simulated"]);
    for round in 0..size.rounds {
        let leader = masters.settled().await?;
        let began = Instant::now();
        masters.kill(leader).await?;
        let claim = format!("probe-{round}");
        let wanted = Claim::cpu_milli(10).memory_mib(16).count(1);
        probe.want(&claim, wanted).await?;
        probe.run_all(&claim, 1, &spec).await?;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
        probe.withdraw(&claim).await?;
        masters.launch(leader)?;
    }
    masters.settled().await?;
    let launched = load.stop().await?;
    let (acknowledged, lost) = writer.stop().await?;
    let tasks = usize::try_from(LONG_RUNNING_TASKS).unwrap_or(usize::MAX);
    let touched = tasks.saturating_sub(long_running.running());

    let mut figures = Figures::default();
    figures.put("rounds", size.rounds);
    figures.put("p50_ms", decimal(percentile(&mut times, 50)));
    figures.put("p99_ms", decimal(percentile(&mut times, 99)));
    figures.put("max_ms", decimal(percentile(&mut times, 100)));
    figures.put("lost_writes", lost);
    figures.put("tasks_touched", touched);
    figures.put("writes", acknowledged);
    figures.put("launches_beside", launched);
    figures.put("standing_tasks", LONG_RUNNING_TASKS);
    figures.put("masters", size.masters);
    figures.put("secure", size.secure);
    figures.put("agents", size.agents);
    Ok(figures)
}

/// Whether this is an odd number of masters that keeps a quorum after losing one.
pub(super) fn tolerates_one_failure(masters: u32) -> bool {
    masters % 2 == 1 && (3..=7).contains(&masters)
}

/// Starts a framework with `tasks` long-running tasks.
///
/// # Errors
/// The tasks did not start.
pub(super) async fn long_running(masters: &Masters, tasks: u32) -> Outcome<BenchFramework> {
    let mut long_running = BenchFramework::connect(masters, "standing").await?;
    let spec = TaskSpec::command("standing", ["simulated"]);
    let claim = Claim::cpu_milli(10).memory_mib(16).count(tasks);
    long_running.want("standing", claim).await?;
    let count = usize::try_from(tasks).unwrap_or(usize::MAX);
    long_running.run_all("standing", count, &spec).await?;
    Ok(long_running)
}

/// A continuous stream of short tasks.
#[derive(Debug)]
pub(super) struct Load {
    stop: tokio::sync::oneshot::Sender<()>,
    running: tokio::task::JoinHandle<Outcome<u64>>,
}

/// Launches short tasks until the load is stopped.
///
/// # Errors
/// The session cannot be opened.
pub(super) async fn load(masters: &Masters) -> Outcome<Load> {
    let mut framework = BenchFramework::connect(masters, "load").await?;
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let running = mete_client::spawn(async move {
        let mut launched = 0_u64;
        let spec = TaskSpec::command("load", ["simulated"]).fake(LOAD_TASK_RUNTIME, 0);
        let work = async {
            for number in 0_u64.. {
                let claim = format!("load-{number}");
                let wanted = Claim::cpu_milli(10).memory_mib(16).count(20);
                framework.want(&claim, wanted).await?;
                framework.run_all(&claim, 20, &spec).await?;
                framework.withdraw(&claim).await?;
                launched = launched.saturating_add(20);
            }
            Ok(())
        };
        tokio::select! {
            failed = work => failed.map(|()| 0),
            _ = stopped => Ok(launched),
        }
    });
    Ok(Load { stop, running })
}

impl Load {
    /// Stops the load and returns the number of launches.
    ///
    /// # Errors
    /// The load failed.
    pub(super) async fn stop(self) -> Outcome<u64> {
        // A load that has failed reports its error when it is joined.
        let _ = self.stop.send(());
        joined(self.running.await)
    }
}

/// Writes records sequentially and tracks the acknowledged values.
struct Writer {
    session: Session,
    acknowledged: Arc<Mutex<BTreeMap<String, String>>>,
    running: tokio::task::JoinHandle<()>,
}

impl Writer {
    async fn start(masters: &Masters) -> Outcome<Self> {
        let config = session_config(masters, "writer").await?;
        let (session, mut events) = Session::open(config)?;
        let acknowledged = Arc::<Mutex<BTreeMap<String, String>>>::default();
        let (writing, recorded) = (session.clone(), Arc::clone(&acknowledged));
        let running = mete_client::spawn(async move {
            let drain = async { while events.next().await.is_some() {} };
            let write = async {
                for number in 0..=u64::MAX {
                    let (key, value) = (format!("k{}", number % 5_000), number.to_string());
                    let write = Write::new().put(key.clone(), value.clone());
                    if writing.store().write(write).await.is_ok() {
                        recorded.lock().insert(key, value);
                    }
                }
            };
            tokio::join!(drain, write);
        });
        Ok(Self {
            session,
            acknowledged,
            running,
        })
    }

    /// Returns the number of acknowledged writes, and of keys that lost their last acknowledged
    /// value.
    async fn stop(self) -> Outcome<(u64, u64)> {
        self.running.abort();
        let acknowledged = self.acknowledged.lock().clone();
        let (mut lost, mut newest) = (0_u64, 0_u64);
        for (key, value) in acknowledged {
            let found = self.session.store().get(key).await?;
            let number = |text: &str| text.parse::<u64>().unwrap_or(0);
            newest = newest.max(number(&value));
            let stored = found.map_or(0, |record| number(&String::from_utf8_lossy(&record.value)));
            // A newer value is fine: the last write may have committed without being acknowledged.
            lost = lost.saturating_add(u64::from(stored < number(&value)));
        }
        Ok((newest, lost))
    }
}

fn joined<T>(joined: Result<Outcome<T>, tokio::task::JoinError>) -> Outcome<T> {
    joined.map_err(|error| CliError::new(Code::Internal, error.to_string()))?
}
