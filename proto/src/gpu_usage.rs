//! The GPU usage in a status message. New programs read [`mete_model::StatusDetails`] instead.

use std::fmt;

use mete_model::{details, legacy};

/// What a run used of its GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GpuUsage {
    /// Peak and mean utilization in percent, averaged over its GPUs. MIG instances report none.
    pub percent: Option<(u64, u64)>,
    /// Peak and mean memory of its fullest GPU.
    pub memory_mib: (u64, u64),
    /// The total memory of that GPU.
    pub capacity_mib: u64,
}

impl GpuUsage {
    /// The pairs are peak and mean.
    #[must_use]
    pub fn new(percent: Option<(u64, u64)>, memory_mib: (u64, u64), capacity_mib: u64) -> Self {
        Self {
            percent,
            memory_mib,
            capacity_mib,
        }
    }

    /// Reads the usage from a status message.
    #[must_use]
    pub fn from_message(message: &str) -> Option<Self> {
        let usage = legacy::status::read_gpu_usage(message)?;
        Some(Self::new(
            usage.percent,
            usage.memory_mib,
            usage.capacity_mib,
        ))
    }
}

impl fmt::Display for GpuUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let usage = details::GpuUsage::new(self.percent, self.memory_mib, self.capacity_mib);
        f.write_str(&legacy::status::write_gpu_usage(&usage))
    }
}
