//! Replaces a file atomically by writing a temporary file and renaming it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What [`replace`] flushes to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// Nothing. After a power cut the file may be empty.
    No,
    /// The contents, before the rename. After a power cut the file has its old or its new contents.
    File,
    /// The contents and the rename. The new contents survive a power cut.
    FileAndDirectory,
}

/// Writes `bytes` to `<path>.tmp` with `mode` (less the umask) and renames that file over `path`, so that readers see
/// either the old or the new contents. Only one writer may replace `path` at a time.
///
/// # Errors
///
/// Returns the first I/O error, after removing the temporary file.
pub fn replace(path: &Path, bytes: &[u8], mode: u32, sync: Sync) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = Path::new(&temporary);
    write_new(temporary, bytes, mode, sync)
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| {
            let _ = fs::remove_file(temporary);
        })?;
    if sync == Sync::FileAndDirectory {
        let directory = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

fn write_new(path: &Path, bytes: &[u8], mode: u32, sync: Sync) -> io::Result<()> {
    let create = || {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path)
    };
    let mut file = match create() {
        // A file left by a crash is not reused: it may have another mode or be a symbolic link.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path).and_then(|()| create())
        }
        created => created,
    }?;
    file.write_all(bytes)?;
    if sync != Sync::No {
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn ignores_stale_temporary_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, temporary) = (dir.path().join("a.json"), dir.path().join("a.json.tmp"));
        for sync in [Sync::No, Sync::File, Sync::FileAndDirectory] {
            fs::write(&path, "old").expect("writable");
            fs::write(&temporary, "left by a crash").expect("writable");
            replace(&path, b"new", 0o600, sync).expect("replaced");
            assert_eq!(fs::read(&path).expect("readable"), b"new");
            assert_eq!(
                fs::metadata(&path).expect("exists").permissions().mode() & 0o777,
                0o600
            );
            assert!(!temporary.exists());
        }
    }

    #[test]
    fn removes_the_temporary_file_on_failure() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a");
        fs::create_dir(&path).expect("writable");
        assert!(replace(&path, b"new", 0o644, Sync::No).is_err());
        assert!(!dir.path().join("a.tmp").exists());
    }
}
