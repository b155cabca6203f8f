//! What comes with granted devices: environment, device nodes, mounts.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Slice;

/// A device node that a task may open.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeEdit {
    /// On the host. Its numbers are read at each start: they may change with a reboot.
    pub host: PathBuf,
    /// As the task sees it.
    pub task: PathBuf,
    /// Of `r`, `w` and `m` (make the node).
    pub access: String,
}

/// A file or directory of the host that a task sees.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MountEdit {
    /// On the host.
    pub host: PathBuf,
    /// As the task sees it.
    pub task: PathBuf,
    /// The task cannot change it.
    pub read_only: bool,
}

/// All that a task gets with its devices, besides the right to use them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edits {
    /// Variables; the task's own go before them.
    pub environment: BTreeMap<String, String>,
    /// Device nodes.
    pub nodes: Vec<NodeEdit>,
    /// Mounts, in order.
    pub mounts: Vec<MountEdit>,
    /// Parts of caches that are its alone.
    pub slices: Vec<Slice>,
    /// What plugins have to tell a container runtime.
    pub annotations: BTreeMap<String, String>,
    /// CDI names of devices with hooks or groups, which only a container runtime can give.
    pub for_runtime: Vec<String>,
    /// What containers get in place of all this, by their names.
    pub containers: BTreeMap<String, Self>,
}

impl Edits {
    /// What one container gets.
    pub(crate) fn of(&self, container: &str) -> &Self {
        self.containers.get(container).unwrap_or(self)
    }
}
