//! Finds the device nodes that tasks get without a grant, such as FUSE and InfiniBand.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::device::gpu::Gpu;
use crate::device::{NodeEdit, Part, Settings, cdi};

/// The nodes of interconnects that tasks get only by a setting, with that setting.
const INTERCONNECTS: [(&str, &str); 3] = [
    ("/dev/cxi*", "devices.common"),
    ("/dev/hfi1*", "devices.common"),
    ("/dev/nvidia-caps-imex-channels", "devices.with_gpus"),
];

/// The first node of each interconnect of which no task can get any, and the setting to change.
pub(crate) fn hidden_interconnects(settings: &Settings) -> Vec<(PathBuf, &'static str)> {
    let patterns = settings.common.iter().chain(&settings.with_gpus);
    let mut given = Vec::from_iter(patterns.flat_map(|it| expand(it)));
    for part in settings.parts.values().flatten() {
        if let Part::Path { path, .. } = part {
            given.extend(expand(path));
        }
    }
    let hidden = INTERCONNECTS.into_iter().filter_map(|(pattern, setting)| {
        let nodes = expand(pattern.as_ref());
        let is_hidden = !nodes.iter().any(|it| given.contains(it));
        is_hidden.then_some((nodes.into_iter().min()?, setting))
    });
    hidden.collect()
}

/// The nodes that `patterns` name now, except those of GPUs, static devices and SR-IOV functions.
pub(super) fn nodes(patterns: &[PathBuf], settings: &Settings, gpus: &[Gpu]) -> Vec<NodeEdit> {
    let parts = settings.parts.values().flatten();
    let parts = parts.flat_map(|part| match part {
        Part::Path { path, .. } => vec![path.clone()],
        // A GPU's spec is too large to read at every launch.
        Part::Cdi(name) if !name.contains("/gpu=") => {
            let edits = cdi::resolve(&settings.cdi, std::slice::from_ref(name)).unwrap_or_default();
            edits.nodes.into_iter().map(|it| it.host).collect()
        }
        Part::Cdi(_) | Part::Slice(_) => Vec::new(),
    });
    let managed = parts.chain(gpus.iter().flat_map(|gpu| gpu.nodes.clone()));
    let managed: Vec<_> = managed.filter_map(|path| identity(&path)).collect();
    let paths = patterns.iter().flat_map(|pattern| expand(pattern));
    paths
        .filter(|path| identity(path).is_some_and(|it| !managed.contains(&it)))
        .filter(|path| patterns.contains(path) || !is_virtual_function(path))
        // This also checks the agent's own device cgroup, which a task's cannot exceed.
        .filter(|path| access(path, Access::READ_OK | Access::WRITE_OK).is_ok())
        .map(NodeEdit::read_write)
        .collect()
}

/// Plugins hand out SR-IOV functions, and name their nodes only at a launch.
fn is_virtual_function(path: &Path) -> bool {
    let Some((false, number)) = identity(path) else {
        return false;
    };
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    Path::new(&format!("/sys/dev/char/{major}:{minor}/device/physfn")).exists()
}

/// Whether a node is a block device, and its number.
fn identity(path: &Path) -> Option<(bool, u64)> {
    let found = path.metadata().ok()?;
    let is_block = found.file_type().is_block_device();
    (is_block || found.file_type().is_char_device()).then(|| (is_block, found.rdev()))
}

/// The existing paths that `pattern` names: itself, a directory's entries, or those that match a
/// trailing `*`.
pub(super) fn expand(pattern: &Path) -> Vec<PathBuf> {
    let name = pattern.file_name().and_then(|name| name.to_str());
    let prefix = name.and_then(|name| name.strip_suffix('*'));
    let (directory, prefix) = match pattern.parent().zip(prefix) {
        Some(split) => split,
        None if pattern.is_dir() => (pattern, ""),
        None => return Vec::from_iter(pattern.exists().then(|| pattern.to_owned())),
    };
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .collect()
}
