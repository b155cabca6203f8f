//! What a node prepares for a command: a script, further files and output files.

use std::collections::BTreeMap;

/// The node executes `[mete WORDS…] [INTERPRETER SCRIPT] COMMAND…`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Exec {
    /// If not empty, the node's `mete` binary runs with these words first.
    pub mete: Vec<String>,
    /// A script for the interpreter in its first line. The spec's command is its arguments.
    pub script: Option<TaskFile>,
    /// Further files.
    pub files: Vec<TaskFile>,
    /// Variables that hold the path of one of `files`: variable and file name.
    pub paths: BTreeMap<String, String>,
    /// Puts mete's versions of Slurm's commands first on `PATH`.
    pub slurm: bool,
    /// Where the output goes.
    pub redirect: Redirect,
}

impl Exec {
    /// Whether there is nothing to prepare.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A file that the agent writes for the task.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct TaskFile {
    /// A name without a directory.
    pub name: String,
    /// The bytes, in any encoding.
    pub content: Vec<u8>,
}

impl TaskFile {
    /// The name must be [valid](Self::is_valid_name).
    #[must_use]
    pub fn new(name: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        Self {
            name: name.into(),
            content: content.into(),
        }
    }

    /// Whether a file may have this name.
    #[must_use]
    pub fn is_valid_name(name: &str) -> bool {
        !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains('/')
    }
}

/// Which streams go to files. Tasks share a spec, so the paths are in each one's environment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Redirect {
    /// stdout goes to `$METE_OUTPUT`, and so does stderr unless it has its own file.
    pub stdout: bool,
    /// stderr goes to `$METE_ERROR`.
    pub stderr: bool,
    /// The files are not truncated.
    pub append: bool,
}

impl Redirect {
    /// Sets the fields of these names.
    #[must_use]
    pub fn new(stdout: bool, stderr: bool, append: bool) -> Self {
        Self {
            stdout,
            stderr,
            append,
        }
    }
}
