//! `mete demo`: starts a dev cluster, plays a scenario on it and removes it again.
//!
//! `story` is the default scenario, `ui` and `kubernetes` are those of the flags. `terminal` runs the
//! commands that they show, and `checks` waits for what they claim.

mod checks;
mod hardware;
#[cfg(feature = "full")]
pub mod kubernetes;
#[cfg(feature = "full")]
mod slots;
mod story;
mod terminal;
mod ui;

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use clap::ValueHint::DirPath;
use futures_util::FutureExt;
use mete_cli::error::Outcome;
use mete_cli::output::{note, out};
use mete_cli::signals::stop_signal;
use tokio::signal::unix::{SignalKind, signal};

use super::dev::{DevCluster, Settings, StartPage};
use super::leftovers;
use crate::values;

/// Timeout for one API call.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// `demo`.
#[derive(Clone, Debug, Args)]
pub struct Demo {
    /// Pause this many seconds while the teams compete for GPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: Option<u64>,
    /// Number of real agents; they divide this machine and the simulated GPUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: Option<u32>,
    /// Keep the state in this directory, or below it if it holds another cluster
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Show Kubernetes pods sharing the nodes with batch jobs instead; needs root, containerd and
    /// the Kubernetes binaries
    #[arg(long, conflicts_with_all = ["seconds", "state_dir"])]
    pub kubernetes: bool,
    /// Keep a busy, mostly simulated cluster running instead, and print a link to its web page;
    /// takes none of the other options
    #[arg(long, conflicts_with_all = ["seconds", "nodes", "state_dir", "kubernetes"])]
    pub ui: bool,
}

/// Runs `mete demo`, and returns its exit code.
///
/// # Errors
/// A component or one of the demo's checks failed.
pub async fn run(flags: Demo, start_page: StartPage) -> Outcome<u8> {
    let nodes = flags.nodes.unwrap_or(2);
    // Boxed because the futures hold a whole cluster.
    if flags.kubernetes {
        #[cfg(feature = "full")]
        return Box::pin(kubernetes::run(nodes)).await.map(|()| 0);
        #[cfg(not(feature = "full"))]
        return Err(crate::demo_build::lacks("Kubernetes"));
    }
    // The first poll installs the handlers, so that a signal during the start also ends in a cleanup.
    let mut stopped: StopSignal = Box::pin(stop_or_hangup());
    if stopped.as_mut().now_or_never().is_some() {
        return Ok(story::INTERRUPTED);
    }
    if flags.ui {
        return Box::pin(ui::run(start_page, stopped)).await.map(|()| 0);
    }
    let pause = flags.seconds.map(Duration::from_secs);
    let state = flags.state_dir.map(super::dev_home::for_demo);
    Box::pin(story::run(nodes, state, pause, stopped)).await
}

type StopSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Waits for Ctrl-C, SIGTERM or a closed terminal. Under `nohup`, the last does not count.
async fn stop_or_hangup() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|it| it.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // The lowest bit is SIGHUP.
    if ignored.is_none_or(|mask| mask & 1 == 0)
        && let Ok(mut hangup) = signal(SignalKind::hangup())
    {
        tokio::select! {
            () = stop_signal() => {}
            _ = hangup.recv() => {}
        }
    } else {
        stop_signal().await;
    }
}

async fn start_cluster(settings: &Settings) -> Outcome<DevCluster> {
    if let Some(cleared) = leftovers::clear().await {
        note(&cleared);
    }
    let started = DevCluster::start(settings).await;
    if started.is_err() {
        leftovers::clear().await;
    }
    started
}

fn print_line(text: &str) -> Outcome {
    out(&format!("{text}\n"))
}
