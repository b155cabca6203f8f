//! Volumes and mounts of a container group.

use serde::{Deserialize, Serialize};

use crate::quantity::Bytes;

/// A volume of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Volume {
    /// Unique in the group; same syntax as a container name.
    pub name: String,
    /// Where its files come from.
    pub source: Source,
}

/// Where the files of a volume come from.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Source {
    /// An empty directory that ends with the run.
    Empty {
        /// Uses a tmpfs, which counts as memory.
        memory: bool,
        /// The size limit of a tmpfs; zero = none.
        size: Bytes,
        /// Backs it with the group's huge pages of this size; zero = ordinary memory.
        page: Bytes,
    },
    /// A directory or file of the node, at this absolute path.
    Host {
        /// The path on the node.
        path: String,
        /// The required file type.
        kind: HostKind,
    },
    /// Secrets and projected files, which the framework sends directly to the agent so that they
    /// never reach a master or the log. The group starts only after they arrive.
    Supplied,
}

/// The file type required at a host path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HostKind {
    /// Any type.
    #[default]
    Any,
    /// A directory.
    Directory,
    /// A directory, created if missing.
    DirectoryOrCreate,
    /// An ordinary file.
    File,
    /// A regular file, created if missing.
    FileOrCreate,
    /// A socket.
    Socket,
    /// The node of a character device.
    CharDevice,
    /// The node of a block device.
    BlockDevice,
}

impl HostKind {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::Any,
        Self::Directory,
        Self::DirectoryOrCreate,
        Self::File,
        Self::FileOrCreate,
        Self::Socket,
        Self::CharDevice,
        Self::BlockDevice,
    ];

    /// The name on the wire, as in Kubernetes; empty for any type.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Any => "",
            Self::Directory => "Directory",
            Self::DirectoryOrCreate => "DirectoryOrCreate",
            Self::File => "File",
            Self::FileOrCreate => "FileOrCreate",
            Self::Socket => "Socket",
            Self::CharDevice => "CharDevice",
            Self::BlockDevice => "BlockDevice",
        }
    }

    /// Parses a name returned by [`Self::word`].
    #[must_use]
    pub fn named(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.word() == word)
    }
}

/// Mount propagation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Propagation {
    /// None.
    #[default]
    None,
    /// The container sees later mounts of the node.
    FromNode,
    /// The node also sees the container's mounts.
    BothWays,
}

/// A directory or file that a container sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Mount {
    /// On the node, absolute; empty with a volume.
    pub source: String,
    /// In the container, absolute.
    pub target: String,
    /// Mounts it read-only.
    pub read_only: bool,
    /// The name of one of the group's volumes.
    pub volume: String,
    /// A relative path within the volume, created if missing; empty = the whole volume.
    pub path: String,
    /// How later mounts below it propagate.
    pub propagation: Propagation,
}

impl Volume {
    pub(super) fn fault(&self) -> Option<&'static str> {
        match &self.source {
            Source::Host { path, .. } if !is_path(path) => Some("must be an absolute path"),
            Source::Host { .. } | Source::Empty { .. } | Source::Supplied => None,
        }
    }
}

impl Mount {
    /// The violated rule, if any. It does not check that the volume exists.
    pub(super) fn fault(&self) -> Option<&'static str> {
        let is_named = !self.volume.is_empty();
        if !is_path(&self.target) || (!is_named && !is_path(&self.source)) {
            Some("must be absolute paths, on the node and in the container")
        } else if is_named && !self.source.is_empty() {
            Some("must name a volume or a path of the node, not both")
        } else if (!is_named && !self.path.is_empty()) || !is_inside(&self.path) {
            Some("a subpath needs a volume, and must be relative without '..'")
        } else {
            None
        }
    }
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && !path.contains('\0')
}

/// Whether a path is relative and has no `..`. The empty path qualifies.
#[must_use]
pub fn is_inside(path: &str) -> bool {
    !path.starts_with('/') && !path.contains('\0') && path.split('/').all(|part| part != "..")
}
