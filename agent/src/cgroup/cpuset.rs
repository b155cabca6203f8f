//! Writes the CPUs and memory nodes of cpusets, in an order that cgroup v1 accepts.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::files::CgroupFiles;
use super::limits::{self, Setting};
use super::{Controller, Difference, IsolateError, TaskCgroup};
use crate::cpu_list::{format_list, parse_list};

pub(super) const CPUS: &str = "cpuset.cpus";
pub(super) const MEMS: &str = "cpuset.mems";

/// Attempts to narrow a cpuset in which containers are starting.
const MAX_ATTEMPTS: u32 = 10;

/// The directory of a task cgroup's cpuset. On v1, several task cgroups may share it.
pub(super) fn directory(cgroup: &TaskCgroup) -> Option<&PathBuf> {
    let v1 = cgroup.v1.get(&Controller::Cpuset);
    v1.map(|own| &own.directory).or(cgroup.v2.as_ref())
}

/// Reads a list; it is empty if the cpuset inherits it or is gone.
pub(super) fn read(files: &dyn CgroupFiles, directory: &Path, file: &str) -> BTreeSet<u32> {
    let text = files.read(&directory.join(file)).unwrap_or_default();
    parse_list(&text).unwrap_or_default()
}

/// Writes a list if it differs, unless the list is empty or the cpuset is gone.
pub(super) fn write(
    files: &dyn CgroupFiles,
    directory: &Path,
    file: &'static str,
    list: &BTreeSet<u32>,
) -> Result<Vec<Difference>, IsolateError> {
    if list.is_empty() {
        return Ok(Vec::new());
    }
    let setting = Setting::new(Controller::Cpuset, file, format_list(list));
    match limits::apply(files, directory, &setting) {
        Ok(difference) => Ok(Vec::from_iter(difference)),
        Err(error) if error.is_missing() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Writes a list to a cpuset that has children. On v1 a child must stay within its parent, so this
/// widens the parent, calls `write_children` and then narrows the parent.
pub(super) fn write_parent(
    files: &dyn CgroupFiles,
    parent: &Path,
    file: &'static str,
    list: &BTreeSet<u32>,
    mut write_children: impl FnMut() -> Result<(), IsolateError>,
) -> Result<Vec<Difference>, IsolateError> {
    let mut attempts = 0_u32;
    loop {
        let before = read(files, parent, file);
        let widened = if list.is_subset(&before) {
            Vec::new()
        } else {
            write(files, parent, file, &(&before | list))?
        };
        write_children()?;
        if before.is_subset(list) {
            return Ok(widened);
        }
        attempts = attempts.saturating_add(1);
        match write(files, parent, file, list) {
            // A container that started meanwhile has copied the wider list.
            Err(error) if error.is_busy() && attempts < MAX_ATTEMPTS => {}
            written => return written,
        }
    }
}

pub(super) fn children(files: &dyn CgroupFiles, directory: &Path) -> Vec<String> {
    files.names(directory).unwrap_or_default().directories
}
