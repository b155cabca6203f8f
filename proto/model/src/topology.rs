//! A machine's hardware topology (cores, caches, NUMA nodes and devices) and a task's alignment
//! requirements.
//!
//! The agent discovers the topology, and [`crate::fit::fit_on`] uses it. Ids are the kernel's, so
//! they may have gaps. A NUMA node may have no CPUs or no memory.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::counts::Amounts;
use crate::cpu_set::CpuSet;
use crate::device::DeviceId;
use crate::quantity::Bytes;
use crate::text::BadText;

/// Huge pages by their size.
pub type Pages = Amounts<Bytes>;

/// Memory and huge pages of NUMA nodes.
pub type Local = Amounts<NodeMemory>;

/// One memory pool of a NUMA node: ordinary memory in bytes, or huge pages of one size. Written `0`
/// and `0/2097152`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct NodeMemory {
    /// The NUMA node.
    pub node: u32,
    /// Size of the huge pages; `None` = ordinary memory.
    pub page: Option<Bytes>,
}

impl NodeMemory {
    /// The ordinary memory of a node.
    #[must_use]
    pub fn ordinary(node: u32) -> Self {
        Self { node, page: None }
    }

    /// The huge pages of one size on a node.
    #[must_use]
    pub fn pages(node: u32, size: Bytes) -> Self {
        let page = Some(size);
        Self { node, page }
    }
}

impl fmt::Display for NodeMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.page {
            None => write!(f, "{}", self.node),
            Some(size) => write!(f, "{}/{}", self.node, size.0),
        }
    }
}

impl FromStr for NodeMemory {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let rule = "NODE, or NODE/BYTES for huge pages of that size";
        let bad = || BadText::new("memory of a NUMA node", text, rule);
        let (node, page) = match text.split_once('/') {
            None => (text, None),
            Some((node, size)) => (node, Some(Bytes(size.parse().map_err(|_| bad())?))),
        };
        let node = node.parse().map_err(|_| bad())?;
        Ok(Self { node, page })
    }
}

impl From<NodeMemory> for String {
    fn from(memory: NodeMemory) -> Self {
        memory.to_string()
    }
}

impl TryFrom<String> for NodeMemory {
    type Error = BadText;

    fn try_from(text: String) -> Result<Self, BadText> {
        text.parse()
    }
}

/// The type of a core on a hybrid CPU.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum CoreKind {
    /// All cores are alike, or nothing is known.
    #[default]
    Plain,
    /// A performance core.
    Performance,
    /// An efficiency core.
    Efficient,
}

/// One physical core.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Core {
    /// Its online logical CPUs; never empty.
    pub threads: CpuSet,
    /// Physical package, or [`Self::UNKNOWN`].
    pub socket: u32,
    /// Die in the package.
    pub die: u32,
    /// The kernel's number of the core, unique only within its die.
    pub core: u32,
    /// Last-level cache: the lowest CPU, online or not, that shares it, or [`Self::UNKNOWN`].
    pub cache: u32,
    /// NUMA node; `None` where the kernel names none.
    pub node: Option<u32>,
    /// The core's type.
    pub kind: CoreKind,
    /// On the kernel's list of isolated CPUs: no shared task runs there.
    pub isolated: bool,
}

impl Core {
    /// The id of a socket or cache that the kernel does not describe.
    pub const UNKNOWN: u32 = u32::MAX;
}

/// One NUMA node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Node {
    /// The kernel's number.
    pub id: u32,
    /// All its memory; 0 for nodes that have none.
    pub memory: Bytes,
    /// The distance to each node of the list, in order; 10 = itself. Empty if the kernel reports
    /// none.
    pub distances: Vec<u32>,
}

/// The hardware topology of a machine. An empty one is unknown at every level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Topology {
    /// All physical cores with an online CPU, offered or not, by their lowest CPU.
    pub cores: Vec<Core>,
    /// All online NUMA nodes, by id.
    pub nodes: Vec<Node>,
    /// The NUMA nodes near each device. An unlisted device is equally near to all.
    pub devices: BTreeMap<DeviceId, Vec<u32>>,
    /// Online CPUs that are reserved for the host and never offered.
    pub reserved: CpuSet,
    /// Offline CPUs.
    pub offline: CpuSet,
    /// Pairs of devices that work best together, the heaviest first. An agent reports disjoint pairs
    /// of weight 1; a [linked topology](crate::Inventory::linked_topology) has weights.
    #[serde(default)]
    pub links: Vec<Link>,
    /// Its disks, by name.
    #[serde(default)]
    pub disks: Vec<BlockDevice>,
}

/// Two devices, and how well they are connected.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Link {
    /// The devices.
    pub pair: [DeviceId; 2],
    /// At least 1; greater is better.
    pub weight: usize,
}

impl Link {
    /// Whether the links have weights. Otherwise only their order ranks them.
    #[must_use]
    pub fn are_weighted(links: &[Self]) -> bool {
        links.first().is_some_and(|heaviest| heaviest.weight > 1)
    }
}

/// A disk of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlockDevice {
    /// The kernel's name, such as `nvme0n1`.
    pub name: String,
    /// The size of the whole device.
    pub size: Bytes,
    /// The kernel reports it as rotational.
    pub rotational: bool,
    /// NUMA node; `None` where the kernel names none.
    pub node: Option<u32>,
}

impl Topology {
    /// Whether the domain of every core at this level is known, so that tasks can be aligned to it.
    #[must_use]
    pub fn knows(&self, level: Level) -> bool {
        let Some(first) = self.cores.first() else {
            return !self.nodes.is_empty();
        };
        let knows_node = |core: &Core| {
            // A single socket needs no NUMA support in the kernel.
            let is_one_socket = core.socket == first.socket && core.socket != Core::UNKNOWN;
            core.node.is_some() || self.nodes.is_empty() && is_one_socket
        };
        self.cores.iter().all(|core| match level {
            Level::Numa => knows_node(core),
            // Alignment at any level binds memory to the NUMA nodes of the cores.
            _ if self.nodes.len() > 1 && core.node.is_none() => false,
            Level::Core => true,
            Level::Cache => core.cache != Core::UNKNOWN,
            Level::Socket => core.socket != Core::UNKNOWN,
        })
    }

    /// CPUs on which no shared task runs: the kernel isolates them or a sibling thread.
    #[must_use]
    pub fn isolated(&self) -> CpuSet {
        let isolated = self.cores.iter().filter(|core| core.isolated);
        isolated.flat_map(|core| core.threads.iter()).collect()
    }
}

/// Nested topology levels, smallest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Level {
    /// One physical core.
    Core,
    /// Cores that share a last-level cache.
    Cache,
    /// One NUMA node.
    Numa,
    /// One physical package.
    Socket,
}

impl Level {
    /// All levels, the smallest first.
    pub const ALL: [Self; 4] = [Self::Core, Self::Cache, Self::Numa, Self::Socket];

    /// The name in claims and tables.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Core => "core",
            Self::Cache => "cache",
            Self::Numa => "numa",
            Self::Socket => "socket",
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl FromStr for Level {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let mut all = Self::ALL.into_iter();
        let rule = "core, cache, numa or socket";
        all.find(|level| level.word() == text.trim())
            .ok_or_else(|| BadText::new("level", text, rule))
    }
}

/// Keeps all of a task's resources within one domain of a level. Written `numa` if required and
/// `numa?` if preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Align {
    /// The level of the domain.
    pub level: Level,
    /// If set, the task waits until it fits in one domain.
    pub required: bool,
}

impl fmt::Display for Align {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.level, if self.required { "" } else { "?" })
    }
}

impl FromStr for Align {
    type Err = BadText;

    fn from_str(text: &str) -> Result<Self, BadText> {
        let (level, required) = match text.trim().strip_suffix('?') {
            Some(level) => (level, false),
            None => (text, true),
        };
        let rule = "core, cache, numa or socket, followed by ? if it is only preferred";
        let level = level.parse();
        let level = level.map_err(|_| BadText::new("alignment", text, rule))?;
        Ok(Self { level, required })
    }
}

/// A task's requirements on the machine's topology.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Layout {
    /// Requires whole physical cores, so no other task runs on a sibling thread. Otherwise whole
    /// cores are only preferred.
    pub whole_cores: bool,
    /// Alignment within one domain.
    pub align: Option<Align>,
    /// Spreads exclusive CPUs evenly over the domains of this level, within what `align` allows.
    pub spread: Option<Level>,
}

impl Layout {
    /// Whether it has no requirements.
    #[must_use]
    pub fn is_any(&self) -> bool {
        *self == Self::default()
    }

    /// The three fields as text, empty where unset.
    #[must_use]
    pub fn texts(&self) -> [String; 3] {
        let text =
            |part: Option<&dyn fmt::Display>| part.map_or_else(String::new, |p| p.to_string());
        [
            text(self.whole_cores.then_some(&"whole" as &dyn fmt::Display)),
            text(self.align.as_ref().map(|align| align as &dyn fmt::Display)),
            text(self.spread.as_ref().map(|level| level as &dyn fmt::Display)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alignment_and_node_memory_round_trip() {
        for text in ["core", "cache?", "numa", "socket?"] {
            assert_eq!(text.parse::<Align>().expect(text).to_string(), text);
        }
        for text in ["3", "0/2097152"] {
            assert_eq!(text.parse::<NodeMemory>().expect(text).to_string(), text);
        }
        for bad in ["", "?", "node", "numa??"] {
            assert!(bad.parse::<Align>().is_err(), "{bad}");
        }
        for bad in ["", "x", "1/", "1/2/3"] {
            assert!(bad.parse::<NodeMemory>().is_err(), "{bad}");
        }
    }
}
