//! Translates a run's limits into the control files and values of cgroup v1 and v2.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use mete_model::task::DiskIo;

use super::devices::DeviceRule;
use super::files::{CgroupFiles, ControlFile};
use super::pages::PageSize;
use super::{Controller, DiskLimit, IsolateError, cpuset};
use crate::cpu_list::format_list;

/// The files that limit huge pages in use and huge page reservations.
pub(super) const PAGES_V1: [&str; 2] = ["limit_in_bytes", "rsvd.limit_in_bytes"];
pub(super) const PAGES_V2: [&str; 2] = ["max", "rsvd.max"];
const PERIOD_US: u64 = 100_000;
/// The kernel refuses a quota below 1 ms, which is 10 mCPU of the period.
const MIN_QUOTA_MILLI: u64 = 10;

/// More than any machine has, and less than the kernel refuses.
const MAX_QUOTA_MILLI: u64 = 1_000_000_000;

/// The smallest memory limit under which a process can start, in bytes. On x86-64 the smallest libc
/// program fails at 384 KiB.
pub const MIN_MEMORY: u64 = 512 << 10;

/// The limits that the kernel enforces for one run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    /// The CPU weight in milli-CPUs; 0 means the kernel's minimum.
    pub cpu_milli: u64,
    /// The CPU quota in milli-CPUs. Never together with `cores`.
    pub cpu_limit_milli: Option<u64>,
    /// The memory limit in bytes, rounded up to whole pages.
    pub memory_bytes: Option<u64>,
    /// The granted memory in bytes, if it may differ from the limit.
    pub memory_request: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids: Option<u64>,
    /// Named logical CPUs; empty: the shared set.
    pub cores: Vec<u32>,
    /// For a pod with `cores`: some of its containers run on the shared set.
    pub also_shares: bool,
    /// NUMA nodes on which its memory or huge pages are charged; empty: none in particular.
    pub mems: Vec<u32>,
    /// Huge page counts by page size in bytes. Other sizes are limited to zero.
    pub pages: BTreeMap<u64, u64>,
    /// Device nodes that it may open in addition to the default ones.
    pub devices: Vec<DeviceRule>,
    /// The disk quota, which the file system enforces.
    pub disk: Option<DiskLimit>,
    /// It runs job steps, so the kernel kills only one process when memory runs out.
    pub has_steps: bool,
    /// Its weight and limits on local disks.
    pub io: DiskIo,
}

impl Limits {
    /// The limits to write to an existing task cgroup, whose CPUs and memory nodes depend on the
    /// other task cgroups and are written separately.
    pub(super) fn without_cpuset(&self) -> Self {
        Self {
            // Keeps `cores` out of `cpuset.cpus`, while they still rule out a CPU quota.
            also_shares: true,
            mems: Vec::new(),
            ..self.clone()
        }
    }
}

/// An agent's share of the machine, as limits on its top cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartLimits {
    /// The CPU quota of all tasks together, in milli-CPUs. Never together with `cores`.
    pub cpu_milli: Option<u64>,
    /// Only these logical CPUs; empty: all.
    pub cores: Vec<u32>,
    /// The memory limit in bytes.
    pub memory_bytes: Option<u64>,
}

/// A control file whose value differs from the desired one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The path.
    pub path: PathBuf,
    /// The desired value.
    pub wanted: String,
    /// The actual value.
    pub found: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            path,
            wanted,
            found,
        } = self;
        write!(
            formatter,
            "{} contains {found:?} instead of {wanted:?}",
            path.display()
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Setting {
    pub(super) controller: Controller,
    pub(super) file: Cow<'static, str>,
    pub(super) value: String,
    /// Absent on some kernels without harm.
    pub(super) optional: bool,
}

impl Setting {
    pub(super) fn new(
        controller: Controller,
        file: impl Into<Cow<'static, str>>,
        value: impl Into<String>,
    ) -> Self {
        Self {
            controller,
            file: file.into(),
            value: value.into(),
            optional: false,
        }
    }

    fn optional(
        controller: Controller,
        file: impl Into<Cow<'static, str>>,
        value: impl Into<String>,
    ) -> Self {
        Self {
            optional: true,
            ..Self::new(controller, file, value)
        }
    }
}

/// `cpu.shares`: 1 core = 1024.
pub(super) fn shares(cpu_milli: u64) -> u64 {
    (u128::from(cpu_milli) * 1024 / 1000)
        .clamp(2, 262_144)
        .try_into()
        .unwrap_or(262_144)
}

/// `cpu.weight`: 1 core = 100.
pub(super) fn weight(cpu_milli: u64) -> u64 {
    (cpu_milli / 10).clamp(1, 10_000)
}

pub(super) fn quota_us(cpu_milli: u64) -> u64 {
    cpu_milli
        .clamp(MIN_QUOTA_MILLI, MAX_QUOTA_MILLI)
        .saturating_mul(PERIOD_US / 1000)
}

fn whole_pages(bytes: u64) -> u64 {
    let page = u64::try_from(rustix::param::page_size()).unwrap_or(4096);
    bytes.div_ceil(page).saturating_mul(page)
}

/// The settings of a v1 task cgroup. The weight is set on its parent.
pub(super) fn task_v1(limits: &Limits, sizes: &[PageSize]) -> Vec<Setting> {
    let mut settings = quota_v1(limits.cpu_limit_milli.filter(|_| limits.cores.is_empty()));
    settings.extend(memory_v1(limits.memory_bytes));
    settings.extend(pids(limits.pids));
    settings.extend(cpuset(limits));
    settings.extend(pages(limits, sizes, PAGES_V1));
    settings
}

/// The settings of a v2 task cgroup. The weight is set on its parent.
pub(super) fn task_v2(limits: &Limits, sizes: &[PageSize]) -> Vec<Setting> {
    let mut settings = quota_v2(limits.cpu_limit_milli.filter(|_| limits.cores.is_empty()));
    settings.extend(memory_v2(limits.memory_bytes));
    if limits.memory_bytes.is_some() && !limits.has_steps {
        settings.push(Setting::optional(
            Controller::Memory,
            "memory.oom.group",
            "1",
        ));
    }
    settings.extend(pids(limits.pids));
    settings.extend(cpuset(limits));
    settings.extend(pages(limits, sizes, PAGES_V2));
    settings
}

pub(super) fn group_v1(limits: &Limits) -> Vec<Setting> {
    let value = shares(limits.cpu_milli).to_string();
    vec![Setting::new(Controller::Cpu, "cpu.shares", value)]
}

pub(super) fn group_v2(limits: &Limits) -> Vec<Setting> {
    let value = weight(limits.cpu_milli).to_string();
    vec![Setting::new(Controller::Cpu, "cpu.weight", value)]
}

/// The settings of the agent's v1 top cgroup. `v1.rs` fills its cpuset, which must not be empty.
pub(super) fn top_v1(part: &PartLimits) -> Vec<Setting> {
    let mut settings = quota_v1(part.cpu_milli.filter(|_| part.cores.is_empty()));
    settings.extend(memory_v1(part.memory_bytes));
    settings
}

pub(super) fn top_v2(part: &PartLimits) -> Vec<Setting> {
    let mut settings = quota_v2(part.cpu_milli.filter(|_| part.cores.is_empty()));
    settings.extend(memory_v2(part.memory_bytes));
    if !part.cores.is_empty() {
        settings.push(Setting::new(
            Controller::Cpuset,
            "cpuset.cpus",
            format_list(&part.cores),
        ));
    }
    settings
}

fn quota_v1(cpu_milli: Option<u64>) -> Vec<Setting> {
    let Some(quota) = cpu_milli.map(quota_us) else {
        return Vec::new();
    };
    vec![
        Setting::new(Controller::Cpu, "cpu.cfs_period_us", PERIOD_US.to_string()),
        Setting::new(Controller::Cpu, "cpu.cfs_quota_us", quota.to_string()),
    ]
}

fn quota_v2(cpu_milli: Option<u64>) -> Vec<Setting> {
    let value = cpu_milli.map(|milli| format!("{} {PERIOD_US}", quota_us(milli)));
    Vec::from_iter(value.map(|value| Setting::new(Controller::Cpu, "cpu.max", value)))
}

fn memory_v1(bytes: Option<u64>) -> Vec<Setting> {
    let Some(bytes) = bytes.map(whole_pages) else {
        return Vec::new();
    };
    let value = bytes.to_string();
    // The memory+swap limit may never be below the memory limit, so a new cgroup needs this order.
    vec![
        Setting::new(Controller::Memory, "memory.limit_in_bytes", value.clone()),
        Setting::optional(Controller::Memory, "memory.memsw.limit_in_bytes", value),
    ]
}

/// Applies the settings that belong to `controllers`, and returns the differences.
pub(super) fn apply_all(
    files: &dyn CgroupFiles,
    directory: &Path,
    settings: &[Setting],
    controllers: &[Controller],
) -> Result<Vec<Difference>, IsolateError> {
    let mut found = Vec::new();
    for setting in settings {
        if controllers.contains(&setting.controller) {
            found.extend(apply(files, directory, setting)?);
        }
    }
    Ok(found)
}

/// Raises the memory+swap limit first, because the memory limit may never exceed it.
pub(super) fn raise_swap_v1(
    files: &dyn CgroupFiles,
    directory: &Path,
    limits: &Limits,
) -> Result<Option<Difference>, IsolateError> {
    let Some(with_swap) = memory_v1(limits.memory_bytes).pop() else {
        return Ok(None);
    };
    let held = files.read(&directory.join(&*with_swap.file)).ok();
    match held.and_then(|text| text.trim().parse::<u64>().ok()) {
        Some(held) if Some(held) < limits.memory_bytes => apply(files, directory, &with_swap),
        Some(_) | None => Ok(None),
    }
}

fn memory_v2(bytes: Option<u64>) -> Vec<Setting> {
    let Some(bytes) = bytes.map(whole_pages) else {
        return Vec::new();
    };
    vec![
        Setting::new(Controller::Memory, "memory.max", bytes.to_string()),
        Setting::optional(Controller::Memory, "memory.swap.max", "0"),
    ]
}

fn pids(max: Option<u64>) -> Vec<Setting> {
    max.map(|max| Setting::new(Controller::Pids, "pids.max", max.to_string()))
        .into_iter()
        .collect()
}

fn cpuset(limits: &Limits) -> Vec<Setting> {
    // A pod that also uses shared CPUs has a cpuset that follows the shared set.
    let cores = if limits.also_shares {
        &Vec::new()
    } else {
        &limits.cores
    };
    let named = [("cpuset.mems", &limits.mems), ("cpuset.cpus", cores)];
    named
        .into_iter()
        .filter(|(_, numbers)| !numbers.is_empty())
        .map(|(file, numbers)| Setting::new(Controller::Cpuset, file, format_list(numbers)))
        .collect()
}

/// Limits both usage and reservations for every page size, to zero where none were granted.
pub(super) fn pages(limits: &Limits, sizes: &[PageSize], files: [&str; 2]) -> Vec<Setting> {
    let [used, reserved] = files;
    let mut settings = Vec::new();
    for size in sizes {
        let count = limits.pages.get(&size.bytes).copied().unwrap_or(0);
        let value = count.saturating_mul(size.bytes).to_string();
        let name = |file| format!("hugetlb.{}.{file}", size.name);
        let controller = Controller::Hugetlb;
        settings.push(Setting::new(controller, name(used), value.clone()));
        settings.push(Setting::optional(controller, name(reserved), value));
    }
    settings
}

/// Writes a setting if it differs and verifies it. Returns the difference that was found.
pub(super) fn apply(
    files: &dyn CgroupFiles,
    directory: &Path,
    setting: &Setting,
) -> Result<Option<Difference>, IsolateError> {
    let path = directory.join(&*setting.file);
    let file = ControlFile::open(files, &path);
    let before = match file.read() {
        Ok(found) if found == setting.value => return Ok(None),
        Ok(found) => found,
        Err(error) if setting.optional && error.is_missing() => return Ok(None),
        Err(error) => return Err(error),
    };
    file.write(&setting.value)?;
    let after = file.read()?;
    let difference = |found| Difference {
        path: path.clone(),
        wanted: setting.value.clone(),
        found,
    };
    if after == setting.value {
        Ok(Some(difference(before)))
    } else {
        Err(IsolateError::NotTaken(difference(after)))
    }
}

/// Writes each directory's CPUs, skipping empty sets and deleted cgroups.
pub(super) fn write_cpus<'a>(
    files: &dyn CgroupFiles,
    sets: impl Iterator<Item = (PathBuf, &'a BTreeSet<u32>)>,
) -> Result<Vec<Difference>, IsolateError> {
    let mut found = Vec::new();
    for (directory, cpus) in sets {
        found.extend(cpuset::write(files, &directory, cpuset::CPUS, cpus)?);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_mapping_is_monotonic_and_in_range() {
        let (mut share, mut relative, mut quota) = (0, 0, 0);
        for milli in 1..=256_000 {
            assert!(
                shares(milli) >= share && (2..=262_144).contains(&shares(milli)),
                "{milli}"
            );
            assert!(
                weight(milli) >= relative && (1..=10_000).contains(&weight(milli)),
                "{milli}"
            );
            assert!(
                quota_us(milli) >= quota && quota_us(milli) >= 1_000,
                "{milli}"
            );
            (share, relative, quota) = (shares(milli), weight(milli), quota_us(milli));
        }
        assert_eq!(
            (shares(1000), weight(1000), quota_us(1000)),
            (1024, 100, 100_000)
        );
    }

    #[test]
    fn huge_amounts_saturate() {
        assert_eq!(shares(u64::MAX), 262_144);
        assert_eq!(weight(u64::MAX), 10_000);
        assert_eq!(quota_us(u64::MAX), 100_000_000_000);
    }

    #[test]
    fn exclusive_cores_get_no_quota() {
        let limits = Limits {
            cpu_limit_milli: Some(500),
            cores: vec![1, 2],
            ..Limits::default()
        };

        let files: Vec<_> = task_v1(&limits, &[])
            .into_iter()
            .map(|setting| setting.file)
            .collect();
        assert_eq!(files, ["cpuset.cpus"]);
        let files: Vec<_> = task_v2(&limits, &[])
            .into_iter()
            .map(|setting| setting.file)
            .collect();
        assert_eq!(files, ["cpuset.cpus"]);
    }
}
