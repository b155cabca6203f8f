//! Enforces grants with Linux cgroups, v1 and v2.
//!
//! A runtime asks [`Isolation`] for a [`TaskCgroup`] with [`Limits`]; the shim enters it, kills it
//! and reads its counters. Each controller's hierarchy comes from `mountinfo`, so on a hybrid host
//! one task uses both versions. [`Isolation::enforcement`] reports what the host cannot enforce.
//!
//! Promises: nothing outside `<cgroup root>/mete/<agent>` is written or removed, with three
//! exceptions on v2. Controllers are enabled along the path from the root, processes in the base
//! cgroup may be moved into a child, because an inner cgroup cannot hold any, and iocost is enabled
//! in the root; see `io`. `<agent>` must be unique on the machine. An agent that is paired with a
//! kubelet writes more; see `kubelet`.
//!
//! ```text
//! <cgroup root>/mete/<agent>/     the "top" cgroup, limited to the agent's share of the machine
//!     shims/                      the shims (v1: cpuset only)
//!     shared/                     v1 cpuset: all tasks without exclusive cores
//!                                 v1 devices: all tasks without granted devices
//!                                 v2 with cpuset: the parent of tasks without exclusive cores
//!     shared-<digest>/            v1 devices: the same, if the node has common devices such as FUSE
//!     <group>/<run>/              one run: CPU weight on <group>, other limits on <run>
//! ```
//!
//! A run with job steps has further cgroups inside its own; see `steps`.
//!
//! A run of containers gets a [`PodCgroup`], in which the container runtime creates one cgroup per
//! container. With the runtime's systemd driver, it is a slice outside this tree; see `slices`.
//!
//! No other task of this agent runs on a task's exclusive cores: the shared CPU set is updated at
//! every start and end. [`Isolation::reconcile`] compares the desired limits with the kernel's and
//! repairs differences.
//!
//! Disk quotas, cache allocation and IRQ affinity are not cgroup controllers, but are also enforced
//! here.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

mod bpf;
pub mod cache_slice;
mod cpuset;
mod delegation;
mod devices;
mod disk;
mod enforcement;
mod files;
mod freezer;
mod interrupts;
mod io;
mod isolation;
mod kubelet;
mod limits;
mod memory;
mod mounts;
mod numa;
pub(crate) mod own_threads;
mod pages;
mod pinning;
mod pod;
mod reconcile;
mod registry;
pub(crate) mod resctrl;
pub(crate) mod slices;
mod stats;
mod steps;
mod systemd;
#[cfg(test)]
mod tests;
mod v1;
mod v2;

pub use self::devices::{DeviceRule, Instruction};
pub(crate) use self::disk::limit_disk;
pub use self::disk::{DiskLimit, disk_enforcement};
pub use self::enforcement::{Enforcement, EnforcementLevel};
pub use self::files::{CgroupFiles, KernelFiles, Names};
pub use self::interrupts::Interrupts;
pub use self::isolation::Isolation;
pub(crate) use self::kubelet::{PodGrant, PodTree};
pub use self::limits::{Difference, Limits, MIN_MEMORY, PartLimits};
pub(crate) use self::memory::{MemoryMeter, MemoryPeak, OomClues};
pub(crate) use self::mounts::mounted_below;
pub use self::mounts::{Hierarchies, Home};
pub use self::own_threads::OwnThreads;
pub use self::pod::{ContainerCpus, NoPodCgroups, PodCgroup};
pub use self::reconcile::{Faults, Reconciled};
pub use self::registry::CommonCpus;
pub use self::stats::{CgroupStats, OutOfMemory};
pub use self::v1::V1;
pub use self::v2::V2;

/// A kernel controller that mete uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Controller {
    /// Weight and quota.
    Cpu,
    /// CPU time used (v1; on v2 it is part of `cpu` and always counted).
    Cpuacct,
    /// Which CPUs and memory nodes.
    Cpuset,
    /// Memory limit and peak.
    Memory,
    /// Number of processes and threads.
    Pids,
    /// Freezing, for a kill without gaps (v1; on v2 every group can be frozen).
    Freezer,
    /// Huge pages by size.
    Hugetlb,
    /// Device nodes that may be opened (v1; on v2 it is a program of each group).
    Devices,
    /// Block I/O weights and limits (v1).
    Blkio,
    /// The same on v2.
    Io,
}

impl Controller {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::Cpu,
        Self::Cpuacct,
        Self::Cpuset,
        Self::Memory,
        Self::Pids,
        Self::Freezer,
        Self::Hugetlb,
        Self::Devices,
        Self::Blkio,
        Self::Io,
    ];

    /// The kernel's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Cpuacct => "cpuacct",
            Self::Cpuset => "cpuset",
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Freezer => "freezer",
            Self::Hugetlb => "hugetlb",
            Self::Devices => "devices",
            Self::Blkio => "blkio",
            Self::Io => "io",
        }
    }

    /// The controller of this kernel name, if mete uses it.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|controller| controller.name() == name)
    }
}

/// A task cgroup's directory in one v1 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupV1 {
    /// The path.
    pub directory: PathBuf,
    /// False: shared with other tasks; entered, never killed, read or removed.
    pub owned: bool,
}

/// The paths of one run's cgroups. Empty on a host without usable cgroups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskCgroup {
    /// In the v2 tree.
    pub v2: Option<PathBuf>,
    /// In each v1 hierarchy.
    pub v1: BTreeMap<Controller, CgroupV1>,
    /// A container runtime creates child cgroups in it and controls their devices; see
    /// [`PodCgroup`].
    pub is_pod: bool,
}

impl TaskCgroup {
    /// Whether the run has no cgroup at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v2.is_none() && self.v1.is_empty()
    }

    /// Whether processes can be found, counted and killed through it.
    #[must_use]
    pub fn tracks(&self) -> bool {
        self.v2.is_some() || self.v1.values().any(|cgroup| cgroup.owned)
    }

    /// The distinct v1 directories of its own: two controllers of one mount share theirs.
    #[must_use]
    pub fn owned_v1(&self) -> Vec<&Path> {
        self.distinct(|cgroup| cgroup.owned)
    }

    /// The distinct v1 directories to enter.
    #[must_use]
    pub fn entered_v1(&self) -> Vec<&Path> {
        self.distinct(|_| true)
    }

    /// The name by which it was made: group and run.
    pub(crate) fn name(&self) -> Option<String> {
        let own = self.owned_v1();
        name_of(self.v2.as_deref().or(own.first().copied())?)
    }

    fn distinct(&self, wanted: impl Fn(&CgroupV1) -> bool) -> Vec<&Path> {
        let mut directories: Vec<&Path> = self
            .v1
            .values()
            .filter(|cgroup| wanted(cgroup))
            .map(|cgroup| cgroup.directory.as_path())
            .collect();
        directories.sort_unstable();
        directories.dedup();
        directories
    }
}

/// The path components of a task cgroup below the agent's top cgroup.
#[derive(Debug, Clone, Copy)]
pub struct CgroupName<'a> {
    /// The task group. A run with exclusive cores must be the only one in it.
    pub group: &'a str,
    /// The run in it.
    pub run: &'a str,
}

impl CgroupName<'_> {
    /// The run name for a group with a single run. Both share one directory, `GROUP.main`, because
    /// creating and removing cgroups is much of a short task's cost.
    pub const SINGLE_RUN: &'static str = "main";

    /// Its directory, below the one that has all groups. A cpuset with exclusive cores always gets
    /// a parent, whose CPUs the kernel uses if those cores go offline.
    fn below(self, top: &Path, is_pinned_cpuset: bool) -> PathBuf {
        let is_flat = self.run == Self::SINGLE_RUN && !is_pinned_cpuset;
        let between = if is_flat { '.' } else { '/' };
        top.join(format!("{}{between}{}", self.group, self.run))
    }
}

/// The group's directory, unless group and run share one.
fn group_above(cgroup: &Path) -> Option<&Path> {
    let is_merged = cgroup
        .extension()
        .is_some_and(|run| run == CgroupName::SINGLE_RUN);
    cgroup.parent().filter(|_| !is_merged)
}

/// `GROUP/RUN` of a task cgroup's directory.
fn name_of(cgroup: &Path) -> Option<String> {
    let (group, run) = match group_above(cgroup) {
        Some(group) => (group.file_name()?, cgroup.file_name()?),
        None => (cgroup.file_stem()?, cgroup.extension()?),
    };
    let plain = |name: &OsStr| slices::name(name.as_ref()).or(name.to_str().map(str::to_owned));
    Some(format!("{}/{}", plain(group)?, plain(run)?))
}

/// The operations that both cgroup versions implement, each on its own part of a task cgroup.
pub trait Cgroups: std::fmt::Debug + Send + Sync {
    /// The controllers that this version provides here.
    fn controllers(&self) -> Vec<Controller>;

    /// Creates the agent's top directories, with `part` as their limits. Idempotent.
    ///
    /// # Errors
    /// The first write that the kernel refused.
    fn prepare_top(&self, part: &PartLimits) -> Result<(), IsolateError>;

    /// Makes the group and task cgroup directories, writes `limits`, reads them back, and adds the
    /// directories to `cgroup`.
    ///
    /// # Errors
    /// The first write refused, or the first value that reads back different.
    fn create(
        &self,
        name: CgroupName<'_>,
        limits: &Limits,
        cgroup: &mut TaskCgroup,
    ) -> Result<(), IsolateError>;

    /// Applies `limits`, writing only what differs. Returns the differences.
    ///
    /// # Errors
    /// The first write refused, or the first value that reads back different.
    fn enforce(
        &self,
        cgroup: &TaskCgroup,
        limits: &Limits,
    ) -> Result<Vec<Difference>, IsolateError>;

    /// The CPUs that this agent's tasks may use at all; `None` if it does not serve them.
    fn cpus(&self) -> Option<BTreeSet<u32>>;

    /// Writes the shared CPU sets to the common cgroups, and to those of `cgroups`, which have
    /// their own cpuset but no exclusive cores.
    ///
    /// # Errors
    /// As for [`Cgroups::enforce`].
    fn share(
        &self,
        common: &CommonCpus,
        cgroups: &[&TaskCgroup],
    ) -> Result<Vec<Difference>, IsolateError>;

    /// Adds the directories of all task cgroups below the agent's top by name, including foreign
    /// ones.
    fn find_cgroups(&self, found: &mut BTreeMap<String, TaskCgroup>);

    /// Sends SIGKILL to every process in the task cgroup. Repeat it while [`Cgroups::populated`] is
    /// true.
    ///
    /// # Errors
    /// A control file that should be there cannot be used.
    fn kill(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError>;

    /// Whether any process is in the task cgroup; `None` if this version does not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    fn populated(&self, cgroup: &TaskCgroup) -> Result<Option<bool>, IsolateError>;

    /// The processes in the task cgroup; `None` if this version does not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    fn processes(&self, cgroup: &TaskCgroup) -> Result<Option<Vec<u32>>, IsolateError>;

    /// Reads the cgroup's counters into `stats`. Counters that this kernel lacks are unchanged.
    fn read_usage(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats);

    /// Likewise, the counters that only explain a failure.
    fn read_limit_hits(&self, cgroup: &TaskCgroup, stats: &mut CgroupStats);

    /// Removes the task cgroup's own directories, and the group's if it is then empty. A directory
    /// that is missing counts as removed.
    ///
    /// # Errors
    /// The cgroup is busy; retry.
    fn remove(&self, cgroup: &TaskCgroup) -> Result<(), IsolateError>;
}

/// Why a cgroup operation failed.
#[derive(Debug, thiserror::Error)]
pub enum IsolateError {
    /// One file or directory operation.
    #[error("cannot {what} {path}: {source}")]
    Io {
        /// "write 5 to", "make", "remove", "read".
        what: String,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// A limit that reads back different from what was written.
    #[error("{0}; another program manages this cgroup, or the kernel cannot enforce it")]
    NotTaken(Difference),
    /// A name that would leave the agent's directory.
    #[error(
        "{name:?} is not a valid cgroup name: it must have 1 to 255 bytes, no slash and no \
         leading dot"
    )]
    Name {
        /// As given.
        name: String,
    },
    /// Pod cgroups cannot be created.
    #[error(transparent)]
    NoPodCgroups(#[from] NoPodCgroups),
    /// Cores that another task cgroup has.
    #[error(
        "cores {cores} are in another task's cgroup; that task has not ended or could not be cleaned up"
    )]
    CoresTaken {
        /// The cores.
        cores: String,
    },
    /// No CPU would remain for shared tasks.
    #[error(
        "cannot assign cores {cores}: no CPU would be left for {sharing} task(s) without \
         exclusive cores"
    )]
    LastShared {
        /// The requested cores.
        cores: String,
        /// How many tasks share.
        sharing: usize,
    },
    /// No CPU would remain for a kubelet's pods.
    #[error(
        "cannot assign cores {cores}: no CPU would be left for the kubelet's pods; reserve one \
         with the agent's setting node.reserved_cpus"
    )]
    LastOfPods {
        /// The requested cores.
        cores: String,
    },
    /// No shared CPU exists.
    #[error(
        "no CPU is left for tasks without exclusive cores: all of {machine} are exclusive, \
         reserved or isolated"
    )]
    NothingShared {
        /// The machine's CPUs.
        machine: String,
    },
    /// Huge pages of a size that the kernel does not have here.
    #[error("this machine has no huge pages of {bytes} bytes")]
    NoSuchPages {
        /// Their size.
        bytes: u64,
    },
}

impl IsolateError {
    /// Whether the error is `EBUSY`, which is transient.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::ResourceBusy)
    }

    /// Whether the error is `ENOENT`.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound)
    }
}

/// Refuses a name that is not exactly one directory below its parent.
pub(crate) fn check_name(name: &str) -> Result<(), IsolateError> {
    let fits = !name.is_empty() && name.len() <= 255;
    if fits && !name.starts_with('.') && !name.contains(['/', '\0', '\n']) {
        Ok(())
    } else {
        Err(IsolateError::Name {
            name: name.to_owned(),
        })
    }
}
