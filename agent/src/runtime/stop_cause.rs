//! Keeps why a run is being stopped in its task directory, for the shim and the helpers of its steps.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use mete_proto::exec::STOP_CAUSE;

/// The causes that Slurm names. A cancellation has none.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StopCause {
    TimeLimit,
    Preemption,
    Requeue,
    NodeFailure,
}

impl StopCause {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::TimeLimit => " DUE TO TIME LIMIT",
            Self::Preemption => " DUE TO PREEMPTION",
            Self::Requeue => " DUE TO JOB REQUEUE",
            Self::NodeFailure => " DUE TO NODE FAILURE",
        }
    }

    pub(crate) fn write(self, task_directory: &Path) -> io::Result<()> {
        let path = task_directory.join(STOP_CAUSE);
        fs::write(&path, self.text())?;
        // The helpers run as the job's user, whatever the agent's umask is.
        fs::set_permissions(path, Permissions::from_mode(0o644))
    }
}

/// The text of the cause that was written last, or nothing.
pub(crate) fn read(task_directory: &Path) -> String {
    fs::read_to_string(task_directory.join(STOP_CAUSE)).unwrap_or_default()
}
