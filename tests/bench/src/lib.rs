//! `mete-bench`: the benchmarks, each with a baseline where one exists, and the fault simulator.
//!
//! A benchmark returns its results and the conditions of the run. None passes or fails on its
//! numbers. Masters and other daemons run as child processes of the `mete` binary under test.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Child;
use uuid::Uuid;

pub mod allocator;
pub mod batch;
pub mod churn;
mod cli;
mod commands;
pub mod commit;
pub mod compare;
mod cpu_limit;
pub mod failover;
mod framework;
pub mod history;
pub mod kubernetes;
pub mod launches;
mod masters;
pub mod node;
pub mod overload;
mod pairs;
pub mod policy;
pub mod queue;
mod raw_call;
pub mod readers;
pub mod reclaim;
pub mod recover;
pub mod replay;
mod report;
mod scraper;
mod security;
pub mod sessions;
pub mod sharing;
mod simulate;
mod site;
pub mod snapshot;
mod tabs;

pub use cli::main;

/// The `mete` binary under test: the one that `METE_BINARY` names, or else the one beside this program.
fn mete() -> PathBuf {
    let beside = || own_program().with_file_name("mete");
    std::env::var_os("METE_BINARY").map_or_else(beside, PathBuf::from)
}

fn own_program() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// A benchmark's temporary directory, removed when dropped.
#[derive(Debug)]
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn make() -> Outcome<Self> {
        Self::below(&std::env::temp_dir())
    }

    fn below(folder: &std::path::Path) -> Outcome<Self> {
        // The name is short because the path of a Unix socket inside has at most 107 bytes.
        let id = Uuid::new_v4().simple().to_string();
        let name = format!("mete-bench-{id:.12}");
        let path = folder.join(name);
        let failed = |error: std::io::Error| {
            CliError::new(
                Code::File,
                format!("cannot create {}: {error}", path.display()),
            )
        };
        std::fs::create_dir_all(&path).map_err(failed)?;
        std::path::absolute(&path).map(Self).map_err(failed)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Leftovers in a temporary directory are harmless.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Converts a count to a float.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "a figure of a bench")]
pub fn float(number: u64) -> f64 {
    number as f64
}

/// `part / whole` with four decimals; 0 if both are zero.
#[must_use]
pub fn rate(part: f64, whole: f64) -> Value {
    Value::from((part / whole.max(f64::MIN_POSITIVE) * 10_000.0).round() / 10_000.0)
}

/// The nearest-rank percentile; 0 for no values.
#[must_use]
pub fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    let last = values.len().saturating_sub(1);
    let at = values
        .len()
        .saturating_mul(percent)
        .div_ceil(100)
        .saturating_sub(1)
        .min(last);
    values.get(at).copied().unwrap_or(0.0)
}

/// Resident memory of this process in MiB.
#[must_use]
pub fn resident_mib() -> u64 {
    resident_mib_of(std::process::id())
}

/// Resident memory of a process in MiB; 0 if it has exited.
#[must_use]
pub fn resident_mib_of(pid: u32) -> u64 {
    memory_of(pid, "VmRSS:")
}

/// Peak resident memory of a process in MiB; 0 if it has exited.
#[must_use]
pub fn peak_mib_of(pid: u32) -> u64 {
    memory_of(pid, "VmHWM:")
}

/// CPU time of a process in seconds; 0 if it has exited.
#[must_use]
pub fn cpu_seconds_of(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The command name may contain spaces. The 12th and 13th fields after it are utime and stime.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let times = fields.split_whitespace().skip(11).take(2);
    let ticks: u64 = times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    // The unit is `USER_HZ`, which is 100 whatever the kernel's tick rate.
    float(ticks) / 100.0
}

fn memory_of(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib: u64 = line
        .and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok())
        .unwrap_or(0);
    kib / 1024
}

/// A usage error for an invalid argument.
#[must_use]
pub fn usage(message: impl Into<String>) -> CliError {
    CliError::new(Code::Usage, message)
}

/// Sends SIGTERM to a daemon, and waits for its exit.
async fn terminate(child: &mut Child) -> Outcome {
    if let Some(pid) = child.id().and_then(|it| Pid::from_raw(it.cast_signed())) {
        let _has_exited = kill_process(pid, Signal::TERM);
    }
    let exited = child.wait().await.map(drop);
    exited.map_err(|error| CliError::io("cannot stop a daemon", &error))
}

fn milliseconds_since(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64() * 1_000.0
}

/// A pseudo-random number that is the same in every run.
fn scatter(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// Prints a progress line on stderr.
fn note(text: &str) {
    drop(writeln!(std::io::stderr(), "{text}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_nearest_rank() {
        let mut values: Vec<f64> = (1..=100).map(f64::from).collect();
        assert!((percentile(&mut values, 50) - 50.0).abs() < f64::EPSILON);
        assert!((percentile(&mut values, 99) - 99.0).abs() < f64::EPSILON);
        assert!(percentile(&mut [], 99).abs() < f64::EPSILON);
        assert!((percentile(&mut [7.0], 99) - 7.0).abs() < f64::EPSILON);
    }
}
