//! File operations on cgroupfs, behind a trait so that tests can record, fail or drop them.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::bpf;
use super::devices::Instruction;
use super::{IsolateError, group_above, name_of};

/// The operations on cgroupfs.
pub trait CgroupFiles: std::fmt::Debug + Send + Sync {
    /// The whole content.
    fn read(&self, path: &Path) -> io::Result<String>;

    /// Writes `value` in one call, without creating the file.
    fn write(&self, path: &Path, value: &str) -> io::Result<()>;

    /// A descriptor that can stand in for [`Self::read`] and [`Self::write`] on this file.
    fn open(&self, _path: &Path) -> Option<File> {
        None
    }

    /// Makes one directory.
    ///
    /// # Errors
    /// The system call failed; `AlreadyExists` included.
    fn make_directory(&self, path: &Path) -> io::Result<()>;

    /// Removes one empty directory.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Lists a directory.
    fn names(&self, path: &Path) -> io::Result<Names>;

    /// The name of mete's device program on a v2 cgroup, if it has one.
    fn device_program(&self, group: &Path) -> io::Result<Option<String>>;

    /// Attaches a device program to a v2 cgroup, replacing mete's earlier one.
    fn set_device_program(
        &self,
        group: &Path,
        name: &str,
        program: &[Instruction],
    ) -> io::Result<()>;
}

/// The entries of a directory.
#[derive(Debug, Clone, Default)]
pub struct Names {
    /// Control files.
    pub files: Vec<String>,
    /// Child cgroups.
    pub directories: Vec<String>,
}

/// The real cgroupfs.
#[derive(Debug, Clone, Copy, Default)]
pub struct KernelFiles;

impl CgroupFiles for KernelFiles {
    fn read(&self, path: &Path) -> io::Result<String> {
        // `take` hides the file, for which std would ask for a size that control files lack.
        let mut text = String::with_capacity(1000);
        match File::open(path).and_then(|it| it.take(u64::MAX).read_to_string(&mut text)) {
            Ok(_) => Ok(text),
            // Its cgroup is being removed.
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                Err(io::Error::new(io::ErrorKind::NotFound, error))
            }
            Err(error) => Err(error),
        }
    }

    fn write(&self, path: &Path, value: &str) -> io::Result<()> {
        // One write call: the kernel parses each on its own.
        let mut file = File::options().write(true).open(path)?;
        file.write_all(value.as_bytes())
    }

    fn open(&self, path: &Path) -> Option<File> {
        File::options().read(true).write(true).open(path).ok()
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        std::fs::create_dir(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir(path)
    }

    fn names(&self, path: &Path) -> io::Result<Names> {
        let mut names = Names::default();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            if entry.file_type()?.is_dir() {
                names.directories.push(name);
            } else {
                names.files.push(name);
            }
        }
        Ok(names)
    }

    fn device_program(&self, group: &Path) -> io::Result<Option<String>> {
        bpf::name_on(group)
    }

    fn set_device_program(
        &self,
        group: &Path,
        name: &str,
        program: &[Instruction],
    ) -> io::Result<()> {
        bpf::set(group, name, program)
    }
}

fn error(what: impl Into<String>, path: &Path, source: io::Error) -> IsolateError {
    IsolateError::Io {
        what: what.into(),
        path: path.to_owned(),
        source,
    }
}

/// Reads with the path in the error.
pub(super) fn read(files: &dyn CgroupFiles, path: &Path) -> Result<String, IsolateError> {
    files
        .read(path)
        .map_err(|source| error("read", path, source))
}

/// Writes with the path and value in the error.
pub(super) fn write(files: &dyn CgroupFiles, path: &Path, value: &str) -> Result<(), IsolateError> {
    files
        .write(path, value)
        .map_err(|source| error(format!("write {value:?} to"), path, source))
}

/// A control file with one value, which is read, written and read back. Opening a file of a new
/// cgroup costs more than all three, so it is opened once.
pub(super) struct ControlFile<'a> {
    files: &'a dyn CgroupFiles,
    path: &'a Path,
    opened: Option<File>,
}

impl<'a> ControlFile<'a> {
    pub(super) fn open(files: &'a dyn CgroupFiles, path: &'a Path) -> Self {
        let opened = files.open(path);
        Self {
            files,
            path,
            opened,
        }
    }

    /// The value, without its newline.
    pub(super) fn read(&self) -> Result<String, IsolateError> {
        let mut bytes = [0_u8; 256];
        let length = self.opened.as_ref().map(|it| it.read_at(&mut bytes, 0));
        let whole = length.and_then(|it| bytes.get(..it.ok()?)?.strip_suffix(b"\n"));
        match whole {
            Some(value) => Ok(String::from_utf8_lossy(value).trim().to_owned()),
            // A long value, or an error that this reports.
            None => Ok(read(self.files, self.path)?.trim().to_owned()),
        }
    }

    pub(super) fn write(&self, value: &str) -> Result<(), IsolateError> {
        match &self.opened {
            Some(file) => (file.write_all_at(value.as_bytes(), 0))
                .map_err(|source| error(format!("write {value:?} to"), self.path, source)),
            None => write(self.files, self.path, value),
        }
    }
}

/// Creates a directory if it is missing; returns whether it did.
pub(super) fn make(files: &dyn CgroupFiles, path: &Path) -> Result<bool, IsolateError> {
    match files.make_directory(path) {
        Ok(()) => Ok(true),
        Err(found) if found.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(source) => Err(error("make", path, source)),
    }
}

/// The maximum depth of child cgroups that are removed with a task's cgroup.
const MAX_LEVELS: u32 = 32;

/// Removes a directory unless it is gone already, with the empty groups that its task made in it.
pub(super) fn remove(files: &dyn CgroupFiles, path: &Path) -> Result<(), IsolateError> {
    remove_below(files, path, MAX_LEVELS)
}

fn remove_below(files: &dyn CgroupFiles, path: &Path, levels: u32) -> Result<(), IsolateError> {
    let is_deleted = |found: &io::Error| found.kind() == io::ErrorKind::NotFound;
    let source = match files.remove_directory(path) {
        Ok(()) => return Ok(()),
        Err(found) if is_deleted(&found) => return Ok(()),
        Err(found) => found,
    };
    let inner = files.names(path).unwrap_or_default().directories;
    if inner.is_empty() || levels == 0 {
        return Err(error("remove", path, source));
    }
    for name in inner {
        remove_below(files, &path.join(name), levels.saturating_sub(1))?;
    }
    match files.remove_directory(path) {
        Err(found) if !is_deleted(&found) => Err(error("remove", path, found)),
        _ => Ok(()),
    }
}

/// The cgroup created to test permissions. Its name is fixed, so the next probe removes one that a
/// killed process left.
pub(super) const PROBE: &str = "probe";

/// Checks that this user can create cgroups in `directory`, which another user may have created.
pub(super) fn check_writable(
    files: &dyn CgroupFiles,
    directory: &Path,
) -> Result<(), IsolateError> {
    let child = directory.join(PROBE);
    remove(files, &child)?;
    make(files, &child)?;
    remove(files, &child)
}

/// Removes the group directory above a task cgroup when no other task cgroup is in it.
pub(super) fn remove_group(files: &dyn CgroupFiles, cgroup: &Path) {
    if let Some(group) = group_above(cgroup) {
        // This fails, as it should, while another task cgroup is in it.
        let _in_use = files.remove_directory(group);
    }
}

/// The task cgroups below `top`, named `GROUP/RUN`, including foreign ones. Skips the directories in
/// `others`.
pub(super) fn cgroups(
    files: &dyn CgroupFiles,
    top: &Path,
    others: &[&str],
) -> Vec<(String, PathBuf)> {
    // Skip cgroups that are removed during the scan.
    let below = |at: &Path| files.names(at).unwrap_or_default().directories;
    let groups = below(top).into_iter();
    groups
        .filter(|group| !others.contains(&group.as_str()) && group != PROBE)
        .flat_map(|group| {
            let at = top.join(&group);
            match group_above(&at) {
                Some(_) => below(&at).iter().map(|run| at.join(run)).collect(),
                None => vec![at],
            }
        })
        .filter_map(|cgroup| Some((name_of(&cgroup)?, cgroup)))
        .collect()
}

/// The number behind `key` in a file of "key number" lines.
pub(super) fn keyed(content: &str, key: &str) -> Option<u64> {
    content.lines().find_map(|line| {
        let (name, value) = line.split_once(' ')?;
        (name == key).then(|| value.trim().parse().ok())?
    })
}

pub(super) fn pids(content: &str) -> Vec<u32> {
    content
        .lines()
        .filter_map(|line| line.trim().parse().ok())
        .collect()
}

/// The processes in a cgroup and, with `children`, in those of its containers or job steps.
pub(super) fn processes(
    files: &dyn CgroupFiles,
    directory: &Path,
    children: bool,
) -> Result<Vec<u32>, IsolateError> {
    let procs = |at: &Path| read(files, &at.join("cgroup.procs")).map(|text| pids(&text));
    let mut all = procs(directory)?;
    if children {
        for name in files.names(directory).unwrap_or_default().directories {
            // A cgroup that was removed meanwhile has no processes.
            all.extend(procs(&directory.join(name)).unwrap_or_default());
        }
    }
    Ok(all)
}

/// Like [`processes`], but treats a missing cgroup as empty.
pub(super) fn remaining(
    files: &dyn CgroupFiles,
    directory: &Path,
) -> Result<Vec<u32>, IsolateError> {
    match processes(files, directory, true) {
        Err(error) if error.is_missing() => Ok(Vec::new()),
        found => found,
    }
}

/// Sends SIGKILL to all of a cgroup's [`processes`] but the caller.
pub(super) fn kill_each(files: &dyn CgroupFiles, directory: &Path) -> Result<(), IsolateError> {
    let own = std::process::id();
    let others = processes(files, directory, true)?
        .into_iter()
        .filter(|pid| *pid != own);
    for pid in others.filter_map(|pid| Pid::from_raw(pid.try_into().ok()?)) {
        // The process may have exited already; a refusal shows in the next pass.
        let _gone = kill_process(pid, Signal::KILL);
    }
    Ok(())
}

/// How long a freeze may take before the processes are signalled anyway.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(50);

/// Polls a control file until it reports a frozen cgroup, for at most [`FREEZE_TIMEOUT`].
pub(super) fn wait_frozen(files: &dyn CgroupFiles, path: &Path, is_frozen: fn(&str) -> bool) {
    let until = Instant::now() + FREEZE_TIMEOUT;
    while files.read(path).is_ok_and(|text| !is_frozen(&text)) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Removes an agent's top directory if no task is left in it; returns whether it is gone.
pub(super) fn remove_top(files: &dyn CgroupFiles, top: &Path) -> bool {
    for common in ["shared", "shims", PROBE] {
        let _in_use = files.remove_directory(&top.join(common));
    }
    let is_removed = remove(files, top).is_ok();
    if let Some(mete) = top.parent() {
        // This fails, as it should, while another agent has a directory in it.
        let _in_use = files.remove_directory(mete);
    }
    is_removed
}

/// The directories from `base` down to `base/first/second/…`, `base` not included.
pub(super) fn path_down(base: &Path, names: &[&str]) -> Vec<PathBuf> {
    let mut at = base.to_owned();
    names
        .iter()
        .map(|name| {
            at.push(name);
            at.clone()
        })
        .collect()
}
