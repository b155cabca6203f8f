//! A task's I/O weight and limits on its node's local disks.

use std::fmt;

use crate::Bytes;

/// A task's share of a busy disk, and its limits on each disk. 0 leaves a field unset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct DiskIo {
    /// Its weight against other tasks, up to [`Self::MAX_WEIGHT`].
    pub weight: u32,
    /// Bytes read per second.
    pub read_bps: u64,
    /// Bytes written per second.
    pub write_bps: u64,
    /// Read operations per second.
    pub read_iops: u32,
    /// Write operations per second.
    pub write_iops: u32,
}

impl DiskIo {
    /// The weight of a task that states none.
    pub const DEFAULT_WEIGHT: u32 = 100;
    /// Anyone may ask for this, so it leaves a task of the default weight a useful share.
    pub const MAX_WEIGHT: u32 = 1000;
    /// A task that waits for its limit can hold file system locks, which others then wait for.
    const MIN_BPS: u64 = 1_000_000;
    const MIN_IOPS: u32 = 10;

    /// The weight that applies.
    #[must_use]
    pub fn effective_weight(&self) -> u32 {
        match self.weight {
            0 => Self::DEFAULT_WEIGHT,
            weight => weight,
        }
    }

    /// Whether any limit is set.
    #[must_use]
    pub fn has_limits(&self) -> bool {
        (
            self.read_bps,
            self.write_bps,
            self.read_iops,
            self.write_iops,
        ) != (0, 0, 0, 0)
    }

    /// Checks the ranges that the masters accept.
    ///
    /// # Errors
    /// Says which range a value is outside.
    pub fn check(&self) -> Result<(), &'static str> {
        let is_slow = |bps| (1..Self::MIN_BPS).contains(&bps);
        let is_few = |iops| (1..Self::MIN_IOPS).contains(&iops);
        if self.weight > Self::MAX_WEIGHT {
            Err("the I/O weight must be from 1 to 1000")
        } else if is_slow(self.read_bps) || is_slow(self.write_bps) {
            Err("a bandwidth limit must be at least 1MB per second")
        } else if is_few(self.read_iops) || is_few(self.write_iops) {
            Err("an IOPS limit must be at least 10")
        } else {
            Ok(())
        }
    }
}

/// The fields that are set, such as `weight 50, read 10MiB/s, write 500 IOPS`.
impl fmt::Display for DiskIo {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bps = |what, bps| (bps > 0).then(|| format!("{what} {}/s", Bytes(bps)));
        let iops = |what, iops| (iops > 0).then(|| format!("{what} {iops} IOPS"));
        let parts = [
            (self.weight > 0).then(|| format!("weight {}", self.weight)),
            bps("read", self.read_bps),
            bps("write", self.write_bps),
            iops("read", self.read_iops),
            iops("write", self.write_iops),
        ];
        formatter.write_str(&Vec::from_iter(parts.into_iter().flatten()).join(", "))
    }
}
