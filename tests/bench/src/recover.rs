//! `mete bench recover`: kills the leader of a large, busy cluster, and measures the time until all
//! agents have reconnected and until a new claim gets an offer.

use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};
use mete_model::task::FakeTask;
use mete_sdk::Claim;

use super::failover::{long_running, tolerates_one_failure};
use super::framework::BenchFramework;
use super::masters::{Fakes, Masters};
use super::{ScratchDir, cpu_seconds_of, usage};

/// `bench recover`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Recover {
    /// Number of simulated agents
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub agents: u32,
    /// Number of running tasks
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub tasks: u32,
    /// Number of masters
    #[arg(
        id = "master_count",
        long = "masters",
        value_name = "N",
        default_value_t = 3
    )]
    pub masters: u32,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: Recover) -> Outcome<Figures> {
    if size.agents == 0 || size.tasks == 0 || !tolerates_one_failure(size.masters) {
        return Err(usage(
            "--agents and --tasks must be at least 1, and --masters 3, 5 or 7",
        ));
    }
    let home = ScratchDir::make()?;
    measure(size, &home.0).await
}

async fn measure(size: Recover, home: &Path) -> Outcome<Figures> {
    let count = usize::try_from(size.masters).unwrap_or(usize::MAX);
    let mut masters = Masters::with_role(home, count, "dev").await?;
    let fakes = Fakes::start(&masters, size.agents, FakeTask::default()).await?;
    let long_running = long_running(&masters, size.tasks).await?;
    let mut probe = BenchFramework::connect(&masters, "asking").await?;

    let leader = masters.settled().await?;
    let began = Instant::now();
    masters.kill(leader).await?;
    let masters = &masters;
    let cpu_times = || (masters.cpu_seconds(), cpu_seconds_of(std::process::id()));
    let before = cpu_times();
    let offer = async {
        let wanted = Claim::cpu_milli(10).memory_mib(16).count(1);
        probe.want("asked", wanted).await?;
        probe.first_offer("asked").await?;
        Ok(began.elapsed())
    };
    let confirm = async {
        fakes.ready(masters, size.agents).await?;
        Ok(began.elapsed())
    };
    let (offered, confirmed): (Outcome<Duration>, Outcome<Duration>) = tokio::join!(offer, confirm);
    let (offered, confirmed) = (offered?, confirmed?);
    let after = cpu_times();
    let tasks = usize::try_from(size.tasks).unwrap_or(usize::MAX);
    let touched = tasks.saturating_sub(long_running.running());

    let mut figures = Figures::default();
    figures.put("agents", size.agents);
    figures.put("tasks", size.tasks);
    figures.put("all_confirmed_s", decimal(confirmed.as_secs_f64()));
    figures.put("first_offer_ms", decimal(offered.as_secs_f64() * 1000.0));
    figures.put("tasks_touched", touched);
    figures.put("masters", size.masters);
    figures.put("masters_cpu_s", decimal(after.0 - before.0));
    figures.put("simulated_cpu_s", decimal(after.1 - before.1));
    figures.put("rss_mib", masters.resident_mib());
    Ok(figures)
}
