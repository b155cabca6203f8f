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

use super::Figures;
use crate::args::bench::Sharing;
use crate::error::Outcome;

/// Runs the benchmark.
///
/// # Errors
/// A trace that cannot be read, or a part that failed.
pub async fn run(flags: &Sharing) -> Outcome<Figures> {
    match &flags.trace {
        Some(path) => trace::run(path),
        None => load::run(flags).await,
    }
}
