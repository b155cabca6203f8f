//! The files that carry hooks over a restart of the agent. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use mete_common::fs::{Sync, replace};
use rustix::process::{Pid, Signal, kill_process_group};

use super::variables::Variables;
use crate::private_dir::private_directory;
use crate::runtime::RunName;
use crate::runtime::identity::ProcessStat;

/// The reason for a deactivation that no leader has confirmed.
const FAILURE: &str = "failure";
/// The suffix of a run's variables, which exist from before its prolog until after its epilog.
const VARIABLES: &str = ".json";
/// The suffix of the identity of a run's latest hook process.
const PROCESS: &str = ".pid";

#[derive(Clone, Debug)]
pub(super) struct Journal {
    pub(super) directory: PathBuf,
    pub(super) boot_id: String,
}

impl Journal {
    fn path(&self, run: &RunName, suffix: &str) -> PathBuf {
        self.directory.join(format!("{run}{suffix}"))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        private_directory(&self.directory)?;
        replace(path, bytes, 0o600, Sync::FileAndDirectory)
    }

    /// The runs whose epilogs have not finished.
    pub(super) fn runs(&self) -> Vec<RunName> {
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten();
        entries
            .filter_map(|it| {
                RunName::parse(it.ok()?.file_name().to_str()?.strip_suffix(VARIABLES)?)
            })
            .collect()
    }

    pub(super) fn add(&self, run: &RunName, variables: &Variables) -> io::Result<()> {
        self.write(&self.path(run, VARIABLES), &serde_json::to_vec(variables)?)
    }

    pub(super) fn variables(&self, run: &RunName) -> io::Result<Variables> {
        Ok(serde_json::from_slice(&std::fs::read(
            self.path(run, VARIABLES),
        )?)?)
    }

    pub(super) fn remove(&self, run: &RunName) {
        for suffix in [PROCESS, VARIABLES] {
            let _absent = std::fs::remove_file(self.path(run, suffix));
        }
    }

    fn identity(&self, pid: u32) -> Option<String> {
        let stat = ProcessStat::read(Path::new("/proc"), pid)?;
        Some(format!("{pid} {} {}", stat.start_ticks, self.boot_id))
    }

    pub(super) fn record_process(&self, run: &RunName, pid: u32) {
        let _best_effort = std::fs::write(
            self.path(run, PROCESS),
            self.identity(pid).unwrap_or_default(),
        );
    }

    /// Kills the hook that a crashed agent left running, if there is one.
    pub(super) fn kill_process(&self, run: &RunName) -> Option<()> {
        let recorded = std::fs::read_to_string(self.path(run, PROCESS)).ok()?;
        let pid: u32 = recorded.split(' ').next()?.parse().ok()?;
        self.identity(pid).filter(|it| *it == recorded)?;
        kill_process_group(Pid::from_raw(pid.cast_signed())?, Signal::KILL).ok()
    }

    fn failure_path(&self) -> PathBuf {
        self.directory.join(FAILURE)
    }

    pub(super) fn failure(&self) -> Option<String> {
        std::fs::read_to_string(self.failure_path()).ok()
    }

    pub(super) fn set_failure(&self, reason: Option<&str>) -> io::Result<()> {
        let path = self.failure_path();
        match reason {
            Some(reason) => self.write(&path, reason.as_bytes()),
            None if path.exists() => std::fs::remove_file(path),
            None => Ok(()),
        }
    }
}
