//! `mete bench node`: an agent's task start latency and throughput, compared with a bare fork and
//! exec and with `runc`.
//!
//! Nothing is simulated: the checkpoint with fsync, cgroups as far as this user may create them,
//! the shim, namespaces and log files. Latency runs from the start request to the event that the
//! command is running. The three methods alternate in one run. Throughput is that of many tasks
//! started at once, until all have ended and been cleaned up. If a baseline is unavailable, the
//! reason is printed in place of its result.

use std::time::Instant;

use clap::Args;
use mete_cli::error::Outcome;
use mete_cli::output::figures::{Figures, decimal};

use self::local::{LocalNode, ms};
use self::oci::Oci;
use super::percentile;

mod bare;
mod fit;
mod local;
pub mod neighbour;
mod oci;
pub(super) mod pods;

/// `bench node`.
#[derive(Clone, Debug, Args)]
pub struct Node {
    /// Number of sequential starts
    #[arg(long, value_name = "N", default_value_t = 200)]
    pub starts: u32,
    /// Number of concurrent starts
    #[arg(long = "at-once", value_name = "N", default_value_t = 100)]
    pub at_once: u32,
    /// Also start containers from this image; it must be in containerd and contain `sleep`
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
}

/// Runs the benchmark.
///
/// # Errors
/// An argument is out of range, or a component failed.
pub async fn run(size: &Node) -> Outcome<Figures> {
    let fits = |count| (1..=10_000).contains(&count);
    if !fits(size.starts) || !fits(size.at_once) {
        return Err(super::usage(
            "--starts and --at-once must be between 1 and 10000",
        ));
    }
    local::with_node(async |node| measure(node, size).await).await
}

/// Samples of sequential starts, in milliseconds.
#[derive(Default)]
struct Times {
    bare: Vec<f64>,
    record: Vec<f64>,
    start: Vec<f64>,
    durable: Vec<f64>,
    oci: Vec<f64>,
}

/// Total times of concurrent starts, in milliseconds.
struct ConcurrentTimes {
    bare: f64,
    record: f64,
    start: f64,
    /// Tasks per second, from the first request until the last task is cleaned up.
    rate: f64,
    oci_rate: Option<f64>,
}

async fn measure(node: &mut LocalNode, size: &Node) -> Outcome<Figures> {
    let command = bare::command();
    let oci = Oci::make(&node.home, &command).await;
    let mut times = Times::default();
    for number in 0..size.starts {
        times.bare.push(bare::start(&command, 1).await?);
        let launch = node.launch(&format!("one-{number}"), &command);
        let record = node.record(std::slice::from_ref(&launch)).await?;
        let start = node.start(vec![launch]).await?.started;
        times.record.push(record);
        times.start.push(start);
        times.durable.push(record + start);
        if let Ok(oci) = &oci {
            times.oci.push(oci.start().await?);
        }
    }
    let at_once = measure_concurrent(node, size.at_once, &command, oci.as_ref().ok()).await?;
    let missing = oci.err();

    let mut figures = Figures::default();
    let or_reason = |figure: Option<f64>| match (&missing, figure) {
        (None, Some(figure)) => decimal(figure),
        (Some(why), _) => why.as_str().into(),
        (None, None) => "not measured".into(),
    };
    figures.put("start_p50_ms", decimal(percentile(&mut times.start, 50)));
    figures.put("start_p99_ms", decimal(percentile(&mut times.start, 99)));
    let bare = percentile(&mut times.bare, 50);
    figures.put("bare_fork_p50_ms", decimal(bare));
    figures.put(
        "oci_p50_ms",
        or_reason(Some(percentile(&mut times.oci, 50))),
    );
    figures.put("tasks_per_s", decimal(at_once.rate));
    figures.put("oci_tasks_per_s", or_reason(at_once.oci_rate));
    pods::measure(node, size.image.as_deref(), &mut figures).await?;
    figures.put("fit_us", decimal(fit::slowest_us()?));
    put_details(&mut figures, size, &mut times, &at_once);
    Ok(figures)
}

async fn measure_concurrent(
    node: &mut LocalNode,
    count: u32,
    command: &[String],
    oci: Option<&Oci>,
) -> Outcome<ConcurrentTimes> {
    let bare = bare::start(command, count).await?;
    let launches: Vec<_> = (0..count)
        .map(|number| node.launch(&format!("all-{number}"), command))
        .collect();
    let begun = Instant::now();
    let record = node.record(&launches).await?;
    let start = node.start(launches).await?.started;
    let rate = f64::from(count) * 1000.0 / ms(begun.elapsed());
    let oci_rate = match oci {
        Some(oci) => Some(oci.rate(count).await?),
        None => None,
    };
    Ok(ConcurrentTimes {
        bare,
        record,
        start,
        rate,
        oci_rate,
    })
}

/// A breakdown of the headline results, for optimizing the start path.
fn put_details(figures: &mut Figures, size: &Node, times: &mut Times, at_once: &ConcurrentTimes) {
    figures.put("starts", size.starts);
    // The minimum is the least affected by other load.
    let best = percentile(&mut times.start, 0) - percentile(&mut times.bare, 0);
    figures.put("over_best_ms", decimal(best));
    for percent in [50, 99] {
        let bare = percentile(&mut times.bare, percent);
        let start = percentile(&mut times.start, percent);
        if percent == 99 {
            figures.put("bare_fork_p99_ms", decimal(bare));
        }
        let mut put = |name: &str, value: f64| {
            figures.put(&format!("{name}_p{percent}{}", unit(name)), decimal(value));
        };
        put("over", start - bare);
        put("ratio", start / bare);
        put("checkpoint", percentile(&mut times.record, percent));
        put("durable_start", percentile(&mut times.durable, percent));
    }
    let each = |total: f64| decimal(total / f64::from(size.at_once));
    figures.put("at_once", size.at_once);
    figures.put("at_once_bare_ms", decimal(at_once.bare));
    figures.put("at_once_start_ms", decimal(at_once.start));
    figures.put("at_once_checkpoint_ms", decimal(at_once.record));
    figures.put("at_once_bare_each_ms", each(at_once.bare));
    figures.put("at_once_start_each_ms", each(at_once.start));
    figures.put("at_once_ratio", decimal(at_once.start / at_once.bare));
}

fn unit(name: &str) -> &'static str {
    if name == "ratio" { "" } else { "_ms" }
}
