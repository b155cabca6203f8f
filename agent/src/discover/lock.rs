//! An `flock` on the state directory, so that only one agent uses it at a time.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// The retry interval and count while another process only probes the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
const MAX_ATTEMPTS: u32 = 50;

/// Held for as long as the agent lives.
#[derive(Debug)]
pub struct DirectoryLock {
    _file: File,
    path: PathBuf,
}

/// Why a directory could not be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another live process has it.
    #[error(
        "{directory} is locked by a running {holder}; stop it first, or give this agent its own \
         --state-dir"
    )]
    Held {
        /// The directory.
        directory: PathBuf,
        /// "mete agent (process 4711)" as far as known.
        holder: String,
    },
    /// The lock file cannot be used.
    #[error(
        "cannot lock {path}: {source}; it must be on a local file system that this user may write"
    )]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
}

impl DirectoryLock {
    /// Locks `directory`, which must exist. `owner` names the holder in other processes' errors.
    ///
    /// # Errors
    /// Another process holds it, or the lock file cannot be made.
    pub fn take(directory: &Path, owner: &str) -> Result<Self, LockError> {
        let path = directory.join("lock");
        let failed = |source| LockError::Io {
            path: path.clone(),
            source,
        };
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o644)
            .open(&path)
            .map_err(failed)?;
        let mut attempts: u32 = 0;
        while let Err(errno) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if errno != Errno::WOULDBLOCK {
                return Err(failed(errno.into()));
            }
            // A probe releases its shared lock at once; an agent keeps its exclusive one.
            attempts = attempts.saturating_add(1);
            if attempts > MAX_ATTEMPTS || is_held(&file).map_err(failed)? {
                return Err(held(directory, &file));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        // Only for the message above: a full disk must not keep an agent from starting.
        let written = file
            .set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| writeln!(file, "{owner} (process {})", std::process::id()));
        if let Err(error) = written {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot write the holder's name to the lock file"
            );
        }
        Ok(Self { _file: file, path })
    }

    /// Checks whether [`DirectoryLock::take`] would succeed, without side effects.
    ///
    /// # Errors
    /// Another process holds it, or the lock file cannot be read.
    pub fn probe(directory: &Path) -> Result<(), LockError> {
        let path = directory.join("lock");
        let probed = match File::open(&path) {
            Ok(file) => is_held(&file).map(|is_held| is_held.then_some(file)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        match probed {
            Ok(None) => Ok(()),
            Ok(Some(file)) => Err(held(directory, &file)),
            Err(source) => Err(LockError::Io { path, source }),
        }
    }

    /// The lock file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Whether another process holds an exclusive lock on the file.
pub(super) fn is_held(file: &File) -> std::io::Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => {
            flock(file, FlockOperation::Unlock)?;
            Ok(false)
        }
        Err(Errno::WOULDBLOCK) => Ok(true),
        Err(errno) => Err(errno.into()),
    }
}

fn held(directory: &Path, file: &File) -> LockError {
    let mut holder = String::new();
    let _unknown = file.take(200).read_to_string(&mut holder);
    let holder = match holder.trim() {
        "" => "process",
        known => known,
    };
    LockError::Held {
        directory: directory.to_owned(),
        holder: holder.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn conflict_names_holder() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let first = DirectoryLock::take(directory.path(), "mete agent").expect("nobody has it");

        let second = DirectoryLock::take(directory.path(), "mete agent");

        let text = second.expect_err("held by the first").to_string();
        assert!(text.contains("mete agent (process "), "{text}");
        assert!(text.contains("--state-dir"), "{text}");
        drop(first);
        DirectoryLock::take(directory.path(), "mete agent").expect("free again");
    }

    #[test]
    fn probe_does_not_block_lock() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        DirectoryLock::probe(directory.path()).expect("nobody has it");
        assert!(
            !directory.path().join("lock").exists(),
            "a look makes nothing"
        );
        let first = DirectoryLock::take(directory.path(), "mete agent").expect("nobody has it");
        let probed = DirectoryLock::probe(directory.path()).expect_err("held by the first");
        let taken = DirectoryLock::take(directory.path(), "mete agent").expect_err("held");
        assert_eq!(probed.to_string(), taken.to_string());
        drop(first);

        let over = AtomicBool::new(false);
        let refused = std::thread::scope(|threads| {
            threads.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let _held_or_not = DirectoryLock::probe(directory.path());
                }
            });
            let starts = (0..200).map(|_| DirectoryLock::take(directory.path(), "mete agent"));
            let refused = starts.filter(Result::is_err).count();
            over.store(true, Ordering::Relaxed);
            refused
        });
        assert_eq!(refused, 0, "who looks is no agent");
    }

    #[test]
    fn missing_directory_is_named() {
        let error = DirectoryLock::take(Path::new("/nonexistent/mete"), "mete agent");

        let text = error.expect_err("no such directory").to_string();
        assert!(text.contains("/nonexistent/mete/lock"), "{text}");
    }
}
