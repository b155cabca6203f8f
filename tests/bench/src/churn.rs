//! `mete bench churn`: a soak test that shows whether a master's disk and memory use stay bounded.
//!
//! It overwrites records and runs short tasks continuously, so that log compaction, snapshots and
//! store generations cycle many times.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::Figures;
use mete_model::task::FakeTask;

use super::commit::{Commit, MeteClients, PAYLOAD};
use super::failover::load;
use super::masters::{Fakes, Masters};
use super::{ScratchDir, usage};

/// `bench churn`.
#[derive(Clone, Copy, Debug, Args)]
pub struct Churn {
    /// Minimum number of records to write
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub writes: u64,
    /// Number of concurrent writes
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub clients: u32,
    /// Number of masters
    #[arg(
        id = "master_count",
        long = "masters",
        value_name = "N",
        default_value_t = 1
    )]
    pub masters: u32,
}

/// Interval between samples of disk and memory use.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Simulated agents that the short tasks run on.
const AGENTS: u32 = 100;

/// The unit of `st_blocks`.
const BLOCK: u64 = 512;

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: Churn) -> Outcome<Figures> {
    let odd = size.masters % 2 == 1 && (1..=7).contains(&size.masters);
    if size.writes == 0 || !(1..=4_096).contains(&size.clients) || !odd {
        return Err(usage(
            "--writes must be at least 1, --clients between 1 and 4096, and --masters 1, 3, 5 or 7",
        ));
    }
    let home = ScratchDir::make()?;
    measure(size, &home.0).await
}

async fn measure(size: Churn, home: &Path) -> Outcome<Figures> {
    let count = usize::try_from(size.masters).unwrap_or(usize::MAX);
    let masters = Masters::with_role(home, count, "dev").await?;
    let _fakes = Fakes::start(&masters, AGENTS, FakeTask::default()).await?;
    let writers = MeteClients::connect(&masters, size.clients).await?;
    let load = load(&masters).await?;
    let round = Commit {
        clients: size.clients,
        seconds: SAMPLE_INTERVAL.as_secs(),
        rounds: 1,
    };
    let (mut written, mut samples) = (0_u64, Vec::new());
    while written < size.writes {
        let done = writers.round(round).await?.writes();
        written = written.saturating_add(done);
        samples.push((mebibytes(disk_usage(home)), masters.resident_mib()));
    }
    let launched = load.stop().await?;
    // Nothing is compacted at first, so growth is measured between the peaks of the two halves.
    let (first, second) = samples.split_at(samples.len() / 2);
    let max_disk =
        |samples: &[(u64, u64)]| samples.iter().map(|sample| sample.0).max().unwrap_or(0);
    let max_memory =
        |samples: &[(u64, u64)]| samples.iter().map(|sample| sample.1).max().unwrap_or(0);

    let mut figures = Figures::default();
    figures.put("writes", written);
    figures.put("launches", launched);
    let bytes = written.saturating_mul(u64::try_from(PAYLOAD).unwrap_or(u64::MAX));
    figures.put("payload_mib", mebibytes(bytes));
    figures.put("disk_most_first_half_mib", max_disk(first));
    figures.put("disk_most_second_half_mib", max_disk(second));
    figures.put("disk_last_mib", samples.last().map_or(0, |sample| sample.0));
    figures.put("rss_most_first_half_mib", max_memory(first));
    figures.put("rss_most_second_half_mib", max_memory(second));
    figures.put("rss_last_mib", samples.last().map_or(0, |sample| sample.1));
    figures.put("masters", size.masters);
    figures.put("looks", samples.len());
    Ok(figures)
}

fn mebibytes(bytes: u64) -> u64 {
    bytes >> 20
}

/// Disk usage of a directory tree in bytes. Files that vanish during the scan count as zero.
fn disk_usage(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => disk_usage(&entry.path()),
        Ok(data) => data.blocks().saturating_mul(BLOCK),
        Err(_) => 0,
    });
    sizes.sum()
}
