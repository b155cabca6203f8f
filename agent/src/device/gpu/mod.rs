//! GPU discovery: NVIDIA through NVML, AMD through the kernel's KFD topology in sysfs.
//!
//! `monitor` polls the drivers, NVML through the child process in `probe`, and `bus` finds the GPUs
//! that they lack. `faults` remembers errors, `claim` finds the GPUs behind a device id, `merge` decides
//! under which id each GPU is offered, `report` says which are not, and `hold` tracks and measures the
//! GPUs of live runs.
//!
//! Promise: a GPU is never given to two runs under ids from different sources.

mod amd;
mod bus;
mod claim;
mod clear;
mod faults;
mod hold;
mod idle;
mod last_scan;
mod locks;
mod merge;
mod model;
mod monitor;
mod nvidia;
mod nvidia_health;
mod nvlinks;
mod nvml_calls;
pub(crate) mod probe;
mod report;
mod selection;
mod xid;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(super) use self::claim::vendor_of;
pub use self::clear::{ClearError, clear};
use self::faults::Faults;
pub(crate) use self::hold::Hold;
pub(crate) use self::locks::Locks;
pub(super) use self::model::short_name;
use self::monitor::Monitor;
use self::probe::{AGENT_WAIT, COMMAND_WAIT, Supervisor};
pub use self::selection::{GpuName, Selection, Selector};
use crate::discover::Roots;
pub use crate::runtime::gpu_access::Vendor;

impl Vendor {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Nvidia => "nvidia",
            Self::Amd => "amd",
        }
    }

    pub(super) fn dra_driver(self) -> &'static str {
        match self {
            Self::Nvidia => "gpu.nvidia.com",
            Self::Amd => "gpu.amd.com",
        }
    }
}

/// A GPU, a MIG instance or a partition of an AMD GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gpu {
    /// `GPU-…` or `MIG-…`. For AMD it is not always a name that ROCm knows.
    pub uuid: String,
    /// Its vendor.
    pub vendor: Vendor,
    /// Its NVML index, or its position among KFD's GPUs. A MIG instance has its parent's.
    pub index: u32,
    /// Its PCI address as sysfs writes it.
    pub pci: String,
    /// The UUID of the GPU that a MIG instance is part of.
    pub parent: Option<String>,
    /// Its device nodes, without those that all GPUs of the driver share.
    pub nodes: Vec<PathBuf>,
    /// Another name: `0:1` for a MIG instance, the sysfs device for AMD.
    pub alias: Option<String>,
    /// The full product name.
    pub product: String,
    /// The short name in its class.
    pub model: String,
    /// Its total memory.
    pub memory_bytes: u64,
    /// The NUMA node of its PCI slot.
    pub numa_node: Option<u32>,
    /// Its row of the link matrix, in the notation of `nvidia-smi topo -m`.
    pub links: Vec<String>,
    /// Whether MIG is enabled, so that only its instances are usable.
    pub is_split: bool,
    /// The ids of a MIG instance's GPU instance and compute instance.
    pub instance: Option<(u32, u32)>,
    /// The memory that live processes held at the last scan.
    pub used_bytes: u64,
    /// Its uncorrectable memory errors since the driver was loaded or the GPU reset.
    pub memory_errors: u64,
    /// Whether its compute mode forbids all use.
    pub is_prohibited: bool,
    /// Whether it has disappeared from the driver's list.
    pub is_lost: bool,
    /// Why it has failed.
    pub fault: Option<String>,
    /// Whether its fault is an uncorrectable memory error that was not contained.
    pub is_corrupt: bool,
    /// Why a new task could not use it, although a running one may go on.
    pub obstacle: Option<String>,
}

impl Gpu {
    /// The index of a GPU that its driver does not number.
    const NO_INDEX: u32 = u32::MAX;

    /// The same GPU after it has disappeared from a scan.
    fn into_lost(mut self) -> Self {
        self.fault = Some("the driver has lost it".to_owned());
        self.is_lost = true;
        self.links.clear();
        self
    }

    /// Why it is unhealthy.
    fn problem(&self) -> Option<String> {
        let prohibited =
            || (self.is_prohibited).then(|| "its compute mode is prohibited".to_owned());
        let problem = self.fault.as_ref().or(self.obstacle.as_ref());
        problem.cloned().or_else(prohibited)
    }

    /// Whether `name` is its UUID, index, alias or PCI address. A replica suffix is ignored.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        let name = without_replica(name);
        self.has_uuid(name)
            || self.alias.as_deref() == Some(name)
            || self.parent.is_none() && name.parse() == Ok(self.index)
            || self.alias.is_none() && pci_address(name).as_ref() == Some(&self.pci)
    }

    /// NVIDIA's UUIDs may be abbreviated, as in CUDA, or embedded in the id of a sharing plugin.
    fn has_uuid(&self, name: &str) -> bool {
        match self.vendor {
            Vendor::Nvidia => {
                name.contains(&self.uuid) || name.len() >= 8 && self.uuid.starts_with(name)
            }
            Vendor::Amd => name == self.uuid,
        }
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let is_listed = self.index != Self::NO_INDEX;
        let all = [
            ("vendor", Some(self.vendor.name().to_owned())),
            ("model", Some(self.model.clone())),
            (
                "product",
                Some(self.product.clone()).filter(|it| !it.is_empty()),
            ),
            (
                "memory_mib",
                (is_listed || self.is_lost).then(|| (self.memory_bytes >> 20).to_string()),
            ),
            ("index", is_listed.then(|| self.index.to_string())),
            ("pci", Some(self.pci.clone())),
            ("numa_node", self.numa_node.map(|node| node.to_string())),
            (
                "links",
                (self.links.len() > 1).then(|| self.links.join(" ")),
            ),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect()
    }
}

/// One sample of a GPU's activity.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Load {
    /// MIG instances report none.
    percent: Option<u64>,
    memory_bytes: u64,
}

/// The part of the agent's configuration that discovery needs.
#[derive(Clone, Copy, Debug)]
pub struct Setup<'a> {
    pub(crate) selection: &'a Selection,
    pub(crate) roots: &'a Roots,
    pub(crate) state_directory: &'a Path,
    pub(crate) shim: Option<&'a (PathBuf, Vec<OsString>)>,
    pub(crate) has_whole_machine: bool,
}

/// The device manager's GPU state. The default discovers nothing.
#[derive(Debug, Default)]
pub(crate) struct Discovery {
    monitor: Monitor,
    has_whole_machine: bool,
    state_directory: PathBuf,
    locks: Option<Locks>,
    holds: Mutex<Vec<Weak<Hold>>>,
}

impl Discovery {
    /// Starts polling the drivers, and blocks until the first result: the agent for a few seconds at
    /// most, and a command for a minute. Only the agent saves faults.
    pub(crate) fn start(config: Setup<'_>, locks: Option<Locks>, is_agent: bool) -> Self {
        if config.selection.is_off() || !config.roots.live() {
            return Self::default();
        }
        let wait = if is_agent { AGENT_WAIT } else { COMMAND_WAIT };
        Self {
            monitor: Monitor::start(config.roots.clone(), supervisor(config, is_agent, wait)),
            has_whole_machine: config.has_whole_machine,
            state_directory: config.state_directory.to_owned(),
            locks,
            holds: Mutex::default(),
        }
    }

    /// Says how long NVIDIA's driver took to start, if that was long.
    pub(crate) fn slow_start(&self) -> Option<String> {
        self.monitor.slow_start()
    }
}

fn supervisor(config: Setup<'_>, saves: bool, wait: Duration) -> Supervisor {
    let own = || ("/proc/self/exe".into(), vec!["__shim".into()]);
    let boot_id: Option<String> = read_value(config.roots.procfs.join("sys/kernel/random/boot_id"));
    let faults = Faults::load(
        config.selection.clone(),
        config.state_directory,
        &boot_id.unwrap_or_default(),
        saves,
    );
    Supervisor::new(config.shim.cloned().unwrap_or_else(own), faults, wait)
}

/// Whether a discovered GPU could have this id.
pub(super) fn is_full_uuid(id: &str) -> bool {
    matches!(id.split_once('-'), Some(("GPU" | "MIG", rest)) if rest.len() >= 12)
}

/// NVIDIA's plugin names the time-sliced replicas of a GPU `ID::N`.
pub(super) fn without_replica(name: &str) -> &str {
    name.split_once("::").map_or(name, |(name, _)| name)
}

/// Normalizes a PCI address. NVML writes upper case and eight digits for the domain.
fn pci_address(text: &str) -> Option<String> {
    let numbers = text
        .split([':', '.'])
        .map(|it| u32::from_str_radix(it, 16).ok());
    let [domain, bus, slot, function] = numbers.collect::<Option<Vec<_>>>()?[..] else {
        return None;
    };
    Some(format!("{domain:04x}:{bus:02x}:{slot:02x}.{function:x}"))
}

fn pci_directory(sysfs: &Path, address: &str) -> PathBuf {
    sysfs.join("bus/pci/devices").join(address)
}

fn file_names(directory: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Parses a sysfs file with one value.
fn read_value<T: std::str::FromStr>(path: PathBuf) -> Option<T> {
    let text = std::fs::read_to_string(path).ok()?;
    text.trim_matches(['\n', '\0', ' ']).parse().ok()
}
