//! The environment variables, device nodes and mounts that come with granted devices, modelled on
//! CDI's container edits.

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
    /// Any of `r`, `w` and `m` (mknod).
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

/// The changes to a task's environment that its devices require.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edits {
    /// Environment variables. The task's own take precedence.
    pub environment: BTreeMap<String, String>,
    /// Device nodes.
    pub nodes: Vec<NodeEdit>,
    /// Mounts, in order.
    pub mounts: Vec<MountEdit>,
    /// Exclusive cache and memory bandwidth allocations.
    pub slices: Vec<Slice>,
    /// Plugin annotations for the container runtime.
    pub annotations: BTreeMap<String, String>,
    /// CDI names of devices with hooks or groups, which only a container runtime can give.
    pub for_runtime: Vec<String>,
    /// Per-container edits, which replace these, by container name.
    pub containers: BTreeMap<String, Self>,
}

impl Edits {
    pub(crate) fn of(&self, container: &str) -> &Self {
        self.containers.get(container).unwrap_or(self)
    }
}
