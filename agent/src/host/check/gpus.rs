//! The GPU rows of `mete agent check`.

use std::collections::BTreeMap;

use super::{Outcome, Row};
use crate::config::Config;
use crate::device::access::hidden_interconnects;
use crate::device::gpu::Discovery;
use crate::device::{Devices, with_numa_nodes};

const NAME: &str = "gpus";

pub(super) fn rows(config: &Config) -> Vec<Row> {
    let settings = &config.device_settings;
    let fixed = with_numa_nodes(&config.devices, &settings.parts, &config.roots.sysfs);
    let discovery = Discovery::start(config.gpu_setup(), None, false);
    let devices = Devices::with_gpus(settings.clone(), fixed, &[], discovery);
    let mut counts = BTreeMap::<String, usize>::new();
    for gpu in devices.gpus().iter().filter(|it| !it.is_split) {
        let kind = format!(
            "{} (gpu/{}, {} MiB)",
            gpu.product,
            gpu.model,
            gpu.memory_bytes >> 20
        );
        *counts.entry(kind).or_default() += 1;
    }
    let merged = devices.merged();
    let found = counts
        .iter()
        .map(|(kind, count)| format!("{count} x {kind}"));
    let withheld = merged
        .withheld
        .iter()
        .map(|(why, count)| format!("{count} not offered: {why}"));
    let mut rows: Vec<Row> = found
        .chain(withheld)
        .map(|fact| Row::new(NAME, Outcome::Ok, fact, ""))
        .collect();
    let fix = "compare with nvidia-smi or amd-smi, and read the kernel log";
    rows.extend(
        merged
            .problems
            .iter()
            .map(|it| Row::new(NAME, Outcome::Warn, it, fix)),
    );
    if rows.is_empty() {
        let fact = if settings.gpus.is_off() {
            "discovery is off"
        } else {
            "none found"
        };
        rows.push(Row::new(NAME, Outcome::Ok, fact, ""));
    }
    let hidden = hidden_interconnects(settings);
    rows.extend(hidden.iter().map(|(path, setting)| {
        let fact = format!("tasks cannot open {}", path.display());
        let fix = format!("if MPI or NCCL needs it, add it to {setting}");
        Row::new(NAME, Outcome::Warn, fact, &fix)
    }));
    rows
}
