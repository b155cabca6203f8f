//! Hardware discovery from sysfs and procfs.
//!
//! The host layer calls [`discover`] at startup and whenever the machine changes. The roots are
//! configurable, so tests can describe a machine as a directory tree. The result covers only what
//! this process may use: its affinity mask and its cgroup's memory limit apply. Missing files have
//! defaults unless they are essential. This module does not decide what is reserved or offered.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub mod cpu;
pub mod disk;
pub mod files;
mod fingerprint;
mod kubelet;
pub mod lock;
pub mod memory;
pub mod part;
pub mod pci;
pub mod separate;

use mete_model::topology::{BlockDevice, CoreKind};

use self::files::Files;
pub use self::fingerprint::Fingerprint;
use self::pci::PciDevice;

/// The mount points of sysfs and procfs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roots {
    /// `/sys`.
    pub sysfs: PathBuf,
    /// `/proc`.
    pub procfs: PathBuf,
}

impl Default for Roots {
    fn default() -> Self {
        Self {
            sysfs: "/sys".into(),
            procfs: "/proc".into(),
        }
    }
}

impl Roots {
    /// Whether these are the running kernel's files. Only then do this process's affinity and
    /// cgroup limits apply.
    #[must_use]
    pub fn live(&self) -> bool {
        *self == Self::default()
    }
}

/// One online logical CPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Core {
    /// The kernel's number of the logical CPU.
    pub cpu: u32,
    /// NUMA node; `None` where the kernel names none.
    pub numa_node: Option<u32>,
    /// Physical package (socket).
    pub package: u32,
    /// Die in the package; 0 where the kernel names none.
    pub die: u32,
    /// Physical core, unique only within its package and die.
    pub core: u32,
    /// All online logical CPUs of the same physical core, itself included, ascending.
    pub siblings: Vec<u32>,
    /// Last-level cache: the lowest CPU that shares it.
    pub cache: Option<u32>,
    /// What sort of core it is.
    pub kind: CoreKind,
    /// On the kernel's list of isolated CPUs.
    pub isolated: bool,
}

/// One online NUMA node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumaNode {
    /// The kernel's number.
    pub node: u32,
    /// It has CPUs, online or not. Memory without any belongs to a device.
    pub has_cpus: bool,
    /// Bytes in all, huge pages among them.
    pub total_bytes: u64,
    /// The distance to each online node, in order; empty if unknown.
    pub distances: Vec<u32>,
}

/// Huge pages of one size on one NUMA node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PagePool {
    /// NUMA node; 0 where the kernel names none.
    pub node: u32,
    /// Bytes of one page.
    pub size_bytes: u64,
    /// How many there are.
    pub total: u64,
    /// How many are free.
    pub free: u64,
}

/// Memory of the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Memory {
    /// Installed, as the kernel counts it, bytes.
    pub machine_bytes: u64,
    /// The lowest limit of this process's cgroups, if there is one.
    pub limit_bytes: Option<u64>,
    /// NUMA nodes, ascending; empty where the kernel names none.
    pub nodes: Vec<NumaNode>,
    /// Pools of huge pages, by node and size.
    pub pages: Vec<PagePool>,
}

/// The file system that holds the state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Size, bytes.
    pub total_bytes: u64,
    /// Free for this user, bytes.
    pub available_bytes: u64,
}

/// What this machine has and this agent may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inventory {
    /// Usable online CPUs, ascending.
    pub cores: Vec<Core>,
    /// How many CPUs are online on the machine, usable or not.
    pub online_cpus: u32,
    /// The CPUs that the machine has, online or not, usable or not.
    pub present_cpus: BTreeSet<u32>,
    /// Those of them that are not online.
    pub offline_cpus: BTreeSet<u32>,
    /// The CPUs that a kubelet has assigned exclusively to its containers.
    pub kubelets_cpus: BTreeSet<u32>,
    /// Memory.
    pub memory: Memory,
    /// Accelerators and network interfaces.
    pub pci: Vec<PciDevice>,
    /// All disks.
    pub disks: Vec<BlockDevice>,
    /// Disk of the state directory.
    pub disk: Disk,
    /// Name of the host.
    pub hostname: String,
    /// Changes with each boot, lower-case uuid text.
    pub boot_id: String,
}

/// Why a machine could not be described.
#[derive(Debug, thiserror::Error)]
pub enum DiscoverError {
    /// An essential file is unreadable.
    #[error("cannot read {path}: {source}; check that {kind} is mounted and readable")]
    Read {
        /// The file.
        path: PathBuf,
        /// "sysfs" or "procfs".
        kind: &'static str,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path} contains {found:?}, expected {expected}")]
    Content {
        /// The file.
        path: PathBuf,
        /// The content, truncated.
        found: String,
        /// What should be.
        expected: &'static str,
    },
    /// No CPU is left that this process may use.
    #[error("none of the online CPUs {online} is in this process's affinity mask {allowed}")]
    NoCpu {
        /// Online, as ranges.
        online: String,
        /// Allowed, as ranges.
        allowed: String,
    },
}

/// Describes the machine below `roots`, with the disk that holds `state_directory`.
///
/// # Errors
/// An essential file is missing or invalid.
pub fn discover(roots: &Roots, state_directory: &Path) -> Result<Inventory, DiscoverError> {
    let files = Files::below(roots);
    let allowed = roots.live().then(|| cpu::allowed(&files)).flatten();
    let limited_by = roots.live().then_some(roots.procfs.as_path());
    let hardware = hardware(&files, allowed.as_ref(), limited_by)?;
    Ok(Inventory {
        disk: disk::read(state_directory)?,
        hostname: text(&files, HOSTNAME)?,
        boot_id: text(&files, BOOT_ID)?,
        kubelets_cpus: kubelet::exclusive_cpus(&files),
        ..hardware
    })
}

/// Describes all of a machine's hardware, without process limits, state disk or host name.
///
/// # Errors
/// As [`discover`].
pub fn describe_hardware(files: &Files) -> Result<Inventory, DiscoverError> {
    hardware(files, None, None)
}

fn hardware(
    files: &Files,
    allowed: Option<&BTreeSet<u32>>,
    limited_by: Option<&Path>,
) -> Result<Inventory, DiscoverError> {
    let cpus = cpu::read(files, allowed)?;
    Ok(Inventory {
        online_cpus: u32::try_from(cpus.online.len()).unwrap_or(u32::MAX),
        cores: cpus.cores,
        offline_cpus: cpus.present.difference(&cpus.online).copied().collect(),
        present_cpus: cpus.present,
        kubelets_cpus: BTreeSet::new(),
        memory: memory::read(files, limited_by)?,
        pci: pci::read(files),
        disks: disk::all(files),
        disk: Disk {
            total_bytes: 0,
            available_bytes: 0,
        },
        hostname: String::new(),
        boot_id: String::new(),
    })
}

const HOSTNAME: &str = "proc/sys/kernel/hostname";
const BOOT_ID: &str = "proc/sys/kernel/random/boot_id";

fn text(files: &Files, name: &str) -> Result<String, DiscoverError> {
    let content = files.read(name);
    let content = content.map_err(|source| files.unreadable(name, source))?;
    let content = content.trim();
    if content.is_empty() || content.len() > 255 {
        return Err(files.invalid_content(name, content, "one short line"));
    }
    Ok(content.to_owned())
}
