//! The paths of a run's files in the state directory, which the host writes and the API reads.

use std::path::{Path, PathBuf};

use crate::core::RunKey;
use crate::runtime::RunName;

/// Name of the file in a task's directory that says how its run ended.
pub(crate) const END_FILE: &str = "end";

/// The name of a run in the file system.
pub(crate) fn run_name(key: &RunKey) -> RunName {
    let framework = key.framework.to_string();
    RunName::for_run(&framework, key.run.task.as_str(), key.run.attempt)
}

pub(crate) fn task_directory(state_directory: &Path, run: &RunName) -> PathBuf {
    state_directory.join("tasks").join(run.as_str())
}

pub(crate) fn log_directory(state_directory: &Path, run: &RunName) -> PathBuf {
    task_directory(state_directory, run).join("log")
}
