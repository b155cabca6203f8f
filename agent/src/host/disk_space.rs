//! Compares a file system's free space with the thresholds for collection and health.
//!
//! The defaults are capped in bytes. With percentages, a large disk that other data has mostly
//! filled would lose every log while gigabytes are free.

use std::io;
use std::path::Path;

use mete_model::Bytes;

use crate::config::DiskThresholds;

const DEFAULT_MIN_FREE: u64 = 64 << 20;
const DEFAULT_COLLECT_BELOW: u64 = 2 << 30;
const COLLECT_BELOW_INODES: u64 = 10_000;

/// One measurement, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskSpace {
    pub(super) size: u64,
    pub(super) free: u64,
    pub(super) collect_below: u64,
    min_free: u64,
    pub(super) lacks_inodes: bool,
}

impl DiskSpace {
    pub(super) fn read(path: &Path, thresholds: DiskThresholds) -> io::Result<Self> {
        let found = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(Self {
            lacks_inodes: found.f_favail < COLLECT_BELOW_INODES.min(found.f_files / 20),
            ..Self::new(bytes(found.f_blocks), bytes(found.f_bavail), thresholds)
        })
    }

    fn new(size: u64, free: u64, thresholds: DiskThresholds) -> Self {
        let min_free = thresholds
            .min_free
            .unwrap_or(DEFAULT_MIN_FREE.min(size / 10));
        let default = DEFAULT_COLLECT_BELOW
            .min(size / 2)
            .max(min_free.saturating_mul(2));
        let collect_below = thresholds.collect_below.unwrap_or(default);
        Self {
            size,
            free,
            collect_below,
            min_free,
            lacks_inodes: false,
        }
    }

    pub(super) fn needs_collection(&self) -> bool {
        self.free < self.collect_below || (self.lacks_inodes && self.collect_below > 0)
    }

    /// Output is the last to go: halfway from the start of the collection to a full disk.
    pub(super) fn lacks_room_for_output(&self) -> bool {
        self.free
            < self
                .collect_below
                .midpoint(self.min_free)
                .min(self.collect_below)
    }

    pub(super) fn is_full(&self) -> bool {
        self.free < self.min_free
    }

    /// The text omits the free space, because every change of it would be sent to the leader.
    pub(super) fn problem(&self, path: &Path) -> Option<String> {
        let (path, min_free) = (path.display(), Bytes(self.min_free));
        self.is_full()
            .then(|| format!("the disk of {path} is full (less than {min_free} free)"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_thresholds_scale_with_disk() {
        for (size_mib, free_mib, expected) in [
            (600, 400, (false, false)),
            (600, 250, (true, false)),
            (600, 50, (true, true)),
            (500_000, 3_000, (false, false)),
            (500_000, 1_000, (true, false)),
        ] {
            let space = DiskSpace::new(size_mib << 20, free_mib << 20, DiskThresholds::default());
            assert_eq!(
                (space.needs_collection(), space.is_full()),
                expected,
                "{space:?}"
            );
        }
    }
}
