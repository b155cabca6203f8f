//! Reads a trace file, within limits that bound the memory for parsing it.

use std::fmt::Display;
use std::path::Path;

use mete_cli::error::{CliError, Outcome};
use mete_common::text_file;
use mete_model::{Bytes, Code};

const MAX_BYTES: Bytes = Bytes(256 << 20);
const MAX_LINE_BYTES: Bytes = Bytes(1 << 20);
const MAX_LINES: usize = 2_000_000;

/// An error in a file. `what` follows its name directly.
pub(crate) fn invalid(path: &Path, what: impl Display) -> CliError {
    CliError::new(Code::Usage, format!("{}{what}", path.display()))
}

/// The text of a trace, without a byte order mark.
pub(crate) fn read(path: &Path) -> Outcome<String> {
    let too_large = |what: String| {
        invalid(path, format!(" {what}, the limit for a trace")).detail("replay a part of it")
    };
    let text = text_file::read_lossy(path, "trace", MAX_BYTES.0);
    let text = text.map_err(|it| CliError::new(it.code, it.message))?;
    if text.lines().nth(MAX_LINES).is_some() {
        return Err(too_large(format!("has more than {MAX_LINES} lines")));
    }
    if let Some(index) = text
        .lines()
        .position(|line| line.len() as u64 > MAX_LINE_BYTES.0)
    {
        return Err(invalid(
            path,
            format!(", line {}: longer than {MAX_LINE_BYTES}", index + 1),
        ));
    }
    Ok(text)
}
