//! Reads text files that users write, with a size limit.

use std::io::Read as _;
use std::path::Path;

use mete_sdk::model::{Bytes, Code};

use super::{Outcome, SubmitError};

/// Maximum file size.
const MAX_FILE_BYTES: u64 = 256 << 10;

/// Reads a text file. `kind` names it in errors, such as "job file".
///
/// # Errors
/// `FILE` if it cannot be read, `USAGE` if it is too large or not UTF-8.
pub fn read(path: &Path, kind: &str) -> Outcome<String> {
    let unreadable = |error: std::io::Error| {
        SubmitError::new(
            Code::File,
            format!("cannot read {}: {error}", path.display()),
        )
    };
    // Not by its size: a pipe or a device has none, and may never end.
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(unreadable)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let sentence = format!(
            "{} is larger than {}, the limit for a {kind}",
            path.display(),
            Bytes(MAX_FILE_BYTES)
        );
        return Err(SubmitError::new(Code::Usage, sentence));
    }
    text_of(path, bytes, kind)
}

/// Decodes UTF-8 and strips a byte order mark.
fn text_of(path: &Path, bytes: Vec<u8>, kind: &str) -> Outcome<String> {
    let wrong = |what: &str| {
        let sentence = format!("{} {what}", path.display());
        Err(SubmitError::new(Code::Usage, sentence).fact(format!("a {kind} must be UTF-8 text")))
    };
    if bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]) {
        return wrong("is encoded in UTF-16; save it as UTF-8");
    }
    match String::from_utf8(bytes) {
        Ok(text) => Ok(match text.strip_prefix('\u{feff}') {
            Some(rest) => rest.to_owned(),
            None => text,
        }),
        Err(_) => wrong("is not UTF-8 text"),
    }
}

/// The 1-based line of a byte offset.
#[must_use]
pub fn line_of(text: &str, at: usize) -> usize {
    let before = text.get(..at).unwrap_or_default();
    before.matches('\n').count().saturating_add(1)
}
