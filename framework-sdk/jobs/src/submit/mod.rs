//! The submitter's side of the batch framework: builds a `JobSpec` from flags, a TOML job file or a
//! script with `#BATCH` or Slurm's `#SBATCH` lines.
//!
//! [`job::spec`] is the entry point. Flags override the file. Nothing here contacts a cluster or
//! prints; the caller sends the result and reports warnings and errors.

pub mod directives;
pub mod export;
mod file_keys;
pub mod flags;
mod gpus;
mod image;
pub mod job;
pub mod job_file;
pub mod mail;
pub mod moments;
pub mod overrides;
pub mod rules;
pub mod script;
pub mod source;
pub mod values;

use std::path::{Path, PathBuf};

use mete_common::text_file::{self, ReadError};
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

/// Why a job cannot be built.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct SubmitError {
    /// The reason code.
    pub code: Code,
    /// A one-line message that names the file and line, if there is one.
    pub message: String,
    /// Further details, in order.
    pub facts: Vec<String>,
    /// Suggested command lines, with what they do.
    pub next: Vec<(String, String)>,
    /// What is at fault.
    pub fault: Fault,
}

/// What is at fault in a [`SubmitError`].
#[derive(Clone, Debug)]
pub enum Fault {
    /// The job's flags or files.
    Input,
    /// The submitter's current directory or client configuration.
    Environment,
}

/// The result of building a job or a part of it.
pub type Outcome<T = ()> = Result<T, SubmitError>;

impl SubmitError {
    /// An error in the job's flags or files.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            facts: Vec::new(),
            next: Vec::new(),
            fault: Fault::Input,
        }
    }

    fn toml(path: &Path, text: &str, error: &toml::de::Error) -> Self {
        Self::new(Code::Usage, text_file::toml_error(path, text, error))
    }

    /// Adds a detail.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<String>) -> Self {
        self.facts.push(detail.into());
        self
    }

    /// Adds a suggested command.
    #[must_use]
    pub fn next(mut self, command: impl Into<String>, what: impl Into<String>) -> Self {
        self.next.push((command.into(), what.into()));
        self
    }
}

impl From<ReadError> for SubmitError {
    fn from(error: ReadError) -> Self {
        Self::new(error.code, error.message)
    }
}

/// A job, and notes for its submitter.
pub type Noted = (JobSpec, Vec<String>);

/// What building a job needs from the caller.
#[derive(Clone, Copy, Debug)]
pub struct Submitter {
    /// Reads a script with `#SBATCH` lines as `sbatch` does, if the flag is set with `--export=NONE`.
    /// `mete-slurm` implements it.
    pub sbatch: fn(&Path, &[u8], bool) -> Result<Noted, String>,
    /// Reports a line that is ignored or behaves differently than in Slurm.
    pub warn: fn(&str),
    /// Whether a job outside a container gets the whole environment, unless its flags or file say.
    pub export_all: Option<bool>,
}

/// Resolves a directory against the current one.
fn absolute(directory: &Path) -> Outcome<PathBuf> {
    std::path::absolute(directory).map_err(|error| SubmitError {
        fault: Fault::Environment,
        ..SubmitError::new(
            Code::File,
            format!("cannot find {}: {error}", directory.display()),
        )
    })
}
