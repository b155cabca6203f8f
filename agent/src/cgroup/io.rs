//! Writes a task's I/O weight and limits to its cgroup. A task with the defaults costs no file access.
//!
//! The kernel limits I/O per block device, and a task may use any of them. So a limit is written for
//! every whole device, stacked ones too: it then holds for an LVM volume or a RAID array as well as
//! for each disk below, whatever file system is on top.
//!
//! A weight acts only on a disk that has iocost or BFQ; see `fairness`.

use std::path::{Path, PathBuf};

use mete_model::task::DiskIo;

use super::files::{self, CgroupFiles};
use super::{
    Controller, Difference, IsolateError, Isolation, Limits, PodCgroup, TaskCgroup, cpuset,
    group_above,
};

mod disks;
mod fairness;

/// iocost's and BFQ's. Each exists only if the kernel has loaded that policy.
const WEIGHTS_V2: [&str; 2] = ["io.weight", "io.bfq.weight"];
const WEIGHTS_V1: [&str; 1] = ["blkio.bfq.weight"];

const LIMITS_V2: &str = "io.max";
/// In the order of [`rates`].
const LIMITS_V1: [&str; 4] = [
    "blkio.throttle.read_bps_device",
    "blkio.throttle.write_bps_device",
    "blkio.throttle.read_iops_device",
    "blkio.throttle.write_iops_device",
];

/// More than any disk does, and too little to overflow the kernel's arithmetic.
const MAX_BPS: u64 = 1 << 40;
const MAX_IOPS: u32 = 1 << 27;

/// Bytes read and written, then read and write operations; 0 = no limit.
fn rates(io: &DiskIo) -> [u64; 4] {
    let [read_iops, write_iops] = [io.read_iops, io.write_iops].map(|it| it.min(MAX_IOPS).into());
    let [read_bps, write_bps] = [io.read_bps, io.write_bps].map(|it| it.min(MAX_BPS));
    [read_bps, write_bps, read_iops, write_iops]
}

/// What follows the device number in `io.max`, as the kernel prints it.
fn max_value(io: &DiskIo) -> String {
    let [rbps, wbps, riops, wiops] = rates(io).map(|rate| match rate {
        0 => "max".to_owned(),
        rate => rate.to_string(),
    });
    format!("rbps={rbps} wbps={wbps} riops={riops} wiops={wiops}")
}

impl Isolation {
    /// Sets the sysfs that lists the block devices.
    pub fn find_disks_in(&mut self, sysfs: &Path) {
        sysfs.clone_into(&mut self.sysfs);
        if let Some(v1) = &mut self.v1 {
            v1.has_bfq = disks::local(sysfs).iter().any(disks::Disk::has_bfq);
        }
    }

    /// Applies a task's weight and limits, writing only what differs. Returns the differences.
    pub(super) fn enforce_io(
        &self,
        cgroup: &TaskCgroup,
        io: &DiskIo,
    ) -> Result<Vec<Difference>, IsolateError> {
        let mut found = Vec::new();
        let v1 = blkio(cgroup);
        let v2 = || cgroup.v2.as_deref().filter(|_| self.has_io_v2());
        let Some(directory) = v1.or_else(|| v2().filter(|_| *io != DiskIo::default())) else {
            return Ok(found);
        };
        if io.weight > 0 {
            // Weights compare siblings, and those of a run are in other groups.
            let group = group_above(directory).unwrap_or(directory);
            let names: &[&str] = if v1.is_some() {
                &WEIGHTS_V1
            } else {
                &WEIGHTS_V2
            };
            found.extend(write_weight(&*self.files, group, names, io.weight)?);
        }
        if !io.has_limits() {
            return Ok(found);
        }
        let devices = Vec::from_iter(disks::all(&self.sysfs).into_iter().map(|it| it.number));
        let mut write = |path: PathBuf, value: String| {
            write_limit(&*self.files, &path, &devices, &value).map(|it| found.extend(it))
        };
        if v1.is_none() {
            write(directory.join(LIMITS_V2), max_value(io))?;
        } else {
            for at in self.with_containers(directory) {
                for (file, rate) in LIMITS_V1.iter().zip(rates(io)).filter(|it| it.1 > 0) {
                    write(at.join(file), rate.to_string())?;
                }
            }
        }
        Ok(found)
    }

    /// Limits a container before its start, if its pod's limits do not cover it.
    pub(crate) fn limit_container_io(
        &self,
        pod: &PodCgroup,
        id: &str,
        io: &DiskIo,
    ) -> Result<(), IsolateError> {
        let Some(directory) = blkio(&pod.cgroup) else {
            return Ok(());
        };
        files::make(&*self.files, &directory.join(pod.container(id)))?;
        self.enforce_io(&pod.cgroup, io).map(drop)
    }

    /// Removes the limits of a task that is being killed. Its processes cannot exit before their
    /// queued I/O is done, which could take hours at a low limit.
    pub(super) fn lift_io_limits(&self, cgroup: &TaskCgroup) {
        let lift = |path: PathBuf, unlimited: &str| {
            let lines = self.files.read(&path).unwrap_or_default();
            for (device, _) in lines.lines().filter_map(|line| line.split_once(' ')) {
                let _next_pass = self.files.write(&path, &format!("{device} {unlimited}"));
            }
        };
        if let Some(directory) = blkio(cgroup) {
            for at in self.with_containers(directory) {
                LIMITS_V1.iter().for_each(|file| lift(at.join(file), "0"));
            }
        } else if let Some(directory) = &cgroup.v2 {
            lift(directory.join(LIMITS_V2), &max_value(&DiskIo::default()));
        }
    }

    /// Gives each common parent of tasks the highest weight among them, with which it competes against
    /// the tasks beside it. A sum would let idle tasks raise a busy neighbour's share.
    pub(super) fn balance_io(
        &self,
        tasks: impl Iterator<Item = (TaskCgroup, Limits)>,
    ) -> Result<(), IsolateError> {
        let Some(v2) = self.v2.as_ref().filter(|_| self.has_io_v2()) else {
            return Ok(());
        };
        let weights = tasks.filter_map(|(cgroup, it)| Some((cgroup.v2?, it.io.effective_weight())));
        let weights = Vec::from_iter(weights);
        for parent in v2.common_parents() {
            let below = weights.iter().filter(|(at, _)| at.starts_with(&parent));
            let weight = below.map(|it| it.1).max().unwrap_or(DiskIo::DEFAULT_WEIGHT);
            write_weight(&*self.files, &parent, &WEIGHTS_V2, weight)?;
        }
        Ok(())
    }

    fn has_io_v2(&self) -> bool {
        self.serves(Controller::Io).is_some()
    }

    /// A v1 limit does not apply to child cgroups, so each container needs its own.
    fn with_containers(&self, directory: &Path) -> Vec<PathBuf> {
        let children = cpuset::children(&*self.files, directory).into_iter();
        let children = children.map(|name| directory.join(name));
        [directory.to_owned()].into_iter().chain(children).collect()
    }
}

fn blkio(cgroup: &TaskCgroup) -> Option<&Path> {
    let own = cgroup.v1.get(&Controller::Blkio).filter(|it| it.owned)?;
    Some(&own.directory)
}

fn write_weight(
    files: &dyn CgroupFiles,
    directory: &Path,
    names: &[&str],
    weight: u32,
) -> Result<Vec<Difference>, IsolateError> {
    let mut differences = Vec::new();
    for path in names.iter().map(|name| directory.join(name)) {
        let text = match files::read(files, &path) {
            Err(error) if error.is_missing() => continue,
            text => text?,
        };
        // Further lines are an administrator's weights for single devices.
        let first = text.lines().next().unwrap_or_default();
        let found = first.trim_start_matches("default ").to_owned();
        let wanted = weight.to_string();
        if found != wanted {
            files::write(files, &path, &wanted)?;
            differences.push(Difference {
                path,
                wanted,
                found,
            });
        }
    }
    Ok(differences)
}

/// Gives each device the line `MAJOR:MINOR VALUE` in a control file, and verifies it.
fn write_limit(
    files: &dyn CgroupFiles,
    path: &Path,
    devices: &[String],
    value: &str,
) -> Result<Vec<Difference>, IsolateError> {
    let difference = |text: &str, device: &String| {
        let (prefix, wanted) = (format!("{device} "), format!("{device} {value}"));
        let found = text.lines().find(|line| line.starts_with(&prefix));
        (found != Some(&wanted)).then(|| Difference {
            path: path.to_owned(),
            found: found.unwrap_or_default().to_owned(),
            wanted,
        })
    };
    let before = files::read(files, path)?;
    let mut differences = Vec::new();
    for device in devices {
        let Some(found) = difference(&before, device) else {
            continue;
        };
        match files::write(files, path, &found.wanted) {
            // The device was removed meanwhile.
            Err(IsolateError::Io { source, .. }) if source.raw_os_error() == Some(libc::ENODEV) => {
                continue;
            }
            written => written?,
        }
        if let Some(remaining) = difference(&files::read(files, path)?, device) {
            return Err(IsolateError::NotTaken(remaining));
        }
        differences.push(found);
    }
    Ok(differences)
}
