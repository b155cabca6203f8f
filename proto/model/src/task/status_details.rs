//! The details of a status.

use std::fmt;

/// What an agent reports beyond a phase. Statuses, updates and a job's attempts all hold it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct StatusDetails {
    /// In the last status of a run whose GPUs were sampled.
    pub gpu_usage: Option<Box<GpuUsage>>,
    /// With the reason `EXEC_FAILED`, or `PREPARE_FAILED` for a prolog.
    pub exec_failure: Option<ExecFailure>,
    /// In the last status of a run that had job steps.
    pub steps: Option<Box<super::Steps>>,
    /// In the `Running` and last statuses of a run that is or was suspended.
    pub suspension: Option<Box<super::Suspension>>,
    /// In the last status of a run whose kernel measured them.
    pub stalls: Option<Box<Stalls>>,
}

impl StatusDetails {
    /// About how many bytes its parts of variable size take in a message.
    #[must_use]
    pub fn size(&self) -> usize {
        self.steps.as_ref().map_or(0, |steps| steps.size())
    }

    /// How many of the first statuses fit one message, given their details: at least one.
    #[doc(hidden)]
    pub fn batch_len<'a>(all: impl Iterator<Item = &'a Self>) -> usize {
        const MAX_SIZE: usize = 512 << 10;
        let mut size = 0_usize;
        let fits = |details: &&Self| {
            size = size.saturating_add(details.size());
            size <= MAX_SIZE
        };
        all.take_while(fits).count().max(1)
    }
}

/// How long at least one thread of a run waited for each resource: the `some` totals of Linux's
/// pressure stall information (PSI).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Stalls {
    /// Runnable, but without a CPU.
    pub cpu_ms: u64,
    /// Reclaiming memory, or reading back pages that were reclaimed.
    pub memory_ms: u64,
    /// Waiting for block I/O.
    pub io_ms: u64,
}

impl Stalls {
    /// Sets the fields of these names.
    #[must_use]
    pub fn new(cpu_ms: u64, memory_ms: u64, io_ms: u64) -> Self {
        Self {
            cpu_ms,
            memory_ms,
            io_ms,
        }
    }

    /// Combines each time with the same one of `other`.
    #[must_use]
    pub fn zip_with(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self::new(
            combine(self.cpu_ms, other.cpu_ms),
            combine(self.memory_ms, other.memory_ms),
            combine(self.io_ms, other.io_ms),
        )
    }
}

/// What a run used of its GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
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
}

impl fmt::Display for GpuUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GPU ")?;
        if let Some((peak, mean)) = self.percent {
            write!(f, "peak {peak}% (mean {mean}%), ")?;
        }
        let ((peak, mean), capacity) = (self.memory_mib, self.capacity_mib);
        write!(f, "memory peak {peak} (mean {mean}) of {capacity} MiB")
    }
}

/// Why a command could not be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExecFailure {
    /// The program or its interpreter does not exist.
    NotFound,
    /// The program exists, but the kernel refused it.
    NotExecutable,
    /// The working directory or an output file could not be opened.
    Setup,
    /// The node's name service does not know the task's user.
    UnknownUser,
    /// The node lacks a path that a container mounts.
    MissingMount,
    /// The node's prolog failed for this task.
    Prolog,
    /// The file system of the working directory is not mounted, or has failed.
    FileSystem,
}

impl ExecFailure {
    /// Classifies a failure of which only the message is known, as from a container runtime.
    #[must_use]
    pub fn from_message(message: &str) -> Self {
        let (setup, missing) = (
            ["change directory", "open the output file"],
            ["os error 2)", "No such file", "not found"],
        );
        if setup.iter().any(|stage| message.starts_with(stage)) {
            Self::Setup
        } else if missing.iter().any(|words| message.contains(words)) {
            Self::NotFound
        } else {
            Self::NotExecutable
        }
    }
}
