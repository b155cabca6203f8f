//! Reads user-written text and TOML files with a size limit, and reports every error with its line.

use std::path::Path;

use mete_batch::submit::{Fault, SubmitError};
use mete_model::Code;
use toml::de::{DeTable, DeValue};

use crate::error::{CliError, Outcome, exit, exit_of};
use crate::output::{nearest, note};

pub use mete_batch::submit::text_file::line_of;

/// Maximum number of errors in text output; JSON output has all.
const MAX_ERRORS_SHOWN: usize = 20;

/// Reads a text file. `kind` names it in errors, such as "scenario".
///
/// # Errors
/// `FILE` if it cannot be read, `USAGE` if it is too large or not UTF-8.
pub fn read(path: &Path, kind: &str) -> Outcome<String> {
    Ok(mete_batch::submit::text_file::read(path, kind)?)
}

impl From<SubmitError> for CliError {
    fn from(error: SubmitError) -> Self {
        let exit = match error.fault {
            Fault::Toml(toml) => return bad_toml(&toml.0, &toml.1, &toml.2),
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

/// The 1-based column of a byte offset, in characters.
fn column_of(text: &str, at: usize) -> usize {
    let before = text.get(..at).unwrap_or_default();
    let line = before.rsplit('\n').next().unwrap_or_default();
    line.chars().count().saturating_add(1)
}

/// A single value as it would be typed on the command line.
///
/// # Errors
/// It is a list, a table or a time of day.
pub fn plain(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(number.to_string()),
        DeValue::Float(number) => Ok(number.to_string()),
        DeValue::Boolean(is) => Ok(is.to_string()),
        DeValue::Datetime(_) => {
            Err("expected a string, number or boolean, not a date or time".to_owned())
        }
        DeValue::Array(_) | DeValue::Table(_) => {
            Err("expected one value, not a list or a table".to_owned())
        }
    }
}

/// Collects all errors in one file, so that they can be reported together.
#[derive(Debug)]
pub struct Mistakes<'a> {
    text: &'a str,
    /// The byte offset and message of each error.
    found: Vec<(usize, String)>,
}

impl<'a> Mistakes<'a> {
    /// Creates an empty collection for `text`.
    #[must_use]
    pub fn new(text: &'a str) -> Self {
        let found = Vec::new();
        Self { text, found }
    }

    /// Parses the text as TOML. On syntax errors it records them and returns an empty table.
    pub fn document(&mut self) -> DeTable<'a> {
        let (document, errors) = DeTable::parse_recoverable(self.text);
        for error in &errors {
            let at = error.span().map_or(0, |span| span.start);
            self.say(at, toml_fault(self.text, error));
        }
        if errors.is_empty() {
            document.into_inner()
        } else {
            // Text after a missing quote would be misread.
            DeTable::new()
        }
    }

    /// The line of a byte offset.
    #[must_use]
    pub fn line(&self, at: usize) -> usize {
        line_of(self.text, at)
    }

    /// Records an error at a byte offset.
    pub fn say(&mut self, at: usize, what: impl std::fmt::Display) {
        self.found.push((at, what.to_string()));
    }

    /// Records an unknown key, and suggests the nearest known one.
    pub fn unknown(&mut self, at: usize, key: &str, known: &[&str]) {
        let near = nearest(key, known)
            .map_or_else(String::new, |near| format!("; did you mean '{near}'?"));
        let known = known.join(", ");
        self.say(at, format!("unknown key '{key}'{near} (known: {known})"));
    }

    /// The errors in file order, each prefixed with its line.
    #[must_use]
    pub fn all(self) -> Vec<String> {
        self.placed(|text, at| format!("line {}", line_of(text, at)))
    }

    /// The errors in file order, each prefixed with its line and column.
    #[must_use]
    pub fn all_with_columns(self) -> Vec<String> {
        self.placed(|text, at| {
            let (line, column) = (line_of(text, at), column_of(text, at));
            format!("line {line}, column {column}")
        })
    }

    fn placed(mut self, place: impl Fn(&str, usize) -> String) -> Vec<String> {
        self.found.sort_by_key(|(at, _)| *at);
        let said = self.found.into_iter();
        said.map(|(at, what)| format!("{}: {what}", place(self.text, at)))
            .collect()
    }
}

/// Builds one error from a list, and prints the entries if there are several. `before` prefixes
/// each printed entry.
#[must_use]
pub fn refusal(subject: &str, before: &str, wrong: Vec<String>) -> CliError {
    if let [only] = wrong.as_slice() {
        return CliError::new(Code::Usage, format!("{before}{only}"));
    }
    let mut sentence = format!("{subject} has {} errors", wrong.len());
    if wrong.len() > MAX_ERRORS_SHOWN {
        sentence = format!("{sentence}; showing the first {MAX_ERRORS_SHOWN}");
    }
    // JSON output includes the whole list.
    for one in wrong.iter().take(MAX_ERRORS_SHOWN) {
        note(&format!("{before}{one}"));
    }
    let mut error = CliError::new(Code::Usage, sentence);
    (error.facts, error.facts_printed) = (wrong, true);
    error
}

/// Converts a TOML error, adding the file, the line and a hint.
#[must_use]
pub fn bad_toml(path: &Path, text: &str, error: &toml::de::Error) -> CliError {
    let line = error.span().map(|span| line_of(text, span.start));
    let place = line.map_or_else(String::new, |line| format!(", line {line}"));
    let fault = toml_fault(text, error);
    CliError::new(Code::Usage, format!("{}{place}: {fault}", path.display()))
}

/// What is wrong, and what was probably meant.
fn toml_fault(text: &str, error: &toml::de::Error) -> String {
    let message = error.message().replace('\n', " ");
    let mut sentence = message.clone();
    let at = error.span().map(|span| span.start).unwrap_or_default();
    if let Some(hint) = toml_hint(text, at, &message) {
        sentence = format!("{sentence}; {hint}");
    }
    if let Some(rest) = message.strip_prefix("unknown field `")
        && let Some((given, known)) = rest.split_once('`')
    {
        let known: Vec<&str> = known.split('`').skip(1).step_by(2).collect();
        if let Some(near) = nearest(given, &known) {
            sentence = format!("{sentence}; did you mean '{near}'?");
        }
    }
    sentence
}

/// A hint for common mistakes that the parser's message does not explain.
fn toml_hint(text: &str, at: usize, message: &str) -> Option<String> {
    let before = text
        .get(..at)?
        .rfind('\n')
        .map_or(0, |end| end.saturating_add(1));
    let line = text.get(before..)?.lines().next().unwrap_or_default();
    let value = line.split_once('=').map_or("", |(_, value)| value.trim());
    if line.contains(['“', '”', '„', '‘', '’']) {
        return Some("replace the typographic quotes with straight ones: \"…\"".to_owned());
    }
    if message.contains("expected a sequence") && message.contains("string") {
        let bare = value.trim_matches(['"', '\'']);
        let words: Vec<String> = bare
            .split_whitespace()
            .map(|word| format!("{word:?}"))
            .collect();
        let example = words.join(", ");
        return Some(format!(
            "use a list with one string per word, such as [{example}]"
        ));
    }
    if message.contains("invalid type: sequence") && message.contains("expected a string") {
        return Some("use one string in quotes, not a list".to_owned());
    }
    let odd = |quote: char| value.matches(quote).count() % 2 == 1;
    if odd('"') || odd('\'') {
        return Some("a quote is missing at one end of the string".to_owned());
    }
    let bare = value.starts_with(|c: char| c.is_alphabetic() || matches!(c, '/' | '_' | '~'));
    if bare && !matches!(value, "true" | "false") {
        return Some(format!("put the string in quotes: \"{value}\""));
    }
    None
}
