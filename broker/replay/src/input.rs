//! Reads a trace file, within limits that bound the memory for parsing it.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use mete_cli::error::{CliError, Outcome};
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
    let failed = |error| CliError::file("read", path, &error);
    let too_large = |what: String| {
        invalid(path, format!(" {what}, the limit for a trace")).detail("replay a part of it")
    };
    let file = File::open(path).map_err(failed)?;
    let mut size = file.metadata().map_err(failed)?.len();
    let mut bytes = Vec::new();
    if size <= MAX_BYTES.0 {
        // A pipe has no size and may never end.
        size = file
            .take(MAX_BYTES.0 + 1)
            .read_to_end(&mut bytes)
            .map_err(failed)? as u64;
    }
    if size > MAX_BYTES.0 {
        return Err(too_large(format!("is larger than {MAX_BYTES}")));
    }
    if bytes.contains(&0) {
        return Err(invalid(
            path,
            " is UTF-16, compressed or binary; save it as text in UTF-8",
        ));
    }
    let text = String::from_utf8_lossy(&bytes);
    let text = text
        .trim_start_matches('\u{feff}')
        .replace("\r\n", "\n")
        .replace('\r', "\n");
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
