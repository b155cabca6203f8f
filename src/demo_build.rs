//! The errors of the demo's build, which lacks the feature `full`: Kubernetes, the replay, the
//! fault scripts and the output schema.

use mete_cli::error::{CliError, Outcome};
use mete_model::Code;

/// The error for something that only the full build has.
#[must_use]
pub fn lacks(what: &str) -> CliError {
    let message = format!("this is the demo's build of mete, which lacks {what}");
    CliError::new(Code::Unsupported, message).next("cargo build", "build all of mete")
}

/// Checks the words of a command.
///
/// # Errors
/// Only the full build has it.
pub fn check_command(command: &str) -> Outcome {
    let mut omitted = ["framework test", "kube", "replay"].into_iter();
    match omitted.find(|it| format!("{command} ").starts_with(&format!("{it} "))) {
        Some(command) => Err(lacks(&format!("`mete {command}`"))),
        None => Ok(()),
    }
}
