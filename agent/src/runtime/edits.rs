//! The environment variables, device nodes and mounts that come with granted devices, modelled on
//! CDI's container edits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::gpu_access::GpuAccess;
use crate::cgroup::cache_slice::Slice;

/// The prefixes of the device nodes of InfiniBand, Slingshot and Omni-Path, which need locked memory.
pub(crate) const RDMA_DEVICES: &[&str] = &["/dev/infiniband/", "/dev/cxi", "/dev/hfi1"];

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

impl NodeEdit {
    pub(crate) fn read_write(path: PathBuf) -> Self {
        Self {
            host: path.clone(),
            task: path,
            access: "rw".to_owned(),
        }
    }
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
    /// Nodes that a process gets without a grant. They keep the host's owner and mode.
    pub(crate) common: Vec<NodeEdit>,
    pub(crate) gpus: GpuAccess,
    /// What the task shares with the other members of its group.
    pub(crate) shared_memory: Option<super::view::shared_memory::SharedMemory>,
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
    pub(crate) fn has_node(&self, path: &Path) -> bool {
        self.nodes.iter().any(|node| node.task == path)
    }

    /// Adds a node unless the task has one at that path.
    pub(crate) fn add_node(&mut self, node: NodeEdit) {
        if !self.has_node(&node.task) {
            self.nodes.push(node);
        }
    }

    pub(crate) fn of(&self, container: &str) -> &Self {
        self.containers.get(container).unwrap_or(self)
    }
}
