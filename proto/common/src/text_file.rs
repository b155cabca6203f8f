//! Reads the text and TOML files that users write. Files have a size limit, and every error in one
//! is reported with its line.

use std::fmt::Display;
use std::io::Read as _;
use std::path::Path;

use encoding_rs::UTF_8;
use mete_model::{Bytes, Code};
use toml::Spanned;
pub use toml::de::{DeTable, DeValue};

use crate::suggest::did_you_mean;

/// Maximum file size.
const MAX_FILE_BYTES: u64 = 256 << 10;

/// The most errors that are reported for one file. Finding the line of each takes a pass over it.
const MAX_ERRORS: usize = 200;

/// A TOML value with its position in the file.
pub type Value<'a> = Spanned<DeValue<'a>>;

/// Why a text file cannot be used.
#[derive(Clone, Debug)]
pub struct ReadError {
    /// `FILE` if it cannot be read, `USAGE` if it is too large or not UTF-8.
    pub code: Code,
    /// A one-line message that names the file.
    pub message: String,
}

fn refusal(path: &Path, what: impl Display) -> ReadError {
    ReadError {
        code: Code::Usage,
        message: format!("{} {what}", path.display()),
    }
}

/// Reads a file of at most `limit` bytes. `kind` names it in errors, such as "job file".
///
/// # Errors
/// See [`ReadError`].
pub fn read_bytes(path: &Path, kind: &str, limit: u64) -> Result<Vec<u8>, ReadError> {
    let failed = |error| ReadError {
        code: Code::File,
        message: format!("cannot read {}: {error}", path.display()),
    };
    let file = std::fs::File::open(path).map_err(failed)?;
    let mut bytes = Vec::new();
    let size = file.metadata().map_err(failed)?.len();
    if size <= limit {
        // A pipe or a device has no size and may never end.
        file.take(limit.saturating_add(1))
            .read_to_end(&mut bytes)
            .map_err(failed)?;
    }
    if size.max(bytes.len() as u64) > limit {
        return Err(refusal(
            path,
            format!("is larger than {}, the limit for a {kind}", Bytes(limit)),
        ));
    }
    Ok(bytes)
}

/// Strips UTF-8's byte order mark, which some editors put before a script's `#!`.
#[must_use]
pub fn without_mark(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

/// A file's text: UTF-8, or what its byte order mark says.
///
/// # Errors
/// It is neither.
pub fn decode(path: &Path, bytes: &[u8]) -> Result<String, ReadError> {
    match UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, _, true) => Err(refusal(path, "is not UTF-8 text")),
    }
}

/// Reads a text file of ordinary size.
///
/// # Errors
/// See [`ReadError`].
pub fn read(path: &Path, kind: &str) -> Result<String, ReadError> {
    decode(path, &read_bytes(path, kind, MAX_FILE_BYTES)?)
}

/// Reads another program's file, whose comments and descriptions may have any encoding. Their invalid
/// bytes become U+FFFD, and all lines end with `\n`.
///
/// # Errors
/// See [`ReadError`].
pub fn read_lossy(path: &Path, kind: &str, limit: u64) -> Result<String, ReadError> {
    let bytes = read_bytes(path, kind, limit)?;
    let (text, ..) = UTF_8.decode(&bytes);
    if text.contains('\0') {
        return Err(refusal(
            path,
            "is compressed or binary; save it as text in UTF-8",
        ));
    }
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The 1-based line of a byte offset.
#[must_use]
pub fn line_of(text: &str, at: usize) -> usize {
    let before = text.get(..at).unwrap_or_default();
    before.matches('\n').count().saturating_add(1)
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
        for error in errors.iter().take(MAX_ERRORS) {
            let at = error.span().map_or(0, |span| span.start);
            self.record(at, toml_fault(self.text, error));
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
    pub fn record(&mut self, at: usize, what: impl Display) {
        self.found.push((at, what.to_string()));
    }

    /// Records an unknown key, and suggests the nearest known one.
    pub fn unknown(&mut self, at: usize, key: &str, known: &[&str]) {
        let near = did_you_mean(key, known);
        let known = known.join(", ");
        self.record(at, format!("unknown key '{key}'{near} (known: {known})"));
    }

    /// The errors in file order, each prefixed with its line.
    #[must_use]
    pub fn all(self) -> Vec<String> {
        self.with_locations(|text, at| format!("line {}", line_of(text, at)))
    }

    /// Returns `parsed` if no error was recorded.
    ///
    /// # Errors
    /// The errors in file order, each prefixed with its line and column.
    pub fn into_result<T>(self, parsed: T) -> Result<T, Vec<String>> {
        if self.found.is_empty() {
            return Ok(parsed);
        }
        Err(self.with_locations(|text, at| {
            format!("line {}, column {}", line_of(text, at), column_of(text, at))
        }))
    }

    fn with_locations(mut self, location: impl Fn(&str, usize) -> String) -> Vec<String> {
        self.found.sort_by_key(|(at, _)| *at);
        let more = self.found.len().saturating_sub(MAX_ERRORS);
        let errors = self.found.into_iter().take(MAX_ERRORS);
        let errors = errors.map(|(at, what)| format!("{}: {what}", location(self.text, at)));
        errors
            .chain((more > 0).then(|| format!("and {more} more errors")))
            .collect()
    }
}

/// A TOML parser that records errors and continues.
pub trait Parser<'a>: Sized {
    /// The errors so far.
    fn mistakes(&mut self) -> &mut Mistakes<'a>;

    /// Records an error at a value.
    fn reject(&mut self, value: &Value<'_>, what: impl Display) {
        self.mistakes().record(value.span().start, what);
    }

    /// Calls `take` for each key of a table, in file order, and records its errors. `take` returns
    /// false for an unknown key, which is reported with the `known` ones.
    fn keys(
        &mut self,
        table: &DeTable<'_>,
        known: &[&str],
        mut take: impl FnMut(&mut Self, &str, &Value<'_>) -> Result<bool, String>,
    ) {
        let mut all: Vec<_> = table.iter().collect();
        all.sort_by_key(|(key, _)| key.span().start);
        for (key, value) in all {
            let (at, key) = (key.span().start, key.get_ref().as_ref());
            match take(self, key, value) {
                Ok(true) => {}
                Ok(false) => self.mistakes().unknown(at, key, known),
                Err(fault) => self.reject(value, format!("{key}: {fault}")),
            }
        }
    }
}

impl<'a> Parser<'a> for Mistakes<'a> {
    fn mistakes(&mut self) -> &mut Self {
        self
    }
}

/// A table's entries in file order.
pub fn in_order<'a, 'b>(table: &'a DeTable<'b>) -> Vec<(&'a str, &'a Value<'b>)> {
    let mut all: Vec<_> = table.iter().collect();
    all.sort_by_key(|(key, _)| key.span().start);
    let all = all.into_iter();
    all.map(|(key, value)| (key.get_ref().as_ref(), value))
        .collect()
}

/// A table of named things, such as `[roles.NAME]`.
///
/// # Errors
/// The value is not a table.
pub fn named<'a, 'b>(value: &'a Value<'b>, what: &str) -> Result<&'a DeTable<'b>, String> {
    let table = value.get_ref().as_table();
    table.ok_or_else(|| format!("expected a table: [{what}.NAME]"))
}

/// A boolean.
///
/// # Errors
/// The value has another type.
pub fn boolean(value: &Value<'_>) -> Result<bool, String> {
    let is = value.get_ref().as_bool();
    is.ok_or_else(|| "expected true or false".to_owned())
}

/// Describes a TOML error with its file, its line and a hint.
#[must_use]
pub fn toml_error(path: &Path, text: &str, error: &toml::de::Error) -> String {
    let line = error.span().map(|span| line_of(text, span.start));
    let location = line.map_or_else(String::new, |line| format!(", line {line}"));
    format!("{}{location}: {}", path.display(), toml_fault(text, error))
}

/// The parser's message, with a hint or a suggestion.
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
        sentence.push_str(&did_you_mean(given, &known));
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
    if line.contains('\u{a0}') {
        return Some("this line has a no-break space (U+00A0); use an ordinary one".to_owned());
    }
    if message.contains("invalid unquoted key") && text.get(at..)?.starts_with('/') {
        return Some("put a key that contains '/' in quotes: \"a/b\"".to_owned());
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
    if bare && value.contains("://") {
        // It may have a password.
        return Some("put the URL in quotes".to_owned());
    }
    if bare && !matches!(value, "true" | "false") {
        return Some(format!("put the string in quotes: \"{value}\""));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_for_common_syntax_errors() {
        for (text, hint) in [
            ("cpus =\u{a0}2", "U+00A0"),
            ("[roles.bio/imaging]", "'/' in quotes"),
        ] {
            let error = DeTable::parse(text).expect_err("invalid TOML");
            let message = toml_fault(text, &error);
            assert!(message.contains(hint), "{message}");
        }
    }
}
