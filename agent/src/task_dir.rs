//! The paths of a run's files in the state directory, which the host writes and the API reads.

use std::path::{Path, PathBuf};

use mete_model::TaskSpec;
use mete_model::task::Trust;
use mete_proto::internal::v1::RunOwner;
use prost::Message;

use crate::core::RunKey;
use crate::runtime::RunName;

/// Name of the file in a task's directory that says how its run ended.
pub(crate) const END_FILE: &str = "end";

/// Marks a task whose data was deleted under disk pressure.
pub(crate) const COLLECTED_FILE: &str = "collected";

/// Name of the file with the [`RunOwner`].
pub(crate) const OWNER_FILE: &str = "owner";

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

/// The user who may read and enter a run. Privileged containers have none, because they may run as
/// root whatever their spec's user is.
pub(crate) fn owner_name(spec: &TaskSpec) -> &str {
    if spec.trust == Some(Trust::Privileged) && spec.containers.is_some() {
        ""
    } else {
        &spec.user
    }
}

/// The owner that a secure agent recorded in a task's directory.
pub(crate) fn read_owner(directory: &Path) -> Option<RunOwner> {
    let bytes = std::fs::read(directory.join(OWNER_FILE)).ok()?;
    // The file can be empty after a power cut.
    RunOwner::decode(bytes.as_slice())
        .ok()
        .filter(|it| !it.run.is_empty())
}

#[cfg(test)]
pub(crate) fn test_key() -> RunKey {
    RunKey {
        framework: mete_model::FrameworkId(uuid::Uuid::from_u128(3)),
        run: mete_model::RunId::new(mete_model::TaskId::new("t").expect("a name"), 1),
    }
}
