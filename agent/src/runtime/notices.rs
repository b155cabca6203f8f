//! The paths of a run's [notice files](mete_common::notice_file).
//!
//! Whatever enforces the time limit writes the deadline, and the host writes the reclaim notice.
//! The files have their own directory, because a container would not see a mounted file replaced.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mete_common::notice_file::{self, DEADLINE_VARIABLE, RECLAIM_VARIABLE};

use super::Launch;

/// The directory's name in the task's directory.
pub(crate) const DIRECTORY: &str = "notices";
pub(crate) const RECLAIM_FILE: &str = "reclaim";
const DEADLINE_FILE: &str = "deadline";

/// The directory on the host; `None` for a launch without a task directory.
pub(crate) fn directory(launch: &Launch) -> Option<PathBuf> {
    Some(launch.grant.as_ref()?.path.with_file_name(DIRECTORY))
}

/// The path for a run's record; empty if there is none.
pub(crate) fn deadline_file(launch: &Launch) -> String {
    directory(launch).map_or_else(String::new, |it| path_text(&it, DEADLINE_FILE))
}

/// The variables of a task that sees the files in `directory`.
pub(crate) fn variables(directory: &Path) -> [(String, String); 2] {
    [
        (DEADLINE_VARIABLE, DEADLINE_FILE),
        (RECLAIM_VARIABLE, RECLAIM_FILE),
    ]
    .map(|(name, file)| (name.to_owned(), path_text(directory, file)))
}

fn path_text(directory: &Path, file: &str) -> String {
    directory.join(file).to_string_lossy().into_owned()
}

/// Writes or removes the file that [`deadline_file`] named.
pub(crate) fn set_deadline(file: &str, deadline: Option<SystemTime>) -> io::Result<()> {
    match deadline {
        _ if file.is_empty() => Ok(()),
        Some(at) => notice_file::write(Path::new(file), at, ""),
        None => notice_file::remove(Path::new(file)),
    }
}
