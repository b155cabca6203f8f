//! The step of a launch that is in progress or has failed.

use mete_model::task::ExecFailure;

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

// The shim's steps whose failure is the task's fault. Exit records identify them by these strings,
// and shims outlive an agent upgrade, so they must not change.
pub(super) const EXECVE: &str = "execve";
pub(super) const CHDIR: &str = "change directory";
pub(super) const OPEN_OUTPUT: &str = "open the output file";

/// Ends the text of a failed [`CHDIR`] for which [`is_unmounted`] holds.
pub(super) const UNMOUNTED: &str = "; its file system seems not to be mounted";

/// Whether a missing directory would lie below an unused mount point: an empty directory of root's near
/// the top, such as `/home`. That tells an outage from a misspelled path.
pub(super) fn is_unmounted(missing: &Path) -> bool {
    const MAX_COMPONENTS: usize = 4;
    let nearest = missing
        .ancestors()
        .find_map(|it| Some((it, it.metadata().ok()?)));
    nearest.is_some_and(|(path, found)| {
        found.uid() == 0
            && path.components().count() <= MAX_COMPONENTS
            && path.read_dir().is_ok_and(|mut it| it.next().is_none())
    })
}

/// Checks a group's settings and mounts. A file that is missing there is not the program.
pub(crate) const CHECK_CONTAINERS: &str = "check the containers";

/// The steps that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StageKind {
    /// Looking up an image on the node.
    FindImage,
    PullImage,
    /// Validating one container's user, volumes or devices.
    CheckContainer,
    Other,
}

/// A step of a launch. Exit records store only its description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub(crate) kind: StageKind,
    description: String,
}

impl Stage {
    /// Classifies a failure of the command in this stage. A container runtime gives no `errno`.
    #[must_use]
    pub fn exec_failure(&self, errno: i32, text: &str) -> ExecFailure {
        match (self.as_str(), errno) {
            (CHDIR, libc::ESTALE | libc::EIO | libc::ENOTCONN | libc::EHOSTDOWN) => {
                ExecFailure::FileSystem
            }
            (CHDIR, _) if text.ends_with(UNMOUNTED) => ExecFailure::FileSystem,
            (CHDIR | OPEN_OUTPUT, _) => ExecFailure::Setup,
            (_, libc::ENOENT) => ExecFailure::NotFound,
            (stage, 0) => {
                let failure = ExecFailure::from_message(text);
                if stage == CHECK_CONTAINERS && failure == ExecFailure::NotFound {
                    ExecFailure::MissingMount
                } else {
                    failure
                }
            }
            _ => ExecFailure::NotExecutable,
        }
    }

    pub(crate) fn new(kind: StageKind, description: impl Into<String>) -> Self {
        let description = description.into();
        Self { kind, description }
    }

    /// The description, for messages.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.description
    }
}

impl<T: Into<String>> From<T> for Stage {
    fn from(description: T) -> Self {
        Self::new(StageKind::Other, description)
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_mount_or_program() {
        let failure = |stage| Stage::from(stage).exec_failure(0, "No such file or directory");
        assert_eq!(failure(CHECK_CONTAINERS), ExecFailure::MissingMount);
        assert_eq!(failure("start the container main"), ExecFailure::NotFound);
    }
}
