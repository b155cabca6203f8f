//! Benchmarks of many roles that share a cluster under quota, compared with simple baseline
//! schedulers.
//!
//! By default a synthetic load runs in real time through the real master and the SDK. With
//! `--trace`, the jobs of a real cluster run in virtual time.

mod baseline;
mod framework;
mod load;
pub mod queue;
mod swf;
mod trace;

use std::path::PathBuf;

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::Figures;

/// `bench tenants`.
#[derive(Clone, Debug, Args)]
pub struct Sharing {
    /// Use 640 nodes in racks, with gangs that must be placed close together
    #[arg(long, conflicts_with = "trace")]
    pub topology: bool,
    /// Seconds during which tasks are submitted
    #[arg(long, value_name = "N", default_value_t = 60, conflicts_with = "trace")]
    pub seconds: u64,
    /// Replay this Standard Workload Format trace in virtual time instead
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub trace: Option<PathBuf>,
    /// Number of processors in the cluster, for --trace [default: those of the widest job]
    #[arg(long, value_name = "N", requires = "trace")]
    pub processors: Option<u64>,
}

/// Runs the benchmark.
///
/// # Errors
/// The trace cannot be read, or a component failed.
pub async fn run(flags: &Sharing) -> Outcome<Figures> {
    match &flags.trace {
        Some(path) => trace::run(path, flags.processors),
        None => load::run(flags).await,
    }
}
