//! The files that tell a task when it will be stopped.
//!
//! Each holds one line: a Unix time in whole seconds, then optional words. A file is absent while
//! it does not apply. Writers repeat [`write()`] periodically, so the time follows a clock step.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use crate::fs::{Sync, replace};

/// The variable that names the file with the end of the time limit.
pub const DEADLINE_VARIABLE: &str = "METE_DEADLINE_FILE";

/// The variable that names the file with the time and cause of a pending eviction.
pub const RECLAIM_VARIABLE: &str = "METE_RECLAIM_FILE";

/// Differences up to this come from reading two clocks, and leave a file unchanged.
const JITTER: Duration = Duration::from_millis(250);

/// Converts an instant to the wall clock as it is set now.
#[must_use]
pub fn wall_time(at: Instant) -> SystemTime {
    let now = Instant::now();
    SystemTime::now() + at.saturating_duration_since(now) - now.saturating_duration_since(at)
}

/// The time and the words in a file; `None` if it is absent or unreadable.
#[must_use]
pub fn read(path: &Path) -> Option<(SystemTime, String)> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.trim_end();
    let (seconds, words) = line.split_once(' ').unwrap_or((line, ""));
    let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))?;
    Some((at, words.to_owned()))
}

/// Creates the files' directory, readable by every user, unless it exists.
///
/// # Errors
/// It cannot be created, for example because its parent is missing.
pub fn create_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755))),
    }
}

/// Replaces a file atomically, unless it is up to date.
///
/// # Errors
/// The file or its directory cannot be written.
pub fn write(path: &Path, at: SystemTime, words: &str) -> io::Result<()> {
    let is_current = read(path).is_some_and(|(old_time, old_words)| {
        let rounding = (at + JITTER).duration_since(old_time);
        old_words == words && rounding.is_ok_and(|it| it < Duration::from_secs(1) + 2 * JITTER)
    });
    if is_current {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_directory)?;
    let unix = at
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let separator = if words.is_empty() { "" } else { " " };
    let line = format!("{}{separator}{words}\n", unix.as_secs());
    replace(path, line.as_bytes(), 0o644, Sync::No)?;
    // The umask may have cleared bits that the task's user needs.
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

/// Removes a file if it exists.
///
/// # Errors
/// It exists and cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_only_changes() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("notices/reclaim");
        for (unix_ms, words, expected) in [
            (100_990, "", "100\n"),
            (101_010, "", "100\n"),
            (99_990, "", "100\n"),
            (100_000, "DRAIN", "100 DRAIN\n"),
            (99_000, "DRAIN", "99 DRAIN\n"),
            (3_699_000, "DRAIN", "3699 DRAIN\n"),
        ] {
            write(
                &path,
                SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms),
                words,
            )?;
            assert_eq!(fs::read_to_string(&path)?, expected);
        }
        remove(&path)?;
        assert_eq!(read(&path), None);
        remove(&path)
    }
}
