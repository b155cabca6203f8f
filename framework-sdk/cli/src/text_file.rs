//! Turns errors in users' files into command-line errors. `mete_common::text_file` reads the files.

use std::path::Path;

use mete_common::text_file;
pub use mete_common::text_file::{Mistakes, line_of, plain};
use mete_jobs::submit::{Fault, SubmitError};
use mete_model::Code;

use crate::error::{CliError, Outcome, exit, exit_of};
use crate::output::{note, printable};

/// Maximum number of errors in text output; JSON output has all.
const MAX_ERRORS_SHOWN: usize = 20;

/// Reads a text file. `kind` names it in errors, such as "scenario".
///
/// # Errors
/// `FILE` if it cannot be read, `USAGE` if it is too large or not UTF-8.
pub fn read(path: &Path, kind: &str) -> Outcome<String> {
    Ok(text_file::read(path, kind).map_err(SubmitError::from)?)
}

impl From<SubmitError> for CliError {
    fn from(error: SubmitError) -> Self {
        let exit = match error.fault {
            Fault::Input => exit::USAGE,
            Fault::Environment => exit_of(error.code),
        };
        Self {
            facts: error.facts,
            next: error.next,
            exit,
            ..Self::new(error.code, error.message)
        }
    }
}

/// Builds one error from a list, and prints the entries if there are several. `prefix` precedes
/// each printed entry.
#[must_use]
pub fn refusal(subject: &str, prefix: &str, errors: Vec<String>) -> CliError {
    if let [only] = errors.as_slice() {
        return CliError::new(Code::Usage, format!("{prefix}{only}"));
    }
    let mut message = format!("{subject} has {} errors", errors.len());
    if errors.len() > MAX_ERRORS_SHOWN {
        message = format!("{message}; showing the first {MAX_ERRORS_SHOWN}");
    }
    for line in shown_lines(prefix, &errors) {
        note(&line);
    }
    let mut error = CliError::new(Code::Usage, message);
    (error.facts, error.facts_printed) = (errors, true);
    error
}

/// The first errors as they are printed. JSON output includes the whole list.
fn shown_lines(prefix: &str, errors: &[String]) -> impl Iterator<Item = String> {
    let shown = errors.iter().take(MAX_ERRORS_SHOWN);
    shown.map(move |error| printable(&format!("{prefix}{error}")))
}

/// Converts a TOML error, adding the file, the line and a hint.
#[must_use]
pub fn bad_toml(path: &Path, text: &str, error: &toml::de::Error) -> CliError {
    CliError::new(Code::Usage, text_file::toml_error(path, text, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_errors_have_no_control_characters() {
        let errors = ["key '\u{1b}[2J'", "key '\r'"].map(str::to_owned);
        let lines: Vec<String> = shown_lines("a\u{7}, ", &errors).collect();
        assert_eq!(
            lines,
            [r"a\u0007, key '\u001b[2J'", r"a\u0007, key '\u000d'"]
        );
    }
}
