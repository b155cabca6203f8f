//! Tells performance cores from efficiency cores, from the same sysfs files as hwloc's CPU kinds.
//!
//! Intel's hybrid processors have one performance monitoring unit per kind. Elsewhere the CPUs are
//! ordered by speed and split at the widest gap.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::topology::CoreKind;

use super::{DIRECTORY, Files, optional_list};

const INTEL_PMUS: [(&str, CoreKind); 3] = [
    ("cpu_core", CoreKind::Performance),
    ("cpu_atom", CoreKind::Efficient),
    ("cpu_lowpower", CoreKind::Efficient),
];

/// Measures of a CPU's speed, the most reliable first.
const SPEEDS: [&str; 3] = [
    "cpu_capacity",
    "cpufreq/base_frequency",
    "cpufreq/cpuinfo_max_freq",
];

/// Cores of one design differ in speed by up to this much, since the best ones boost higher.
const TOLERANCE_PERCENT: u64 = 10;

/// The implementer and part number in ARM's Main ID Register.
const MIDR_DESIGN: u64 = 0xff00_fff0;

/// The kind of each CPU; empty if all are alike.
pub(super) fn read(files: &Files, online: &BTreeSet<u32>) -> BTreeMap<u32, CoreKind> {
    let mut kinds = BTreeMap::new();
    for (pmu, kind) in INTEL_PMUS {
        let cpus = optional_list(files, &format!("sys/devices/{pmu}/cpus"));
        kinds.extend(cpus.into_iter().map(|cpu| (cpu, kind)));
    }
    if !kinds.is_empty() {
        return kinds;
    }
    let designs: Option<Vec<u64>> = online.iter().map(|cpu| arm_design(files, *cpu)).collect();
    let by_speed = SPEEDS.iter().find_map(|file| {
        let speed = |cpu| files.number(&format!("{DIRECTORY}/cpu{cpu}/{file}"));
        let speeds: Vec<u64> = online.iter().map(speed).collect::<Option<_>>()?;
        match &designs {
            Some(designs) => split(&slowest_of_design(designs, &speeds), 0),
            None => split(&speeds, TOLERANCE_PERCENT),
        }
    });
    online
        .iter()
        .copied()
        .zip(by_speed.unwrap_or_default())
        .collect()
}

fn arm_design(files: &Files, cpu: u32) -> Option<u64> {
    let text = files
        .read(&format!(
            "{DIRECTORY}/cpu{cpu}/regs/identification/midr_el1"
        ))
        .ok()?;
    let midr = u64::from_str_radix(text.trim().trim_start_matches("0x"), 16).ok()?;
    Some(midr & MIDR_DESIGN)
}

/// Gives all CPUs of one design the same speed, so that they are of one kind.
fn slowest_of_design(designs: &[u64], speeds: &[u64]) -> Vec<u64> {
    let slowest = |design| {
        let same_design = designs
            .iter()
            .zip(speeds)
            .filter(|(other, _)| *other == design);
        same_design.map(|(_, speed)| *speed).min()
    };
    designs.iter().filter_map(slowest).collect()
}

/// The kind for each speed, or `None` if no gap exceeds the tolerance.
fn split(speeds: &[u64], tolerance_percent: u64) -> Option<Vec<CoreKind>> {
    let steps: BTreeSet<u64> = speeds.iter().copied().collect();
    let gaps = steps
        .iter()
        .zip(steps.iter().skip(1))
        .filter_map(|(slow, fast)| {
            Some((
                fast.abs_diff(*slow)
                    .saturating_mul(100)
                    .checked_div(*slow)?,
                *fast,
            ))
        });
    let (_, fast) = gaps.max().filter(|(gap, _)| *gap > tolerance_percent)?;
    let kind = |speed: &u64| {
        if *speed < fast {
            CoreKind::Efficient
        } else {
            CoreKind::Performance
        }
    };
    Some(speeds.iter().map(kind).collect())
}
