//! Finds and signals a run's processes, by ancestry and through its cgroup if it has one.
//!
//! A process is signalled through a handle after its identity is checked, which guards against pid
//! reuse.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mete_proto::exec::{SLURM_COMMANDS, STEP_HELPER};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

use crate::cgroup::{CgroupStats, Isolation, MemoryMeter, OomClues, TaskCgroup};
use crate::runtime::handle::ProcessHandle;
use crate::runtime::identity::{self, ProcessStat};

/// A bound on one walk: more processes than any pids limit lets a task have.
const MAX_PROCESSES: usize = 100_000;

/// The processes of one run, as its shim sees them.
#[derive(Debug)]
pub(super) struct Processes {
    isolation: Isolation,
    cgroup: TaskCgroup,
    pub(super) memory: MemoryMeter,
    /// The namespace's init process, which does not count as part of the run.
    init: Option<u32>,
    /// No process was left at an earlier check, so none can appear.
    all_exited: Cell<bool>,
}

impl Processes {
    pub(super) fn new(cgroup: TaskCgroup, memory_limit: Option<u64>) -> Self {
        Self {
            isolation: Isolation::detached(),
            cgroup,
            memory: MemoryMeter::new(memory_limit),
            init: None,
            all_exited: Cell::new(false),
        }
    }

    /// Excludes the init process from searches and signals.
    pub(super) fn exclude(&mut self, init: u32) {
        self.init = Some(init);
    }

    /// See [`MemoryMeter::sample`].
    pub(super) fn sample_memory(&mut self) -> bool {
        let init = self.init;
        let untracked = || {
            let all = descendants(std::process::id()).into_keys();
            all.filter(|pid| Some(*pid) != init).collect()
        };
        self.memory.sample(&self.isolation, &self.cgroup, untracked)
    }

    /// Adds the processes that have exited to the peak: their largest `ru_maxrss`, and the shared
    /// memory that they left behind.
    pub(super) fn add_exited(&mut self, max_rss: u64) {
        let left = self.isolation.memory_held(&self.cgroup);
        self.memory.peak.add_held(left.unwrap_or(0));
        self.memory.peak.add_reaped(max_rss, std::process::id());
    }

    pub(super) fn oom_kills(&self) -> u64 {
        self.isolation.usage(&self.cgroup).oom_kills
    }

    /// The counters. Those that explain a failure are read only if there may be one.
    pub(super) fn stats(&mut self, may_have_failed: bool, clues: OomClues) -> CgroupStats {
        let mut stats = self.isolation.usage(&self.cgroup);
        if may_have_failed || stats.oom_kills > 0 {
            self.isolation.add_limit_hits(&self.cgroup, &mut stats);
        }
        self.memory.correct(&mut stats, clues);
        stats
    }

    /// Whether anything is left, once the main process has been waited for.
    pub(super) fn any_left(&self) -> bool {
        if self.all_exited.get() {
            return false;
        }
        // In a PID namespace, orphans become children of its init, which is a child of this
        // process.
        let has_children = match self.init {
            Some(init) => !is_alone(init) && !self.descendants().is_empty(),
            None => has_children(),
        };
        self.all_exited.set(!has_children && !self.populated());
        !self.all_exited.get()
    }

    fn descendants(&self) -> BTreeMap<u32, u32> {
        let mut found = descendants(std::process::id());
        if let Some(init) = self.init {
            found.remove(&init);
        }
        found
    }

    /// An unreadable cgroup counts as populated: reporting a stuck run is safer than ending it
    /// early.
    fn populated(&self) -> bool {
        self.cgroup.tracks()
            && !matches!(
                self.isolation.populated(&self.cgroup),
                Ok(Some(false) | None)
            )
    }

    /// Their ids; one that ends meanwhile may still be among them.
    pub(super) fn ids(&self) -> BTreeSet<u32> {
        let mut found: BTreeSet<u32> = self.descendants().into_keys().collect();
        found.extend(
            self.isolation
                .processes(&self.cgroup)
                .ok()
                .flatten()
                .unwrap_or_default(),
        );
        found.remove(&std::process::id());
        found
    }

    pub(super) fn signal(&self, signal: Signal) {
        identity::signal_all(|| self.ids(), signal);
    }

    /// Freezes or thaws them. Without a freezer, signals must do, which the task's user can undo.
    pub(super) fn freeze(&self, is_frozen: bool) -> Result<(), crate::cgroup::IsolateError> {
        if !self.isolation.freeze(&self.cgroup, is_frozen)? {
            self.signal(if is_frozen {
                Signal::STOP
            } else {
                Signal::CONT
            });
        }
        Ok(())
    }

    /// Signals `script` and then what it has started, apart from Slurm's commands and their steps.
    /// A suspension also reaches the run's other processes, such as login sessions.
    pub(super) fn signal_script(&self, script: Pid, signal: Signal) {
        let is_command = |pid: u32| {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            name.trim_end() == STEP_HELPER || SLURM_COMMANDS.contains(&name.trim_end())
        };
        let script = script.as_raw_nonzero().get().unsigned_abs();
        let list = || {
            let mut all = self.descendants();
            if signal == Signal::STOP || signal == Signal::CONT {
                let ids = self.ids();
                let stat = |pid: &u32| ProcessStat::read(Path::new("/proc"), *pid);
                // A process whose parent is outside the run counts as the script's child.
                let parent = |it: ProcessStat| {
                    if ids.contains(&it.parent) {
                        it.parent
                    } else {
                        script
                    }
                };
                all.extend(
                    ids.iter()
                        .filter_map(|pid| Some((*pid, parent(stat(pid)?)))),
                );
            }
            let (mut parents, mut chosen) = (vec![script], BTreeSet::from([script]));
            while let Some(parent) = parents.pop() {
                let children = all.iter().filter(|it| *it.1 == parent).map(|it| *it.0);
                parents.extend(children.filter(|pid| !is_command(*pid) && chosen.insert(*pid)));
            }
            chosen
        };
        identity::signal_all(list, signal);
    }

    pub(super) fn kill(&self) {
        if self.cgroup.tracks() {
            // The next pass retries survivors, and reports those that persist.
            let _next_pass = self.isolation.kill(&self.cgroup);
        }
        signal_each(self.descendants(), Signal::KILL);
    }
}

/// Whether the init process is alone in its PID namespace, according to that namespace's `/proc`.
/// On kernels that do not list children, this avoids scanning every process of the machine.
fn is_alone(init: u32) -> bool {
    identity::all_pids(Path::new(&format!("/proc/{init}/root/proc"))) == [1]
}

/// Whether this process has children, including zombies. Does not reap them.
fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(rustix::io::Errno::CHILD))
}

/// Signals processes, each given with its parent.
pub(super) fn signal_each(processes: BTreeMap<u32, u32>, signal: Signal) {
    let procfs = Path::new("/proc");
    for (pid, parent) in processes {
        let Ok(Some(handle)) = ProcessHandle::open(pid) else {
            continue;
        };
        // Compare after opening the handle: a reused pid has another parent.
        if ProcessStat::read(procfs, pid).is_some_and(|stat| stat.parent == parent) {
            handle.signal(signal);
        }
    }
}

/// All processes below `own`, each with its parent.
pub(super) fn descendants(own: u32) -> BTreeMap<u32, u32> {
    let Some(first) = children(own) else {
        return descendants_by_scan(own);
    };
    let mut found = BTreeMap::new();
    let mut todo: Vec<(u32, u32)> = first.into_iter().map(|child| (child, own)).collect();
    while let Some((pid, parent)) = todo.pop() {
        if found.len() >= MAX_PROCESSES || found.insert(pid, parent).is_some() {
            continue;
        }
        todo.extend(
            children(pid)
                .unwrap_or_default()
                .into_iter()
                .map(|child| (child, pid)),
        );
    }
    found
}

/// The children of all threads of a process; `None` where the kernel does not list them.
fn children(pid: u32) -> Option<Vec<u32>> {
    let mut found = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))
        .ok()?
        .flatten()
    {
        let text = std::fs::read_to_string(thread.path().join("children")).ok()?;
        found.extend(
            text.split_whitespace()
                .filter_map(|pid| pid.parse::<u32>().ok()),
        );
    }
    Some(found)
}

fn descendants_by_scan(own: u32) -> BTreeMap<u32, u32> {
    let procfs = Path::new("/proc");
    let parents: Vec<(u32, u32)> = identity::all_pids(procfs)
        .into_iter()
        .filter_map(|pid| Some((pid, ProcessStat::read(procfs, pid)?.parent)))
        .collect();
    let mut found: BTreeMap<u32, u32> = BTreeMap::new();
    // One pass per generation, until a pass finds no process.
    loop {
        let before = found.len();
        for (pid, parent) in &parents {
            if *parent == own || found.contains_key(parent) {
                found.insert(*pid, *parent);
            }
        }
        if found.len() == before || found.len() >= MAX_PROCESSES {
            return found;
        }
    }
}
