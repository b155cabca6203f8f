//! Pod cgroups as systemd slices, for container runtimes that use the systemd cgroup driver.
//!
//! Such a runtime starts each container as a scope, whose parent must be a slice. systemd rewrites
//! the control files of both from the units' properties at every reload, so [`SliceFiles`] sets the
//! property along with each file. The slices nest like the agent's other cgroups:
//!
//! ```text
//! mete.slice/mete-<hash of agent>.slice/[…-shared.slice/]…-<group>.slice/…-<run>.slice
//! ```

use std::io;
use std::path::{Path, PathBuf};

use super::systemd::{self, SLICE};
use super::{CgroupFiles, Instruction, KernelFiles, Names};

/// Where systemd mounts cgroup v2 if it uses no v1.
pub(super) const MOUNT: &str = "/sys/fs/cgroup";
/// Where `systemctl set-property --runtime` keeps a unit's properties.
const DROP_INS: &str = "/run/systemd/system.control";
/// Stands for a dash, which separates levels. With `\x2d`, a run's name could get too long.
const DASH: &str = "..";

/// Whether this host runs systemd with cgroup v2 only.
pub(crate) fn are_supported() -> bool {
    Path::new("/run/systemd/system").is_dir() && Path::new(MOUNT).join("cgroup.procs").exists()
}

/// Whether systemd is about to stop the slice of all tasks.
pub(crate) fn is_stopping() -> bool {
    // The columns are the job's id, unit, type and state.
    let jobs = crate::tool::output(std::process::Command::new("systemctl").args([
        "list-jobs",
        "--no-legend",
        SLICE,
    ]));
    jobs.is_ok_and(|jobs| {
        String::from_utf8_lossy(&jobs.stdout)
            .split_whitespace()
            .nth(2)
            == Some("stop")
    })
}

/// The slice that holds an agent's pods.
pub(super) fn top(agent: &str) -> PathBuf {
    let hash = format!("{:08x}", crc32c::crc32c(agent.as_bytes()));
    child(&Path::new(MOUNT).join(SLICE), &hash)
}

pub(super) fn child(parent: &Path, name: &str) -> PathBuf {
    let prefix = parent.file_stem().unwrap_or_default().display();
    parent.join(format!("{prefix}-{}.slice", name.replace('-', DASH)))
}

/// The name that [`child`] was given, if `cgroup` is such a slice.
pub(super) fn name(cgroup: &Path) -> Option<String> {
    let (_, last) = slice_unit(cgroup)?
        .strip_suffix(".slice")?
        .rsplit_once('-')?;
    Some(last.replace(DASH, "-"))
}

fn slice_unit(cgroup: &Path) -> Option<&str> {
    let unit = cgroup.file_name()?.to_str()?;
    (unit.starts_with("mete-") && unit.ends_with(".slice")).then_some(unit)
}

/// The unit property from which systemd writes this value to a control file.
fn property(file: &str, value: &str) -> Option<String> {
    let name = match file {
        "cpu.max" => {
            let (quota, period) = value.split_once(' ')?;
            let permille = (quota.parse::<u64>().ok()? * 1000).checked_div(period.parse().ok()?)?;
            return Some(format!("CPUQuota={}.{}%", permille / 10, permille % 10));
        }
        "cpu.weight" => "CPUWeight",
        "cpuset.cpus" => "AllowedCPUs",
        "cpuset.mems" => "AllowedMemoryNodes",
        "io.weight" => "IOWeight",
        "memory.max" => "MemoryMax",
        "memory.swap.max" => "MemorySwapMax",
        "pids.max" => "TasksMax",
        _ => return None,
    };
    Some(format!("{name}={value}"))
}

fn set_properties(unit: &str, properties: &str) -> io::Result<()> {
    let args = ["set-property", "--runtime", unit].into_iter();
    systemd::run("systemctl", args.chain(properties.split_whitespace()))
}

/// Makes systemd keep a value that was written to a control file of any unit's cgroup.
pub(super) fn keep_setting(cgroup: &Path, file: &str, value: &str) {
    let unit = cgroup.file_name().unwrap_or_default().to_string_lossy();
    if let Some(property) = property(file, value).filter(|_| cgroup.exists() && are_supported()) {
        if let Err(error) = set_properties(&unit, &property) {
            tracing::warn!(%unit, %error, "cannot set {property}; a reload of systemd resets it");
        }
        // systemd may have applied the previous value in between.
        let _reconciled_later = KernelFiles.write(&cgroup.join(file), value);
    }
}

/// The real cgroupfs, in which changes at and below the slice `top` also go through systemd.
#[derive(Debug)]
pub(super) struct SliceFiles {
    pub(super) top: PathBuf,
}

impl SliceFiles {
    fn slice<'a>(&self, cgroup: &'a Path) -> Option<&'a str> {
        slice_unit(cgroup).filter(|_| cgroup.starts_with(&self.top))
    }
}

impl CgroupFiles for SliceFiles {
    fn write(&self, path: &Path, value: &str) -> io::Result<()> {
        KernelFiles.write(path, value)?;
        let Some(cgroup) = path.parent().filter(|it| it.starts_with(&self.top)) else {
            return Ok(());
        };
        let [unit, file] = [cgroup, path].map(|it| it.file_name().unwrap_or_default());
        let Some(property) = property(&file.to_string_lossy(), value) else {
            return Ok(());
        };
        match set_properties(&unit.to_string_lossy(), &property) {
            // A scope exists only while its container runs.
            Err(_) if slice_unit(cgroup).is_none() => Ok(()),
            // systemd may have applied the previous value in between.
            set => set.and_then(|()| KernelFiles.write(path, value)),
        }
    }

    fn open(&self, path: &Path) -> Option<std::fs::File> {
        let is_plain = !path.starts_with(&self.top);
        is_plain.then(|| KernelFiles.open(path)).flatten()
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        let Some(unit) = self.slice(path).filter(|_| !path.exists()) else {
            return KernelFiles.make_directory(path);
        };
        // systemd keeps a controller enabled only for a unit that has one of its properties.
        let nodes = self.read(&Path::new(MOUNT).join("cpuset.mems.effective"));
        let properties = format!(
            "CPUWeight=100 MemoryAccounting=yes TasksAccounting=yes IOAccounting=yes \
             AllowedMemoryNodes={}",
            nodes.unwrap_or_default()
        );
        set_properties(unit, &properties)?;
        systemd::run("systemctl", ["start", unit])
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        // First, because the kernel refuses if processes are left, whereas systemd would kill them.
        let removed = KernelFiles.remove_directory(path);
        if let Some(unit) = self
            .slice(path)
            .filter(|_| removed.is_ok() || !path.exists())
        {
            let drop_ins = Path::new(DROP_INS).join(format!("{unit}.d"));
            if removed.is_ok() || drop_ins.exists() {
                systemd::run("systemctl", ["stop", unit])?;
                // `systemctl revert` would reload every unit.
                std::fs::remove_dir_all(drop_ins)?;
            }
        }
        removed
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        KernelFiles.read(path)
    }

    fn names(&self, path: &Path) -> io::Result<Names> {
        KernelFiles.names(path)
    }

    fn device_program(&self, group: &Path) -> io::Result<Option<String>> {
        KernelFiles.device_program(group)
    }

    fn set_device_program(
        &self,
        group: &Path,
        name: &str,
        program: &[Instruction],
    ) -> io::Result<()> {
        KernelFiles.set_device_program(group, name, program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_name::RunName;

    #[test]
    fn run_names_round_trip_through_units() {
        for task in ["", "a-b.c", "-.-", &"-".repeat(300)] {
            let run = RunName::for_run("batch", task, u32::MAX);
            let group = child(&child(&top("n1"), "shared"), run.as_str());
            let pod = child(&group, "containers");
            let unit = slice_unit(&pod).expect("a slice");
            assert!(unit.len() < 250 && unit.matches('-').count() == 4, "{unit}");
            assert_eq!(name(&group).as_deref(), Some(run.as_str()));
        }
    }
}
