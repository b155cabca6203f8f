//! `mete demo`: starts a dev cluster, plays a scenario on it and removes it again.
//!
//! `story` is the default scenario, `ui` and `kubernetes` are those of the flags. `terminal` runs the
//! commands that they show, and `checks` waits for what they claim.

mod checks;
mod hardware;
pub mod kubernetes;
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
    let nodes = flags.nodes.unwrap_or(2);
    // Boxed because the futures hold a whole cluster.
    if flags.kubernetes {
        return Box::pin(kubernetes::run(nodes)).await;
    }
    // The first poll installs the handlers, so that a signal during the start also ends in a cleanup.
    let mut stopped: StopSignal = Box::pin(stop_signal());
    if stopped.as_mut().now_or_never().is_some() {
        return Ok(());
    }
    if flags.ui {
        return Box::pin(ui::run(start_page, stopped)).await;
    }
    let pause = flags.seconds.map(Duration::from_secs);
    Box::pin(story::run(nodes, flags.state_dir, pause, stopped)).await
}

/// Resolves on Ctrl-C or SIGTERM.
type StopSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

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
