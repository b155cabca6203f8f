//! From a grant to the kernel: control groups of either version behind the same verbs.
//!
//! The runtime asks [`Isolation`] for a [`Leaf`] with [`Limits`]; the shim enters it, kills it and
//! reads its counters. Which hierarchy serves which controller is decided for each controller from
//! mountinfo, never from path names, so a hybrid host uses both versions for one task. What the
//! host cannot enforce is said, per kind, in [`Isolation::enforcement`]; nothing is dropped
//! silently.
//!
//! No directory outside `<cgroup root>/mete/<agent>` is ever written, moved or removed, with two
//! exceptions on v2: controllers are switched on along the path from the root down, and an agent
//! that is alone in an inner node moves itself into a leaf there, since an inner node may hold no
//! process. Who owns a task is not known here. `<agent>` is what the caller names the agent by,
//! unlike any other on this machine.
//!
//! ```text
//! <cgroup root>/mete/<agent>/     "top": carries the agent's part of the machine as limits
//!     shims/                      where the shims live (v1: cpuset only)
//!     shared/                     v1 cpuset: the one directory of all tasks without cores of their
//!                                 own; v1 devices: of all without devices of their own;
//!                                 v2 with cpuset: above the groups of the former
//!     <group>/<run>/              the leaf of one run; CPU weight on <group>, the rest on <run>
//! ```
//!
//! A run of a container runtime has a [`Nest`] for a leaf: the runtime makes a group in it for each
//! container. It is told one path for all hierarchies, so a nest is at the same path in each.
//!
//! A task with cores of its own has exactly those, and nobody else of ours has them: the set that
//! all others share follows each grant and each end. What every leaf is to hold is written down in
//! a book; [`Isolation::reconcile`] compares it with the kernel and repairs what differs.
//!
//! Beside control groups stands what no controller does: the limit of a directory on its disk, and
//! parts of caches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

mod book;
mod cpuset;
mod devices;
mod disk;
mod enforcement;
mod facts;
mod files;
mod interrupts;
mod isolation;
mod limits;
mod mounts;
mod nest;
mod numa;
pub(crate) mod own_threads;
mod pages;
mod pinning;
mod programs;
mod reconcile;
pub(crate) mod resctrl;
#[cfg(test)]
mod tests;
mod v1;
mod v2;

pub use self::book::CommonCpus;
pub use self::devices::{DeviceRule, Instruction};
pub(crate) use self::disk::limit_disk;
pub use self::disk::{DiskLimit, disk_enforcement};
pub use self::enforcement::{Enforcement, EnforcementLevel};
pub use self::facts::{Facts, OutOfMemory};
pub use self::files::{CgroupFiles, KernelFiles, Names};
pub use self::interrupts::Interrupts;
pub use self::isolation::Isolation;
pub use self::limits::{Difference, LEAST_MEMORY, Limits, PartLimits};
pub(crate) use self::mounts::mounted_below;
pub use self::mounts::{Hierarchies, Home};
pub use self::nest::{Nest, NoNests, Seat};
pub use self::own_threads::OwnThreads;
pub use self::reconcile::{Faults, Reconciled};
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
}

impl Controller {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::Cpu,
        Self::Cpuacct,
        Self::Cpuset,
        Self::Memory,
        Self::Pids,
        Self::Freezer,
        Self::Hugetlb,
        Self::Devices,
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

/// The directory of a leaf in one v1 hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafV1 {
    /// Where.
    pub directory: PathBuf,
    /// False: shared with other tasks; entered, never killed, read or removed.
    pub owned: bool,
}

/// The control groups of one run, by path. Empty on a host without usable ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leaf {
    /// In the v2 tree.
    pub v2: Option<PathBuf>,
    /// In each v1 hierarchy.
    pub v1: BTreeMap<Controller, LeafV1>,
    /// Somebody else makes groups in it and guards their devices: see [`Nest`].
    pub is_nest: bool,
}

impl Leaf {
    /// Whether the host gave nothing at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v2.is_none() && self.v1.is_empty()
    }

    /// Whether processes can be found, counted and killed through it.
    #[must_use]
    pub fn tracks(&self) -> bool {
        self.v2.is_some() || self.v1.values().any(|leaf| leaf.owned)
    }

    /// The distinct v1 directories of its own: two controllers of one mount share theirs.
    #[must_use]
    pub fn owned_v1(&self) -> Vec<&Path> {
        self.distinct(|leaf| leaf.owned)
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

    fn distinct(&self, wanted: impl Fn(&LeafV1) -> bool) -> Vec<&Path> {
        let mut directories: Vec<&Path> = self
            .v1
            .values()
            .filter(|leaf| wanted(leaf))
            .map(|leaf| leaf.directory.as_path())
            .collect();
        directories.sort_unstable();
        directories.dedup();
        directories
    }
}

/// Names of a leaf below the agent's top; each one directory name.
#[derive(Debug, Clone, Copy)]
pub struct LeafName<'a> {
    /// The task group. A run with exclusive cores must be the only one in it.
    pub group: &'a str,
    /// The run in it.
    pub run: &'a str,
}

impl LeafName<'_> {
    /// The run of a group that has no other. Both are one directory, `GROUP.main`: to make and
    /// remove control groups is much of what a short task costs.
    pub const ALONE: &'static str = "main";

    /// Its directory, below the one that has all groups. A cpuset with exclusive cores always gets
    /// a parent, whose CPUs the kernel uses if those cores go offline.
    fn below(self, top: &Path, is_pinned_cpuset: bool) -> PathBuf {
        let is_flat = self.run == Self::ALONE && !is_pinned_cpuset;
        let between = if is_flat { '.' } else { '/' };
        top.join(format!("{}{between}{}", self.group, self.run))
    }
}

/// The directory of a leaf's group, unless the leaf is that itself.
fn group_above(leaf: &Path) -> Option<&Path> {
    let is_alone = leaf.extension().is_some_and(|run| run == LeafName::ALONE);
    leaf.parent().filter(|_| !is_alone)
}

/// `GROUP/RUN` of a leaf's directory.
fn name_of(leaf: &Path) -> Option<String> {
    let (group, run) = match group_above(leaf) {
        Some(group) => (group.file_name()?, leaf.file_name()?),
        None => (leaf.file_stem()?, leaf.extension()?),
    };
    Some(format!("{}/{}", group.to_str()?, run.to_str()?))
}

/// The verbs, the same for both versions. Each touches only what its version holds of a leaf.
pub trait Cgroups: std::fmt::Debug + Send + Sync {
    /// What it serves here.
    fn controllers(&self) -> Vec<Controller>;

    /// Makes the agent's top directories, with `part` as their limits. Harmless when repeated.
    ///
    /// # Errors
    /// The first write that the kernel refused.
    fn prepare_top(&self, part: &PartLimits) -> Result<(), IsolateError>;

    /// Makes the group and leaf directories, writes `limits`, reads them back, and adds the
    /// directories to `leaf`.
    ///
    /// # Errors
    /// The first write refused, or the first value that reads back different.
    fn create(
        &self,
        name: LeafName<'_>,
        limits: &Limits,
        leaf: &mut Leaf,
    ) -> Result<(), IsolateError>;

    /// Makes a leaf hold `limits`, writing only what differs; gives what was there instead.
    ///
    /// # Errors
    /// The first write refused, or the first value that reads back different.
    fn hold(&self, leaf: &Leaf, limits: &Limits) -> Result<Vec<Difference>, IsolateError>;

    /// The CPUs that this agent's tasks may use at all; `None` if it does not serve them.
    fn cpus(&self) -> Option<BTreeSet<u32>>;

    /// Gives the CPUs of those who have none of their own to the common directories, and to the
    /// `leaves` that have a directory of their own for another reason.
    ///
    /// # Errors
    /// As for [`Cgroups::hold`].
    fn share(&self, common: &CommonCpus, leaves: &[&Leaf])
    -> Result<Vec<Difference>, IsolateError>;

    /// Adds the directories of all leaves below the agent's top, whoever made them, by name.
    fn find_leaves(&self, found: &mut BTreeMap<String, Leaf>);

    /// Moves the calling, single-threaded process in.
    ///
    /// # Errors
    /// The hierarchy that refused.
    fn enter(&self, leaf: &Leaf) -> Result<(), IsolateError>;

    /// Sends SIGKILL to every process in the leaf. One pass: repeat until [`Cgroups::populated`]
    /// says no.
    ///
    /// # Errors
    /// A control file that should be there cannot be used.
    fn kill(&self, leaf: &Leaf) -> Result<(), IsolateError>;

    /// Whether any process is in the leaf; `None` if this version does not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    fn populated(&self, leaf: &Leaf) -> Result<Option<bool>, IsolateError>;

    /// The processes in the leaf; `None` if this version does not track it.
    ///
    /// # Errors
    /// A control file that should be there cannot be read.
    fn processes(&self, leaf: &Leaf) -> Result<Option<Vec<u32>>, IsolateError>;

    /// Adds what the kernel counted to `facts`. A counter this kernel lacks stays as it is.
    fn read_facts(&self, leaf: &Leaf, facts: &mut Facts);

    /// Removes the leaf's own directories, and the group's if it is then empty. A directory that is
    /// not there counts as removed.
    ///
    /// # Errors
    /// The kernel says it is busy: try again.
    fn remove(&self, leaf: &Leaf) -> Result<(), IsolateError>;
}

/// What the kernel would not do.
#[derive(Debug, thiserror::Error)]
pub enum IsolateError {
    /// One file or directory operation.
    #[error("{what} {path}: {source}")]
    Io {
        /// "write 5 to", "make", "remove", "read".
        what: String,
        /// Where.
        path: PathBuf,
        /// What the kernel said.
        #[source]
        source: std::io::Error,
    },
    /// A limit that reads back different from what was written.
    #[error("{0}; another program manages this cgroup, or the kernel cannot enforce it")]
    NotTaken(Difference),
    /// A name that would leave the agent's directory.
    #[error("{name:?} cannot be the name of a cgroup: one to 255 bytes, no slash, no leading dot")]
    Name {
        /// As given.
        name: String,
    },
    /// No place for the groups of a container runtime.
    #[error(transparent)]
    NoNests(#[from] NoNests),
    /// Cores that another leaf has.
    #[error("cores {cores} are another task's that has not ended, or could not be cleared away")]
    CoresTaken {
        /// Which.
        cores: String,
    },
    /// Nobody who shares would have a CPU.
    #[error(
        "cores {cores} cannot be given out: no CPU would be left for {sharing} task(s) without \
         cores of their own"
    )]
    LastShared {
        /// Asked for.
        cores: String,
        /// How many tasks share.
        sharing: usize,
    },
    /// No CPU is there to share.
    #[error(
        "no CPU is left for tasks without cores of their own: all of {machine} are given out, \
         kept back or isolated"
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
    /// Whether the kernel said "busy", which passes.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::ResourceBusy)
    }

    /// Whether something that should be there is not.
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
