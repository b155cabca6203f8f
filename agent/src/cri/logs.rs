//! Rotates container logs. The runtime writes them; the agent renames full files and has the
//! runtime reopen them.

use std::path::Path;

use mete_proto::types::v1::ContainerPhase;

use super::run::Run;
use crate::runtime::logs::{CURRENT, shift_files};

/// Rotates the logs that are full.
pub(super) async fn rotate_logs(run: &Run) {
    let (spec, progress) = (run.state.spec(), run.state.progress());
    let (limit, files) = (spec.log_file_bytes, spec.log_files.max(1));
    let writes = |name: &str| run.state.of(name).phase() != ContainerPhase::Ended;
    for created in progress.begun.iter().filter(|it| writes(&it.name)) {
        let directory = run.state.log_directory(&created.name);
        let rotated = run.blocking(move || rotate(&directory, limit, files)).await;
        match rotated {
            Some(Ok(true)) => {
                // On failure the container has exited, or the next check retries.
                if let Err(failed) = run.cx.client.reopen_log(&created.id).await {
                    tracing::debug!(run = %run.cx.name, %failed, "cannot reopen a container log");
                }
            }
            Some(Err(error)) => {
                tracing::warn!(run = %run.cx.name, %error, "cannot rotate a container log");
            }
            Some(Ok(false)) | None => {}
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
    shift_files(directory, files)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::logs::file_path;

    #[test]
    fn full_log_is_rotated() {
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
