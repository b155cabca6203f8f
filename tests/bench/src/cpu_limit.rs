//! Limits a process's CPU time with the kernel's bandwidth control, on cgroup v1 or v2.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The kernel's default period, in microseconds.
const PERIOD: u32 = 100_000;

/// The limit ends when this is dropped.
#[derive(Debug)]
pub(super) struct CpuLimit {
    group: PathBuf,
    original: PathBuf,
    pid: String,
}

impl CpuLimit {
    pub(super) fn apply(pid: u32, percent: u32) -> io::Result<Self> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let group_of = |controller: &str| {
            let mut lines = groups
                .lines()
                .filter_map(|it| it.split_once(':')?.1.split_once(":/"));
            lines
                .find(|it| it.0.split(',').any(|it| it == controller))
                .map(|it| it.1)
        };
        let (root, file, original) = match group_of("cpu") {
            Some(group) => ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", group),
            None => (
                "/sys/fs/cgroup",
                "cpu.max",
                group_of("").unwrap_or_default(),
            ),
        };
        let limit = Self {
            group: Path::new(root).join(format!("mete-bench-{pid}")),
            original: Path::new(root).join(original),
            pid: pid.to_string(),
        };
        fs::create_dir(&limit.group)?;
        fs::write(limit.group.join(file), (PERIOD / 100 * percent).to_string())?;
        fs::write(limit.group.join("cgroup.procs"), &limit.pid)?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        let _has_exited = fs::write(self.original.join("cgroup.procs"), &self.pid);
        let _was_not_created = fs::remove_dir(&self.group);
    }
}
