//! An in-memory cgroupfs that can record, fail and drop writes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::super::{CgroupFiles, Controller, Hierarchies, Home, Instruction, Names};

/// Directories with the files a kernel would put there.
#[derive(Debug, Default)]
pub(super) struct Fake {
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) files: BTreeMap<PathBuf, String>,
    pub(super) directories: BTreeSet<PathBuf>,
    pub(super) writes: Vec<(PathBuf, String)>,
    pub(super) refused: BTreeSet<&'static str>,
    pub(super) lost: BTreeSet<&'static str>,
    /// Directories that are removed once, right after their creation.
    pub(super) vanish: BTreeSet<PathBuf>,
    /// Programs by group.
    pub(super) bpf: BTreeMap<PathBuf, String>,
}

pub(super) const V2: &str = "/cg/unified";

impl Fake {
    /// Mounts by directory name: "cpu", "memory", … for v1, and the v2 tree with its controllers.
    pub(super) fn new(v1: &[&str], v2: Option<&str>) -> (Arc<Self>, Hierarchies) {
        let fake = Self::default();
        let mut found = Hierarchies::default();
        {
            let mut state = fake.state.lock();
            for name in v1 {
                let mount = PathBuf::from("/cg").join(name);
                let controller = Controller::named(name).expect("a controller");
                state.add(&mount);
                state
                    .files
                    .insert(mount.join("cpuset.cpus"), "0-3\n".to_owned());
                state
                    .files
                    .insert(mount.join("cpuset.mems"), "0\n".to_owned());
                found.v1.insert(
                    controller,
                    Home {
                        mount: mount.clone(),
                        base: mount,
                    },
                );
            }
            if let Some(controllers) = v2 {
                let mount = PathBuf::from(V2);
                state.add(&mount);
                state.files.remove(&mount.join("cgroup.type"));
                state
                    .files
                    .insert(mount.join("cgroup.controllers"), controllers.to_owned());
                found.v2 = Some(Home {
                    mount: mount.clone(),
                    base: mount,
                });
            }
        }
        (Arc::new(fake), found)
    }

    pub(super) fn refuse(&self, file: &'static str) {
        self.state.lock().refused.insert(file);
    }

    pub(super) fn lose(&self, file: &'static str) {
        self.state.lock().lost.insert(file);
    }

    /// Sets a file as the kernel would, without a recorded write.
    pub(super) fn put(&self, path: &Path, content: &str) {
        let mut state = self.state.lock();
        state.files.insert(path.to_owned(), content.to_owned());
    }

    pub(super) fn content(&self, path: &str) -> String {
        let state = self.state.lock();
        state
            .files
            .get(Path::new(path))
            .unwrap_or_else(|| panic!("no {path}"))
            .trim()
            .to_owned()
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.state.lock().directories.contains(Path::new(path))
    }

    pub(super) fn written(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        state.writes.iter().map(|(path, _)| path.clone()).collect()
    }
}

impl State {
    fn add(&mut self, path: &Path) {
        self.directories.insert(path.to_owned());
        let v2 = path.starts_with(V2);
        let parent = path.parent().map(|parent| {
            let control = parent.join("cgroup.subtree_control");
            self.files.get(&control).cloned().unwrap_or_default()
        });
        let available = parent.unwrap_or_default();
        let mut add = |file: &str, content: &str| {
            self.files.insert(path.join(file), content.to_owned());
        };
        add("cgroup.procs", "");
        if v2 {
            add("cgroup.type", "domain\n");
            add("cgroup.controllers", &available);
            add("cgroup.subtree_control", "");
            add("cgroup.events", "populated 0\nfrozen 0\n");
            add("cgroup.kill", "");
            for (controller, file, content) in [
                ("cpu", "cpu.weight", "100"),
                ("cpu", "cpu.max", "max 100000"),
                ("memory", "memory.max", "max"),
                ("memory", "memory.swap.max", "max"),
                ("memory", "memory.oom.group", "0"),
                ("pids", "pids.max", "max"),
                ("cpuset", "cpuset.cpus", ""),
                ("cpuset", "cpuset.cpus.effective", "0-3"),
                ("cpuset", "cpuset.mems", ""),
                ("hugetlb", "hugetlb.2MB.max", "max"),
                ("hugetlb", "hugetlb.2MB.rsvd.max", "max"),
                ("hugetlb", "hugetlb.1GB.max", "max"),
            ] {
                if available.split_whitespace().any(|name| name == controller) {
                    add(file, content);
                }
            }
            return;
        }
        for (file, content) in [
            ("tasks", ""),
            ("cpu.shares", "1024"),
            ("cpu.cfs_quota_us", "-1"),
            ("cpu.cfs_period_us", "100000"),
            ("memory.limit_in_bytes", "9223372036854771712"),
            ("pids.max", "max"),
            ("cpuset.cpus", ""),
            ("cpuset.mems", ""),
            ("freezer.state", "THAWED"),
            ("hugetlb.64KB.limit_in_bytes", "9223372036854771712"),
            ("devices.list", "a *:* rwm"),
            ("devices.allow", ""),
            ("devices.deny", ""),
        ] {
            add(file, content);
        }
    }
}

impl State {
    /// The list of a group, after a write to its allow or deny file.
    fn set_device(&mut self, file: &Path, rule: &str) {
        let list = self.files.get_mut(&file.with_file_name("devices.list"));
        let list = list.expect("beside it");
        let mut rules: BTreeSet<&str> = list.lines().collect();
        match (file.ends_with("devices.allow"), rule) {
            (true, _) => drop(rules.insert(rule)),
            (false, "a") => rules.clear(),
            (false, _) => drop(rules.remove(rule)),
        }
        *list = rules.into_iter().collect::<Vec<_>>().join("\n");
    }
}

impl CgroupFiles for Fake {
    fn names(&self, path: &Path) -> io::Result<Names> {
        let state = self.state.lock();
        let of = |child: &PathBuf| {
            let is_inside = child.parent() == Some(path);
            is_inside.then(|| child.file_name()?.to_str().map(str::to_owned))?
        };
        Ok(Names {
            files: state.files.keys().filter_map(of).collect(),
            directories: state.directories.iter().filter_map(of).collect(),
        })
    }

    fn device_program(&self, group: &Path) -> io::Result<Option<String>> {
        let state = self.state.lock();
        Ok(state.bpf.get(group).cloned())
    }

    fn set_device_program(&self, group: &Path, name: &str, _: &[Instruction]) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.refused.contains("program") {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        state.bpf.insert(group.to_owned(), name.to_owned());
        Ok(())
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        let state = self.state.lock();
        state
            .files
            .get(path)
            .cloned()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn write(&self, path: &Path, value: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .expect("a file")
            .to_owned();
        if !state.files.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if state.refused.contains(name.as_str()) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        state.writes.push((path.to_owned(), value.to_owned()));
        if state.lost.contains(name.as_str()) {
            return Ok(());
        }
        if name == "cgroup.subtree_control" {
            let names = value.replace('+', "");
            let entry = state.files.entry(path.to_owned()).or_default();
            *entry = format!("{entry} {names}").trim().to_owned();
            return Ok(());
        }
        if name.starts_with("devices.") {
            state.set_device(path, value);
            return Ok(());
        }
        state.files.insert(path.to_owned(), value.to_owned());
        Ok(())
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.directories.contains(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let parent = path.parent().expect("below something");
        if !state.directories.contains(parent) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if !state.vanish.remove(path) {
            state.add(path);
        }
        Ok(())
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        if !state.directories.contains(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let busy = state
            .directories
            .iter()
            .any(|other| other.parent() == Some(path))
            || state
                .files
                .get(&path.join("cgroup.procs"))
                .is_some_and(|pids| !pids.is_empty());
        if busy {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        state.directories.remove(path);
        state.files.retain(|file, _| file.parent() != Some(path));
        Ok(())
    }
}
