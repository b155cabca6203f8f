//! The names and output files of tasks with an [`Exec`]. This is a convention between the batch
//! framework, the agent and the executor, not a public API.

use std::fs::{File, OpenOptions};
use std::io;
use std::time::Duration;

#[cfg(doc)]
use mete_model::task::Exec;
use mete_model::task::Redirect;

/// The node label of agents that understand [`Exec`].
pub const LABEL: &str = "exec-protocol";

/// The value of [`LABEL`] from which agents also understand a [`mete_model::task::NodeGroup`].
pub const NODE_GROUPS: u32 = 2;

/// The variable with the path for stdout.
pub const OUTPUT: &str = "METE_OUTPUT";

/// The variable with the path for stderr.
pub const ERROR: &str = "METE_ERROR";

/// The variable that makes a task append to those files, whatever its [`Redirect`] says.
pub const APPEND: &str = "METE_APPEND";

/// The variable that makes a task wait for the client that reads its output. The task does not see it.
pub const ATTACHED: &str = "METE_ATTACHED";

/// The reason with which an agent ends the read of a live run's log.
pub const LOG_CONTINUES: &str = "end of log so far";

/// A task no longer waits for a client that has not reported for this long.
pub const DETACH_AFTER: Duration = Duration::from_secs(60);

/// The variable with a line for the task's user, which is written to stderr before the command starts.
pub const START_NOTICE: &str = "METE_START_NOTICE";

/// The variable that names the cgroup file whose `oom_kill` line counts the task's out-of-memory
/// kills. It is set with [`Exec::mete`].
pub const OOM_COUNTER: &str = "METE_OOM_COUNTER";

/// The variable that makes `mete` use the system allocator, which takes no huge pages out of the
/// task's memory. It is set with [`Exec::mete`].
pub const SMALL_HEAP: &str = "METE_SMALL_HEAP";

/// The variable that names a private directory for the files of job steps. It is set with
/// [`Exec::slurm`], and in a task that has the variable with an empty value. The commands are in its
/// sibling `bin`.
pub const STEPS: &str = "METE_STEPS";

/// The socket in that directory on which the run's shim supervises steps.
pub const STEP_SOCKET: &str = "shim";

/// The directory in it that holds the files of containers, which are removed when the run ends.
pub const CONTAINERS: &str = "containers";

/// The file beside the step directory that says why the run is being stopped, unless it was
/// cancelled. It holds the end of Slurm's line about that, such as ` DUE TO TIME LIMIT`.
pub const STOP_CAUSE: &str = "stop-cause";

/// The Slurm release whose behaviour mete follows.
pub const SLURM_SERIES: &str = "25.11";

/// The variable with [`SLURM_SERIES`] in a Slurm job.
pub const SLURM_VERSION: &str = "METE_SLURM_VERSION";

/// The names under which `mete` acts as a Slurm command.
pub const SLURM_COMMANDS: [&str; 18] = [
    "sacct", "sacctmgr", "salloc", "sattach", "sbatch", "sbcast", "scancel", "scontrol",
    "scrontab", "sdiag", "seff", "sinfo", "sprio", "squeue", "sreport", "srun", "sshare", "sstat",
];

/// The name under which `mete` starts the tasks of a job step.
pub const STEP_HELPER: &str = "mete-step";

/// Opens the files for stdout and stderr, given the task's variables. Both always append, so
/// streams and tasks that share a file never overwrite each other.
///
/// # Errors
/// A file cannot be opened; the message has its path.
pub fn open_output<'a>(
    redirect: Redirect,
    variable: impl Fn(&str) -> Option<&'a String>,
) -> io::Result<(Option<File>, Option<File>)> {
    let open = |name| {
        let path = variable(name).map_or("", String::as_str);
        // Slurm creates missing directories since 23.02. `open` reports any failure.
        if variable("SLURM_JOB_ID").is_some()
            && let Some(directory) = std::path::Path::new(path).parent()
        {
            drop(std::fs::create_dir_all(directory));
        }
        open_file(path, redirect.append || variable(APPEND).is_some())
            .map_err(|error| io::Error::new(error.kind(), format!("'{path}': {error}")))
    };
    let stdout = redirect.stdout.then(|| open(OUTPUT)).transpose()?;
    let stderr = if redirect.stderr {
        Some(open(ERROR)?)
    } else {
        stdout.as_ref().map(File::try_clone).transpose()?
    };
    Ok((stdout, stderr))
}

fn open_file(path: &str, append: bool) -> io::Result<File> {
    let file = OpenOptions::new().append(true).create(true).open(path)?;
    // Devices and pipes have no length.
    if !append && file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    Ok(file)
}
