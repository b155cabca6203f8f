//! Finds and kills the processes of a run whose shim has died, by cgroup, session and the
//! `METE_RUN` environment variable.

use std::path::Path;

use mete_proto::internal::v1::RunRecord;
use rustix::process::Signal;

use super::handle::ProcessHandle;
use super::identity::{self, ProcessStat, describe};
use super::{RunName, StuckProcess};
use crate::cgroup::{Isolation, TaskCgroup};

/// The variable that marks every process of a run.
pub(crate) const RUN_VARIABLE: &str = "METE_RUN";
const MAX_NAMED: usize = 32;

/// Identifies the processes of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Search<'a> {
    pub(crate) procfs: &'a Path,
    pub(crate) isolation: &'a Isolation,
    pub(crate) run: &'a RunName,
    pub(crate) cgroup: &'a TaskCgroup,
    pub(crate) record: &'a RunRecord,
}

/// The processes that remain after one SIGKILL pass. Usually they are about to exit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Left {
    pub(crate) processes: Vec<StuckProcess>,
    pub(crate) total: u32,
    /// The pass found a live process, which may have forked a child that only the next pass can
    /// see.
    pub(crate) killed: bool,
}

impl Left {
    /// Nothing is left, and nothing can have been missed.
    pub(crate) fn is_over(&self) -> bool {
        self.total == 0 && !self.killed
    }
}

impl Search<'_> {
    pub(crate) fn processes(&self) -> Vec<u32> {
        if self.cgroup.tracks()
            && let Ok(Some(inside)) = self.isolation.processes(self.cgroup)
        {
            return inside;
        }
        let mut all = identity::all_pids(self.procfs);
        all.retain(|pid| self.is_of_run(*pid));
        all
    }

    /// Sends SIGKILL to all of the run's processes and returns those that remain.
    pub(crate) fn kill(&self) -> Left {
        if self.cgroup.tracks() {
            // A failure shows as remaining processes, and the next pass retries.
            let _next_pass = self.isolation.kill(self.cgroup);
        }
        let mut pids = self.find_and_kill();
        let killed = !pids.is_empty();
        let inside = self
            .isolation
            .processes(self.cgroup)
            .ok()
            .flatten()
            .unwrap_or_default();
        pids.extend(inside);
        pids.sort_unstable();
        pids.dedup();
        let alive: Vec<StuckProcess> = pids
            .into_iter()
            .filter_map(|pid| self.describe_live(pid))
            .collect();
        let total = u32::try_from(alive.len()).unwrap_or(u32::MAX);
        Left {
            processes: alive.into_iter().take(MAX_NAMED).collect(),
            total,
            killed,
        }
    }

    /// Kills the run's live processes and returns their pids.
    fn find_and_kill(&self) -> Vec<u32> {
        let own = std::process::id();
        let mut found = Vec::new();
        for pid in identity::all_pids(self.procfs)
            .into_iter()
            .filter(|pid| *pid != own)
        {
            // Open the handle first, so that the process that is checked is the one that is
            // signalled.
            let Ok(Some(handle)) = ProcessHandle::open(pid) else {
                continue;
            };
            if self.is_of_run(pid) && self.describe_live(pid).is_some() {
                handle.signal(Signal::KILL);
                found.push(pid);
            }
        }
        found
    }

    /// Skips zombies, which hold no resources.
    fn describe_live(&self, pid: u32) -> Option<StuckProcess> {
        describe(self.procfs, pid).filter(|found| found.state != "Z" && found.state != "X")
    }

    fn is_of_run(&self, pid: u32) -> bool {
        let Some(stat) = ProcessStat::read(self.procfs, pid) else {
            return false;
        };
        // A process that is older than the run cannot belong to it.
        if stat.start_ticks < self.record.start_ticks || self.record.start_ticks == 0 {
            return false;
        }
        let main = pid == self.record.pid && stat.start_ticks == self.record.start_ticks;
        // The main process began the session, so its number is the session's.
        main || stat.session == self.record.pid || self.is_marked(pid)
    }

    fn is_marked(&self, pid: u32) -> bool {
        let Ok(environment) = std::fs::read(self.procfs.join(format!("{pid}/environ"))) else {
            return false;
        };
        let mark = format!("{RUN_VARIABLE}={}", self.run);
        environment
            .split(|byte| *byte == 0)
            .any(|variable| variable == mark.as_bytes())
    }
}
