//! A run's GPU usage, as the last clause of its final status message.
//!
//! Masters and frameworks of every release store and forward the message, whereas they would drop a
//! new field. The wording is therefore a stored format and must not change.

use std::fmt;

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
        let clause = message.rsplit("; ").next()?;
        let words = clause.split(|c: char| !c.is_ascii_digit());
        let numbers: Vec<u64> = words.filter_map(|it| it.parse().ok()).collect();
        let (percent, &[peak, mean, capacity]) = numbers.split_last_chunk()?;
        let percent = percent.first_chunk().map(|&[peak, mean]| (peak, mean));
        Some(Self::new(percent, (peak, mean), capacity)).filter(|it| it.to_string() == clause)
    }
}

impl fmt::Display for GpuUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GPU ")?;
        if let Some((peak, mean)) = self.percent {
            write!(f, "peak {peak}% (mean {mean}%), ")?;
        }
        let (peak, mean) = self.memory_mib;
        write!(
            f,
            "memory peak {peak} (mean {mean}) of {} MiB",
            self.capacity_mib
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_stored_wording_is_read() {
        let read = GpuUsage::from_message;
        assert_eq!(
            read("exit 3; GPU peak 90% (mean 0%), memory peak 7 (mean 5) of 80 MiB"),
            Some(GpuUsage::new(Some((90, 0)), (7, 5), 80))
        );
        assert_eq!(
            read("GPU memory peak 7 (mean 5) of 80 MiB"),
            Some(GpuUsage::new(None, (7, 5), 80))
        );
        assert_eq!(read("GPU memory peak 7 (mean 5) of 8…"), None);
        assert_eq!(read(""), None);
    }
}
