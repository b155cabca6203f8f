//! How the cores, caches, memory and devices of one machine lie to each other, and how a task wants
//! them to lie.
//!
//! An agent reads it from its machine; whoever picks names for a task picks with it. Ids are the
//! kernel's: they may have holes, and a NUMA node may have no CPUs, or no memory.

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

/// What lies on one NUMA node: its ordinary memory, in bytes, or its huge pages of one size, in
/// pages. Written `0` and `0/2097152`.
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

/// What sort of core it is, where a machine has several.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum CoreKind {
    /// All cores are alike, or nothing is known.
    #[default]
    Plain,
    /// A fast one.
    Performance,
    /// A thrifty one.
    Efficient,
}

/// One physical core.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Core {
    /// Its online logical CPUs; never empty.
    pub threads: CpuSet,
    /// Physical package.
    pub socket: u32,
    /// Die in the package.
    pub die: u32,
    /// The kernel's number of the core, unique only within its die.
    pub core: u32,
    /// Last-level cache: the lowest CPU, online or not, that shares it.
    pub cache: u32,
    /// NUMA node; `None` where the kernel names none.
    pub node: Option<u32>,
    /// Sort of core.
    pub kind: CoreKind,
    /// On the kernel's list of isolated CPUs: no shared task runs there.
    pub isolated: bool,
}

/// One NUMA node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Node {
    /// The kernel's number.
    pub id: u32,
    /// All its memory; 0 for nodes that have none.
    pub memory: Bytes,
    /// To each node of the list, in its order: 10 = itself. Empty where the kernel says nothing.
    pub distances: Vec<u32>,
}

/// How the parts of one machine lie to each other. Nothing in it = all lies in one place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Topology {
    /// All physical cores with an online CPU, offered or not, by their lowest CPU.
    pub cores: Vec<Core>,
    /// All online NUMA nodes, by id.
    pub nodes: Vec<Node>,
    /// NUMA nodes that devices are close to; a device that is not in it is as close to all.
    pub devices: BTreeMap<DeviceId, Vec<u32>>,
    /// Online CPUs that are kept for the host and never offered.
    pub reserved: CpuSet,
    /// CPUs that the machine has and that are not online.
    pub offline: CpuSet,
    /// Pairs of devices that work best together, by the advice of their plugin.
    #[serde(default)]
    pub links: Vec<[DeviceId; 2]>,
    /// Its disks, by name.
    #[serde(default)]
    pub disks: Vec<BlockDevice>,
}

/// A disk of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlockDevice {
    /// The kernel's name, such as `nvme0n1`.
    pub name: String,
    /// All of it, whatever is on it.
    pub size: Bytes,
    /// The kernel takes it for one with platters.
    pub rotational: bool,
    /// NUMA node; `None` where the kernel names none.
    pub node: Option<u32>,
}

impl Topology {
    /// CPUs on which no shared task runs: the kernel keeps them free of others, or a thread beside
    /// them.
    #[must_use]
    pub fn isolated(&self) -> CpuSet {
        let isolated = self.cores.iter().filter(|core| core.isolated);
        isolated.flat_map(|core| core.threads.iter()).collect()
    }
}

/// Places that contain each other, the smallest first.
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

    /// The word in claims and tables.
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

/// All that a task gets of a machine in one place of a level. Written `numa` where it rather waits,
/// `numa?` where it rather runs apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Align {
    /// Which places.
    pub level: Level,
    /// Rather wait than lie apart.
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
        let rule = "core, cache, numa or socket, with ? behind it where it is only preferred";
        let level = level.parse();
        let level = level.map_err(|_| BadText::new("alignment", text, rule))?;
        Ok(Self { level, required })
    }
}

/// How what a task gets of a machine shall lie there.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Layout {
    /// Exclusive CPUs are whole physical cores: nobody else runs on a thread beside the task's.
    /// Without it whole cores are taken first, and single threads where none is left.
    pub whole_cores: bool,
    /// In one place.
    pub align: Option<Align>,
    /// Exclusive CPUs evenly over places of this level; within what `align` leaves.
    pub spread: Option<Level>,
}

impl Layout {
    /// Asks for nothing.
    #[must_use]
    pub fn is_any(&self) -> bool {
        *self == Self::default()
    }

    /// The three wishes as texts, empty where there is none.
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
    fn places_are_written_as_they_are_read() {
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
