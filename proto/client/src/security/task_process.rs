//! Recognizes the processes of tasks, whichever agent on this machine started them.
//!
//! A task's cgroup has its run's name. Without cgroups, its processes still descend from its shim,
//! which adopts orphans. A process that imitates either sign only loses rights.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The start of a shim's command line.
const SHIM: &[u8] = b"mete-shim\0";
/// An ancestor may exit during a search.
const ATTEMPTS: usize = 3;
const CGROUP_MOUNT: &str = "/sys/fs/cgroup";
const PROCESS_LIST: &str = "cgroup.procs";

#[derive(Debug, PartialEq, Eq)]
enum Task {
    /// The digest in the run's name.
    Cgroup(String),
    Shim(u32),
}

/// Whether the process is in a task, other than one that this process runs in. It blocks.
///
/// A process that has vanished counts as a task's, since it may have left its socket to a child.
pub(super) fn is_in_task(pid: u32) -> bool {
    // Another PID namespace hides people and tasks alike.
    if pid == 0 {
        return false;
    }
    // The mount option `hidepid` hides other users' processes, but their cgroups still list them.
    let is_hidden = fs::read("/proc/1/stat").is_err();
    let attempt = |pid: u32| {
        if is_hidden {
            tasks_that_list(pid, Path::new(CGROUP_MOUNT))
        } else {
            tasks_of(pid).ok()
        }
    };
    let search = |pid: u32| (0..ATTEMPTS).find_map(|_| attempt(pid));
    search(pid).is_none_or(|tasks| !tasks.is_empty() && Some(tasks) != search(std::process::id()))
}

fn tasks_of(mut pid: u32) -> io::Result<Vec<Task>> {
    let read = |pid: u32, file: &str| fs::read(format!("/proc/{pid}/{file}"));
    let mut tasks = in_cgroups(&String::from_utf8_lossy(&read(pid, "cgroup")?));
    while pid > 1 {
        let stat = read(pid, "stat")?;
        pid = parent(&String::from_utf8_lossy(&stat)).ok_or(io::ErrorKind::NotFound)?;
        if pid != 0 && read(pid, "cmdline")?.starts_with(SHIM) {
            tasks.push(Task::Shim(pid));
            break;
        }
    }
    Ok(tasks)
}

/// `None` unless every hierarchy has a readable cgroup that lists the process.
fn tasks_that_list(pid: u32, mount: &Path) -> Option<Vec<Task>> {
    let hierarchies = if mount.join(PROCESS_LIST).exists() {
        vec![mount.to_owned()]
    } else {
        subdirectories(mount)
    };
    let mut tasks = Vec::new();
    for root in hierarchies {
        if root.join(PROCESS_LIST).exists() {
            tasks.extend(in_cgroups(&find_cgroup(pid, root)?.to_string_lossy()));
        }
    }
    Some(tasks)
}

/// The search is breadth first, so the subtrees that users may create do not delay it for others.
fn find_cgroup(pid: u32, root: PathBuf) -> Option<PathBuf> {
    let (pid, mut pending) = (pid.to_string(), VecDeque::from([root]));
    while let Some(cgroup) = pending.pop_front() {
        let list = fs::read_to_string(cgroup.join(PROCESS_LIST)).unwrap_or_default();
        if list.lines().any(|line| line == pid) {
            return Some(cgroup);
        }
        pending.extend(subdirectories(&cgroup));
    }
    None
}

fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|it| it.path())
        .collect()
}

/// A run's name ends with `.ATTEMPT.DIGEST`.
fn in_cgroups(text: &str) -> Vec<Task> {
    let parts: Vec<&str> = text.split(['.', '/', '\n']).collect();
    let is_digest = |it: &str| it.len() == 32 && it.bytes().all(|byte| byte.is_ascii_hexdigit());
    let runs = parts
        .windows(2)
        .filter(|it| it[0].parse::<u32>().is_ok() && is_digest(it[1]));
    runs.map(|it| Task::Cgroup(it[1].to_owned())).collect()
}

/// The parent in `/proc/PID/stat`. `None` for a zombie, whose cgroups are no longer shown.
fn parent(stat: &str) -> Option<u32> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.next().filter(|state| !["Z", "X"].contains(state))?;
    fields.next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_task_cgroups() {
        let digest = "5e".repeat(16);
        for (path, count) in [
            (format!("mete/n1/t-a_0.1.{digest}.main"), 1),
            (format!("mete/n1/t-a_0.1.{digest}/pod/c"), 1),
            (format!("mete.slice/mete-1-t..a_0.1.{digest}.slice"), 1),
            (format!("user.slice/run-r{digest}.scope"), 0),
        ] {
            assert_eq!(in_cgroups(&format!("0::/{path}\n")).len(), count, "{path}");
        }
    }

    #[test]
    fn finds_hidden_processes() -> io::Result<()> {
        let mount = tempfile::tempdir()?;
        let task = format!("pids/mete/t-a_0.1.{}.main", "5e".repeat(16));
        for (cgroup, list) in [
            ("blkio", "7\n77\n8\n"),
            ("pids", ""),
            ("pids/user.slice", "7\n"),
            (task.as_str(), "77\n"),
        ] {
            let cgroup = mount.path().join(cgroup);
            fs::create_dir_all(&cgroup)?;
            fs::write(cgroup.join(PROCESS_LIST), list)?;
        }
        // Several hierarchies, as in cgroup v1, and a single one.
        for root in [mount.path().to_owned(), mount.path().join("pids")] {
            let counts = [7, 77, 8].map(|pid| tasks_that_list(pid, &root).map(|it| it.len()));
            assert_eq!(counts, [Some(0), Some(1), None]);
        }
        Ok(())
    }

    #[test]
    fn vanished_process_is_task() {
        assert!(is_in_task(u32::MAX));
        assert!(!is_in_task(std::process::id()));
        assert_eq!(parent("7 (a) S 1 (b) S 5 7"), Some(5));
    }
}
