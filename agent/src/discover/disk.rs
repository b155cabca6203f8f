//! Lists block devices, and measures the file system that holds the state directory.

use std::path::Path;

use mete_model::Bytes;
use mete_model::topology::BlockDevice;

use super::files::Files;
use super::{DiscoverError, Disk};

/// Name prefixes of virtual devices and removable-media drives.
const IGNORED_PREFIXES: [&str; 8] = ["loop", "ram", "zram", "dm-", "md", "nbd", "sr", "fd"];

const MAX_DISKS: usize = 1_024;

/// The unit of sizes in sysfs, regardless of the disk's real sector size.
const SECTOR: u64 = 512;

pub(super) fn all(files: &Files) -> Vec<BlockDevice> {
    let disk = |name: String| {
        let file = |file: &str| format!("sys/block/{name}/{file}");
        let sectors = files.number::<u64>(&file("size")).filter(|it| *it > 0)?;
        let nodes = ["device/numa_node", "device/device/numa_node"];
        Some(BlockDevice {
            size: Bytes(sectors.saturating_mul(SECTOR)),
            rotational: files.number(&file("queue/rotational")) == Some(1),
            node: nodes.iter().find_map(|node| files.number(&file(node))),
            name,
        })
    };
    let mut names = files.names("sys/block");
    names.retain(|name| !IGNORED_PREFIXES.iter().any(|other| name.starts_with(other)));
    names.into_iter().filter_map(disk).take(MAX_DISKS).collect()
}

/// Size and free space of the file system that holds `directory`.
///
/// # Errors
/// The directory is missing or inaccessible.
pub fn read(directory: &Path) -> Result<Disk, DiscoverError> {
    let found = rustix::fs::statvfs(directory).map_err(|errno| DiscoverError::Read {
        path: directory.to_owned(),
        kind: "state directory",
        source: errno.into(),
    })?;
    Ok(Disk {
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        available_bytes: found.f_bavail.saturating_mul(found.f_frsize),
    })
}
