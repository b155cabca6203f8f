//! Compares a job's usage with its request, and suggests smaller requests.

use mete_jobs::submit::values::exact_size;
use mete_model::{Bytes, MilliCpu};
use mete_proto::batch::v1::{Element, JobSpec};
use mete_proto::convert::read_status_details;
use mete_proto::types::v1::{Shape, Usage};

use crate::output::display;

/// Suggest a smaller request when peak usage is below this percentage of it.
const UNDERUSE_PERCENT: u64 = 50;

/// Suggested memory sizes are multiples of this.
const MEMORY_STEP: u64 = 64 << 20;

/// CPU time includes a task's setup and wall time does not, which distorts shorter runs.
const MIN_WALL_MS: u64 = 100;

/// The per-element request, peak and mean of one resource.
#[derive(Debug)]
pub struct Stat {
    /// The resource's name.
    pub what: &'static str,
    /// The requested amount.
    pub asked: u64,
    /// The highest usage of any element.
    pub peak: u64,
    /// The mean over all elements.
    pub mean: u64,
    /// A suggestion; empty if there is none.
    pub advice: String,
    /// Formats an amount.
    pub show: fn(u64) -> String,
}

/// One row for each measured resource.
pub fn measure(spec: &JobSpec, elements: &[Element]) -> Vec<Stat> {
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
    stats.extend(stalls(elements));
    stats
}

/// The rows for stall times, if any element's node measured them.
fn stalls(elements: &[Element]) -> Vec<Stat> {
    let stalls = Vec::from_iter(elements.iter().filter_map(|it| it.details.as_ref()?.stalls));
    if stalls.is_empty() {
        return Vec::new();
    }
    let stat = |what, read| {
        let (peak, mean) = peak_and_mean(&stalls, read);
        Stat {
            what,
            asked: 0,
            peak,
            mean,
            advice: String::new(),
            show: display::span,
        }
    };
    vec![
        stat("cpu_stall", |it| it.cpu_ms),
        stat("mem_stall", |it| it.memory_ms),
        stat("io_stall", |it| it.io_ms),
    ]
}

/// The rows for GPU utilization and memory, as far as they were measured.
fn gpu(elements: &[Element]) -> impl Iterator<Item = Stat> {
    let usages = elements
        .iter()
        .filter_map(|it| read_status_details(it.details.as_deref()).gpu_usage);
    let stat = |what, requested, pairs: Vec<(u64, u64)>, show: fn(u64) -> String| {
        (!pairs.is_empty()).then(|| Stat {
            what,
            asked: requested,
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

fn is_wasted(requested: u64, peak: u64) -> bool {
    peak > 0 && peak.saturating_mul(100) < requested.saturating_mul(UNDERUSE_PERCENT)
}

fn cpu(shape: &Shape, usages: &[Usage], is_slurm: bool) -> Stat {
    let cores = u64::from(shape.cores).saturating_mul(1000);
    let requested = shape.cpu_milli.max(cores);
    // Thousandths of a CPU, over the whole run.
    let busy = |usage: &Usage| usage.cpu_ms.saturating_mul(1000) / usage.wall_ms.max(MIN_WALL_MS);
    let (peak, mean) = peak_and_mean(usages, busy);
    let smallest = if is_slurm { 1000 } else { 500 };
    let advice = if !is_wasted(requested, peak) || requested <= smallest {
        String::new()
    } else if is_slurm {
        format!(
            "try {} per node",
            display::count(peak.div_ceil(1000), "CPU")
        )
    } else if shape.cores > 0 {
        format!("try --cores {}", peak.div_ceil(1000).max(1))
    } else {
        let suggested = MilliCpu(peak.div_ceil(100).saturating_mul(100));
        format!("try --cpus {suggested}")
    };
    Stat {
        what: "cpu",
        asked: requested,
        peak,
        mean,
        advice,
        show: |milli| MilliCpu(milli).to_string(),
    }
}

fn memory(shape: &Shape, usages: &[Usage], is_slurm: bool) -> Stat {
    let requested = shape.memory_bytes;
    let (peak, mean) = peak_and_mean(usages, |usage| usage.memory_peak_bytes);
    let advice = if is_wasted(requested, peak) && requested > MEMORY_STEP {
        // A third above what was needed, since the next input may be larger.
        let suggested = peak.saturating_add(peak / 3).div_ceil(MEMORY_STEP);
        let suggested = exact_size(suggested.saturating_mul(MEMORY_STEP));
        if is_slurm {
            format!("try {} per node", suggested.trim_end_matches("iB"))
        } else {
            format!("try --memory {suggested}")
        }
    } else {
        String::new()
    };
    Stat {
        what: "memory",
        asked: requested,
        peak,
        mean,
        advice,
        show: |bytes| Bytes(bytes).to_string(),
    }
}

fn time(spec: &JobSpec, usages: &[Usage]) -> Stat {
    let requested = spec.time_limit_ms;
    let (peak, mean) = peak_and_mean(usages, |usage| usage.wall_ms);
    let advice = if spec.time_min_ms == 0 && is_wasted(requested, peak) {
        "with a shorter --time, the job may start sooner".to_owned()
    } else {
        String::new()
    };
    Stat {
        what: "time",
        asked: requested,
        peak,
        mean,
        advice,
        show: display::span,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_runs_do_not_inflate_cpu() {
        let usage = Usage {
            cpu_ms: 3,
            wall_ms: 1,
            ..Usage::default()
        };
        assert!(cpu(&Shape::default(), &[usage], false).peak <= 1000);
    }
}
