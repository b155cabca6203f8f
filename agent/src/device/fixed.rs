//! Statically configured devices: their paths, CDI names and cache slices, and their NUMA nodes.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use mete_model::{Device, DeviceId};

use super::Listed;
use crate::cgroup::cache_slice::{self, Slice};
use crate::runtime::edits::{Edits, MountEdit, NodeEdit};

/// Something that comes with a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// A device node, or a file or directory, by its path.
    Path {
        /// On the host, and as the task sees it.
        path: PathBuf,
        /// Whether the task may write to it. By default only device nodes are writable.
        writable: Option<bool>,
    },
    /// A device of a CDI spec, `VENDOR/CLASS=NAME`.
    Cdi(String),
    /// A part of a cache.
    Slice(Slice),
}

/// The text is not a valid [`Part`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a valid device part: expected an absolute path with an optional :ro or :rw \
     suffix, a CDI name such as nvidia.com/gpu=0, or cache ways such as L3:0=f0"
)]
pub struct BadPart(String);

impl std::str::FromStr for Part {
    type Err = BadPart;

    fn from_str(text: &str) -> Result<Self, BadPart> {
        if text.starts_with('/') {
            let (path, writable) = match text.rsplit_once(':') {
                Some((path, "ro")) => (path, Some(false)),
                Some((path, "rw")) => (path, Some(true)),
                Some(_) | None => (text, None),
            };
            let path = PathBuf::from(path);
            return Ok(Self::Path { path, writable });
        }
        if let Ok(slice) = text.parse() {
            return Ok(Self::Slice(slice));
        }
        if super::cdi::is_name(text) {
            return Ok(Self::Cdi(text.to_owned()));
        }
        Err(BadPart(text.to_owned()))
    }
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path { path, writable } => {
                let access = match writable {
                    Some(true) => ":rw",
                    Some(false) => ":ro",
                    None => "",
                };
                write!(f, "{}{access}", path.display())
            }
            Self::Cdi(name) => f.write_str(name),
            Self::Slice(slice) => slice.fmt(f),
        }
    }
}

impl Part {
    /// The cache slice, if this part is one.
    #[must_use]
    pub fn slice(&self) -> Option<&Slice> {
        match self {
            Self::Slice(slice) => Some(slice),
            Self::Path { .. } | Self::Cdi(_) => None,
        }
    }

    /// Adds a path or slice to `edits`. A CDI name is returned instead.
    ///
    /// # Errors
    /// The path does not exist.
    pub(super) fn add_to(&self, edits: &mut Edits) -> Result<Option<String>, String> {
        let (path, writable) = match self {
            Self::Path { path, writable } => (path, writable),
            Self::Cdi(name) => return Ok(Some(name.clone())),
            Self::Slice(slice) => {
                edits.slices.push(slice.clone());
                return Ok(None);
            }
        };
        let found = std::fs::metadata(path);
        let found = found.map_err(|error| format!("device path {}: {error}", path.display()))?;
        if is_node(found.file_type()) {
            let access = if writable.unwrap_or(true) { "rw" } else { "r" };
            edits.nodes.push(NodeEdit {
                host: path.clone(),
                task: path.clone(),
                access: access.to_owned(),
            });
        } else {
            edits.mounts.push(MountEdit {
                host: path.clone(),
                task: path.clone(),
                read_only: !writable.unwrap_or(false),
            });
        }
        Ok(None)
    }
}

/// The first missing path of each configured device that has one. Blocks on the file system.
pub(crate) fn missing_paths(parts: &BTreeMap<DeviceId, Vec<Part>>) -> BTreeMap<DeviceId, PathBuf> {
    let absent = |part: &Part| match part {
        Part::Path { path, .. } => (!path.exists()).then(|| path.clone()),
        Part::Cdi(_) | Part::Slice(_) => None,
    };
    parts
        .iter()
        .filter_map(|(id, parts)| Some((id.clone(), parts.iter().find_map(absent)?)))
        .collect()
}

fn is_node(kind: std::fs::FileType) -> bool {
    kind.is_char_device() || kind.is_block_device()
}

/// Looks up the NUMA nodes of configured devices in sysfs. A device with cache ways is unhealthy if
/// resctrl is not mounted.
pub fn with_numa_nodes(
    devices: &[Device],
    parts: &BTreeMap<DeviceId, Vec<Part>>,
    sysfs: &Path,
) -> Vec<Listed> {
    let locate = |device: &Device| {
        let parts = parts.get(&device.id).into_iter().flatten();
        let mut nodes: Vec<u32> = Vec::new();
        let mut device = device.clone();
        for part in parts {
            nodes.extend(numa_node(part, sysfs));
            if matches!(part, Part::Slice(_)) && !cache_slice::can_divide(&cache_slice::root(sysfs))
            {
                device.healthy = false;
            }
        }
        nodes.sort_unstable();
        nodes.dedup();
        Listed { device, nodes }
    };
    devices.iter().map(locate).collect()
}

fn numa_node(part: &Part, sysfs: &Path) -> Option<u32> {
    let path = match part {
        Part::Path { path, .. } => path,
        Part::Slice(slice) => return slice.numa_node(sysfs),
        Part::Cdi(_) => return None,
    };
    let found = std::fs::metadata(path).ok()?;
    let kind = if found.file_type().is_block_device() {
        "block"
    } else if found.file_type().is_char_device() {
        "char"
    } else {
        return None;
    };
    let (major, minor) = (
        rustix::fs::major(found.rdev()),
        rustix::fs::minor(found.rdev()),
    );
    let file = sysfs.join(format!("dev/{kind}/{major}:{minor}/device/numa_node"));
    // The file holds -1 if the node is unknown.
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}
