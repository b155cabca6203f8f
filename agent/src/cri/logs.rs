//! Rotates container logs. The runtime writes them; the agent renames full files and has the
//! runtime reopen them.

use std::path::{Path, PathBuf};

use mete_proto::types::v1::ContainerPhase;

use super::run::Run;
use crate::runtime::logs::{CONTAINERS, CURRENT, file_path};

impl Run {
    /// Where a container's log is; that of the first is the task's.
    pub(super) fn log_directory(&self, container: &str) -> PathBuf {
        let directory = PathBuf::from(&self.asked.log_directory);
        let first = self.asked.containers.first().map(|first| &*first.name);
        if Some(container) == first {
            directory
        } else {
            directory.join(CONTAINERS).join(container)
        }
    }

    /// Rotates the logs that are full.
    pub(super) async fn rotate_logs(&self) {
        let (limit, files) = (self.asked.log_file_bytes, self.asked.log_files.max(1));
        let writes = |name: &str| {
            let state = self.states.get(name);
            state.is_none_or(|state| state.phase() != ContainerPhase::Ended)
        };
        for begun in self.progress.begun.iter().filter(|it| writes(&it.name)) {
            let directory = self.log_directory(&begun.name);
            let aside = self
                .shared
                .blocking(move || rotate(&directory, limit, files))
                .await;
            match aside {
                Some(Ok(true)) => {
                    // On failure the container has exited, or the next check retries.
                    if let Err(failed) = self.client.reopen_log(&begun.id).await {
                        tracing::debug!(run = %self.name, %failed, "cannot reopen a container log");
                    }
                }
                Some(Err(error)) => {
                    tracing::warn!(run = %self.name, %error, "cannot rotate a container log");
                }
                Some(Ok(false)) | None => {}
            }
        }
    }
}

/// Rotates a log if it is full. Returns whether the runtime must reopen it, which includes a reopen
/// that failed earlier.
fn rotate(directory: &Path, limit: u64, files: u32) -> std::io::Result<bool> {
    let current = directory.join(CURRENT);
    match std::fs::metadata(&current) {
        Ok(found) if found.len() >= limit => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(true),
        Ok(_) | Err(_) => return Ok(false),
    }
    for number in (1..files).rev() {
        let (from, to) = (
            file_path(directory, number - 1),
            file_path(directory, number),
        );
        match std::fs::rename(from, to) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    if files == 1 {
        std::fs::remove_file(current)?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_is_put_aside_and_as_many_are_kept_as_were_asked_for() {
        let home = tempfile::tempdir().expect("a directory");
        let write = |text: &str| std::fs::write(home.path().join(CURRENT), text).expect("room");
        let read = |number| std::fs::read_to_string(file_path(home.path(), number)).ok();
        for text in ["first", "second", "third"] {
            write(text);
            assert!(!rotate(home.path(), 100, 3).expect("readable"), "not full");
            assert!(rotate(home.path(), 5, 3).expect("readable"));
        }
        assert_eq!(read(0), None);
        assert!(rotate(home.path(), 5, 3).expect("readable"), "still owed");
        assert_eq!(read(1).as_deref(), Some("third"));
        assert_eq!(read(2).as_deref(), Some("second"));
        assert_eq!(read(3), None);
    }
}
