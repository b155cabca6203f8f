//! Converts scripts and arguments that are not UTF-8, which is all that a job can carry. Each byte
//! that is not part of a UTF-8 sequence is taken for Latin-1.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

pub(super) fn decode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    text
}

/// The number of the first line, other than a comment, that [`decode`] changes.
pub(super) fn first_changed_line(bytes: &[u8]) -> Option<usize> {
    let is_changed = |line: &[u8]| {
        let is_comment = line.trim_ascii_start().starts_with(b"#") && !line.starts_with(b"#SBATCH");
        !is_comment && str::from_utf8(line).is_err()
    };
    Some(bytes.split(|it| *it == b'\n').position(is_changed)? + 1)
}

/// Converts the arguments of `mete slurm sbatch`, and leaves those of other commands alone.
#[must_use]
pub fn decode_arguments(mut words: Vec<OsString>) -> Vec<OsString> {
    let own = words.split(|it| it == "--").next().unwrap_or_default();
    if own.ends_with(&["slurm".into(), "sbatch".into()]) {
        for word in &mut words {
            *word = decode(word.as_bytes()).into();
        }
    }
    words
}
