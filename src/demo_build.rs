//! The errors of the demo's build, which lacks the feature `full`: Kubernetes, the benchmarks, the
//! replay, the fault scripts and the output schema.

use clap::error::{ContextKind, ContextValue};
use mete_cli::error::CliError;
use mete_model::Code;

/// The error for something that only the full build has.
#[must_use]
pub fn lacks(what: &str) -> CliError {
    let message = format!("this is the demo's build of mete, which lacks {what}");
    CliError::new(Code::Unsupported, message).next("cargo build", "build all of mete")
}

/// The same, if a command line was refused because it names such a command.
#[must_use]
pub fn lacks_command(error: &clap::Error) -> Option<CliError> {
    let ContextValue::String(word) = error.get(ContextKind::InvalidSubcommand)? else {
        return None;
    };
    let mut commands = ["bench", "framework test", "kube", "replay"].into_iter();
    let command = commands.find(|it| it.rsplit(' ').next() == Some(word))?;
    Some(lacks(&format!("`mete {command}`")))
}
