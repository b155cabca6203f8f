//! Moves a login session of sshd into its user's task on this host.
//!
//! It reads the shims' records, so it also works while the agent or the masters are down. The shim
//! then counts and ends the session like any other process in the task's cgroup.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mete_proto::internal::v1::RunRecord;

use super::instance::run_directory;
use crate::cgroup::{Isolation, TaskCgroup};
use crate::config::Config;
use crate::runtime::identity::ProcessStat;
use crate::runtime::records::{RunDirectory, cgroup_from_wire};
use crate::runtime::user;

/// Why a session is refused.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The user has no task that a session can join.
    #[error(
        "{0} has no running job on this node; one that is suspended, in a container or without a cgroup does not count"
    )]
    NoTask(String),
    /// This host failed.
    #[error("cannot {0}: {1}")]
    Failed(&'static str, String),
}

#[derive(Debug)]
struct Task {
    record: RunRecord,
    cgroup: TaskCgroup,
    has_steps: bool,
    oom_score: i32,
}

impl Task {
    fn read(directory: &RunDirectory, uid: u32) -> io::Result<Option<Self>> {
        let spec = directory.spec()?;
        let Some((record, cgroups)) = directory.run_record()?.zip(spec.cgroups.as_ref()) else {
            return Ok(None);
        };
        let task = Self {
            record,
            cgroup: cgroup_from_wire(cgroups),
            has_steps: !spec.step_directory.is_empty(),
            oom_score: spec.oom_score_adjust,
        };
        // A session that joined a frozen cgroup would hang.
        let is_open = task.cgroup.tracks() && !Isolation::detached().is_frozen(&task.cgroup);
        let is_own = spec.user.is_some_and(|it| it.uid == uid);
        Ok((is_own && is_open && task.is_running()).then_some(task))
    }

    /// False too if an operator has suspended the task, which stops it with a signal.
    fn is_running(&self) -> bool {
        let main = ProcessStat::read(Path::new("/proc"), self.record.pid);
        main.is_some_and(|it| it.start_ticks == self.record.start_ticks && it.state != 'T')
    }
}

/// The user's newest task, among those of all agents on this host.
fn find(config: &Config, name: &str) -> Result<Task, Refusal> {
    let found =
        user::account(name).map_err(|it| Refusal::Failed("look up the user", it.to_string()));
    let uid = found?.1.uid;
    // A security module, such as SELinux, can keep even root from reading the records.
    let mut refusal = Refusal::NoTask(name.to_owned());
    let mut unreadable = |error: io::Error| {
        if error.kind() == io::ErrorKind::PermissionDenied {
            refusal = Refusal::Failed("read the agent's run directory", error.to_string());
        }
    };
    let mut list = |path: PathBuf| {
        let entries = fs::read_dir(path).map_err(&mut unreadable).into_iter();
        Vec::from_iter(entries.flatten().flatten().map(|it| it.path()))
    };
    let agents = list(run_directory(config, ""));
    let runs = Vec::from_iter(agents.into_iter().flat_map(list));
    let tasks = runs
        .into_iter()
        .map(|it| Task::read(&RunDirectory::at(it), uid));
    let tasks = tasks.filter_map(|it| it.map_err(&mut unreadable).ok().flatten());
    let newest = tasks.max_by_key(|it| it.record.start_ticks);
    newest.ok_or(refusal)
}

/// Checks that a session of this user could be adopted.
///
/// # Errors
/// It could not.
pub fn admit(config: &Config, user: &str) -> Result<(), Refusal> {
    find(config, user).map(drop)
}

/// Moves the process that will start a user's session.
///
/// # Errors
/// The session must not start.
pub fn adopt(config: &Config, user: &str, pid: u32) -> Result<(), Refusal> {
    let task = find(config, user)?;
    let moved = Isolation::detached().adopt_process(pid, &task.cgroup, task.has_steps);
    moved.map_err(|it| Refusal::Failed("move the session into its job", it.to_string()))?;
    let score = task.oom_score.to_string();
    let _refused = fs::write(format!("/proc/{pid}/oom_score_adj"), score);
    // The shim empties the cgroup after the main process has ended, and would miss a later arrival.
    if !task.is_running() {
        return Err(Refusal::NoTask(user.to_owned()));
    }
    Ok(())
}
