//! `mete batch stats`: compares a job's resource usage with its request and suggests smaller
//! requests, like Slurm's `seff`.

use mete_batch::submit::values::exact_size;
use mete_model::{Bytes, MilliCpu};
use mete_proto::batch::v1::{Element, JobSpec};
use mete_proto::gpu_usage::GpuUsage;
use mete_proto::types::v1::{Shape, Usage};

use super::show::{self, JobDetails, PastAttemptView};
use crate::cli::support::client::Client;
use crate::error::Outcome;
use crate::output::{View, display, view};

/// Suggest a smaller request when peak usage is below this percentage of it.
const UNDERUSE_PERCENT: u64 = 50;

/// Suggested memory sizes are multiples of this.
const MEMORY_STEP: u64 = 64 << 20;

/// CPU time includes a task's setup and wall time does not, which distorts shorter runs.
const MIN_WALL_MS: u64 = 100;

/// The per-element request, peak and mean of one resource.
pub(crate) struct Stat {
    pub(crate) what: &'static str,
    pub(crate) asked: u64,
    pub(crate) peak: u64,
    mean: u64,
    pub(crate) advice: String,
    pub(crate) show: fn(u64) -> String,
}

view! {
    struct JobStatsView(job: &JobDetails, stats: &[Stat]) as "JobStats" {
        name: String = job.row.job.clone(),
        job: String = job.row.job.clone(),
        elements: u32 = job.row.elements,
        measured: usize = job.elements.iter().filter(|it| it.usage.is_some()).count(),
        attempts: u64 = job.elements.iter().map(|it| u64::from(it.attempt)).sum(),
        past: Vec<PastAttemptView> = job.past.iter().map(PastAttemptView::new).collect(),
        rows: Vec<StatView> = stats.iter().map(StatView::new).collect(),
    }
    struct StatView(stat: &Stat) {
        what: &'static str,
        asked: Option<u64>,
        peak: Option<u64>,
        mean: Option<u64>,
        advice: Option<String>,
    }
}

/// Prints a job's statistics.
pub async fn stats(client: &Client, name: &str) -> Outcome {
    let job = show::details(client, name).await?;
    let stats = measure(&job.spec, &job.elements);
    let item = JobStatsView::new(&job, &stats);
    let (name, session) = (&job.row.job, &job.row.in_session);
    let text = if !session.is_empty() {
        format!("usage is measured per executor: mete batch stats {session}")
    } else if item.measured == 0 {
        format!("{name}: no usage is recorded yet, because no element has ended")
    } else {
        text(&stats, item.measured, job.elements.len())
    };
    item.print(&client.style, None, &(text + &show::past_text(&job.past)))
}

pub(crate) fn measure(spec: &JobSpec, elements: &[Element]) -> Vec<Stat> {
    let usages = elements.iter().filter_map(|element| element.usage);
    let usages: Vec<Usage> = usages.collect();
    let shape = spec.shape.clone().unwrap_or_default();
    // Slurm has several options for each resource, so its jobs' advice names none.
    let is_slurm = spec.slurm.is_some();
    let mut stats = vec![
        cpu(&shape, &usages, is_slurm),
        memory(&shape, &usages, is_slurm),
        time(spec, &usages),
    ];
    stats.extend(gpu(elements));
    stats
}

/// The rows for GPU utilization and memory, as far as they were measured.
fn gpu(elements: &[Element]) -> impl Iterator<Item = Stat> {
    let usages = elements
        .iter()
        .filter_map(|it| GpuUsage::from_message(&it.message));
    let stat = |what, asked, pairs: Vec<(u64, u64)>, show: fn(u64) -> String| {
        (!pairs.is_empty()).then(|| Stat {
            what,
            asked,
            peak: peak_and_mean(&pairs, |it| it.0).0,
            mean: peak_and_mean(&pairs, |it| it.1).1,
            advice: String::new(),
            show,
        })
    };
    let percents = usages.clone().filter_map(|it| it.percent).collect();
    let mut busy = stat("gpu", 100, percents, |percent| format!("{percent}%"));
    if let Some(idle) = busy.as_mut().filter(|it| it.peak == 0) {
        idle.advice = "the GPUs were idle".to_owned();
    }
    let capacity = usages
        .clone()
        .map(|it| it.capacity_mib << 20)
        .max()
        .unwrap_or(0);
    let memory = usages
        .map(|it| (it.memory_mib.0 << 20, it.memory_mib.1 << 20))
        .collect();
    busy.into_iter()
        .chain(stat("gpu_mem", capacity, memory, |bytes| {
            Bytes(bytes).to_string()
        }))
}

/// The maximum and the mean over all elements.
fn peak_and_mean<T>(usages: &[T], read: fn(&T) -> u64) -> (u64, u64) {
    let count = u64::try_from(usages.len()).unwrap_or(u64::MAX).max(1);
    let sum = usages.iter().map(read).fold(0, u64::saturating_add);
    (usages.iter().map(read).max().unwrap_or(0), sum / count)
}

fn is_wasted(asked: u64, peak: u64) -> bool {
    peak > 0 && peak.saturating_mul(100) < asked.saturating_mul(UNDERUSE_PERCENT)
}

fn cpu(shape: &Shape, usages: &[Usage], is_slurm: bool) -> Stat {
    let cores = u64::from(shape.cores).saturating_mul(1000);
    let asked = shape.cpu_milli.max(cores);
    // Thousandths of a CPU, over the whole run.
    let busy = |usage: &Usage| usage.cpu_ms.saturating_mul(1000) / usage.wall_ms.max(MIN_WALL_MS);
    let (peak, mean) = peak_and_mean(usages, busy);
    let smallest = if is_slurm { 1000 } else { 500 };
    let advice = if !is_wasted(asked, peak) || asked <= smallest {
        String::new()
    } else if is_slurm {
        format!(
            "try {} per node",
            display::count(peak.div_ceil(1000), "CPU")
        )
    } else if shape.cores > 0 {
        format!("try --cores {}", peak.div_ceil(1000).max(1))
    } else {
        let enough = MilliCpu(peak.div_ceil(100).saturating_mul(100));
        format!("try --cpus {enough}")
    };
    Stat {
        what: "cpu",
        asked,
        peak,
        mean,
        advice,
        show: |milli| MilliCpu(milli).to_string(),
    }
}

fn memory(shape: &Shape, usages: &[Usage], is_slurm: bool) -> Stat {
    let asked = shape.memory_bytes;
    let (peak, mean) = peak_and_mean(usages, |usage| usage.memory_peak_bytes);
    let advice = if is_wasted(asked, peak) && asked > MEMORY_STEP {
        // A third above what was needed, since the next input may be larger.
        let enough = peak.saturating_add(peak / 3).div_ceil(MEMORY_STEP);
        let enough = exact_size(enough.saturating_mul(MEMORY_STEP));
        if is_slurm {
            format!("try {} per node", enough.trim_end_matches("iB"))
        } else {
            format!("try --memory {enough}")
        }
    } else {
        String::new()
    };
    Stat {
        what: "memory",
        asked,
        peak,
        mean,
        advice,
        show: |bytes| Bytes(bytes).to_string(),
    }
}

fn time(spec: &JobSpec, usages: &[Usage]) -> Stat {
    let asked = spec.time_limit_ms;
    let (peak, mean) = peak_and_mean(usages, |usage| usage.wall_ms);
    let advice = if spec.time_min_ms == 0 && is_wasted(asked, peak) {
        "with a shorter --time, the job may start sooner".to_owned()
    } else {
        String::new()
    };
    Stat {
        what: "time",
        asked,
        peak,
        mean,
        advice,
        show: display::span,
    }
}

fn text(stats: &[Stat], measured: usize, elements: usize) -> String {
    let mut lines = vec![format!(
        "{:<8} {:>10} {:>10} {:>10}",
        "", "ASKED", "PEAK", "MEAN"
    )];
    for stat in stats {
        let [asked, peak, mean] = [stat.asked, stat.peak, stat.mean]
            .map(|amount| view::non_zero(amount).map_or_else(|| "-".to_owned(), stat.show));
        let line = format!(
            "{:<8} {asked:>10} {peak:>10} {mean:>10}  {}",
            stat.what, stat.advice
        );
        lines.push(line.trim_end().to_owned());
    }
    if elements > 1 {
        lines.push(format!(
            "values are per element; {measured} of {elements} are measured"
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_asked_for_in_vain_is_named_with_what_would_do() {
        let spec = JobSpec {
            shape: Some(Shape {
                cpu_milli: 8_000,
                memory_bytes: 32 << 30,
                ..Shape::default()
            }),
            time_limit_ms: 4 * 3_600_000,
            ..JobSpec::default()
        };
        let used = |cpu_ms, memory_peak_bytes| Element {
            usage: Some(Usage {
                cpu_ms,
                memory_peak_bytes,
                wall_ms: 1_000_000,
            }),
            ..Element::default()
        };
        let elements = [used(7_900_000, 9 << 30), used(7_100_000, 3 << 30)];
        let stats = measure(&spec, &elements);
        assert_eq!((stats[0].peak, stats[0].mean), (7_900, 7_500));
        assert_eq!(stats[0].advice, "");
        assert_eq!(stats[1].advice, "try --memory 12GiB");
        assert_eq!(
            stats[2].advice,
            "with a shorter --time, the job may start sooner"
        );
        let text = text(&stats, 2, 3);
        assert!(text.contains("2 of 3 are measured"), "{text}");

        let spec = JobSpec {
            slurm: Some(Default::default()),
            ..spec
        };
        let stats = measure(&spec, &[used(1_500_000, 9 << 30)]);
        assert_eq!(stats[0].advice, "try 2 CPUs per node");
        assert_eq!(stats[1].advice, "try 12G per node");
    }

    #[test]
    fn setup_time_does_not_inflate_the_cpu_use_of_a_short_run() {
        let usage = Usage {
            cpu_ms: 3,
            wall_ms: 1,
            ..Usage::default()
        };
        assert!(cpu(&Shape::default(), &[usage], false).peak <= 1000);
    }
}
