//! Decides when an executor retires, and gives each spawned task its own deadline file.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use mete_common::notice_file::{self, DEADLINE_VARIABLE, RECLAIM_VARIABLE};

/// The time to report a result and exit.
const EXIT_TIME: Duration = Duration::from_secs(1);

/// Predicts whether the executor would be stopped during another task.
#[derive(Debug, Default)]
pub(super) struct Retirement {
    longest_task: Duration,
}

impl Retirement {
    /// Whether to exit after a task that took this long. The framework also orders an exit after a
    /// reclaim notice, but only from the executors that had connected by then.
    pub(super) fn is_due_after(&mut self, task: Duration) -> bool {
        self.longest_task = self.longest_task.max(task);
        let next_end = SystemTime::now() + self.longest_task + EXIT_TIME;
        time_in(RECLAIM_VARIABLE).is_some()
            || time_in(DEADLINE_VARIABLE).is_some_and(|at| at < next_end)
    }
}

fn time_in(variable: &str) -> Option<SystemTime> {
    notice_file::read(Path::new(&std::env::var_os(variable)?)).map(|(at, _)| at)
}

/// The deadline file of one task, whose time limit the agent does not know. Removed on drop.
#[derive(Debug)]
pub(super) struct DeadlineFile(PathBuf);

impl DeadlineFile {
    /// The name cannot be guessed, because `/tmp` may be the host's.
    pub(super) fn new() -> Self {
        Self(format!("/tmp/mete-deadline-{}", uuid::Uuid::new_v4()).into())
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Writes the earlier of the task's deadline and the executor's.
    pub(super) fn set(&self, deadline: Option<Instant>) {
        let own = deadline.map(notice_file::wall_time);
        let _retried = match own.into_iter().chain(time_in(DEADLINE_VARIABLE)).min() {
            Some(at) => notice_file::write(&self.0, at, ""),
            None => notice_file::remove(&self.0),
        };
    }
}

impl Drop for DeadlineFile {
    fn drop(&mut self) {
        let _best_effort = notice_file::remove(&self.0);
    }
}
