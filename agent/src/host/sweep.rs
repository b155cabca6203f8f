//! Deletes the directories of finished tasks by age and by count.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mete_model::Span;

use crate::removal;
use crate::task_dir::END_FILE;

/// Beyond this many directories, the oldest are deleted regardless of age.
const MAX_DIRECTORIES: usize = 20_000;

/// Removes what is old, except the runs that are still known. Returns how many are gone.
pub(super) fn sweep(state_directory: &Path, keep: Span, known: &BTreeSet<String>) -> usize {
    let Ok(entries) = std::fs::read_dir(state_directory.join("tasks")) else {
        return 0;
    };
    let mut ended: Vec<(SystemTime, PathBuf)> = entries
        .flatten()
        .filter(|entry| !known.contains(entry.file_name().to_string_lossy().as_ref()))
        .filter_map(|entry| {
            // Only directories with an end file; any other may still be in use.
            let end = entry.path().join(END_FILE);
            let when = std::fs::metadata(end)
                .and_then(|found| found.modified())
                .ok()?;
            Some((when, entry.path()))
        })
        .collect();
    ended.sort();
    let now = SystemTime::now();
    let age = |when: &SystemTime| now.duration_since(*when).unwrap_or(Duration::ZERO);
    let excess = ended.len().saturating_sub(MAX_DIRECTORIES);
    let mut removed = 0;
    for (index, (when, path)) in ended.iter().enumerate() {
        if index >= excess && age(when) < Duration::from(keep) {
            break;
        }
        match removal::remove_all(path) {
            Ok(()) => removed += 1,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot remove a task directory")
            }
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ended_unknown_and_old_directories_go() {
        let state = tempfile::tempdir().expect("a directory");
        for (name, over) in [("old", true), ("known", true), ("live", false)] {
            let task = state.path().join("tasks").join(name);
            std::fs::create_dir_all(&task).expect("a task directory");
            if over {
                std::fs::write(task.join(END_FILE), b"").expect("an end");
            }
        }
        let known = BTreeSet::from(["known".to_owned()]);
        assert_eq!(
            sweep(state.path(), Span::days(1), &known),
            0,
            "nothing is that old"
        );
        assert_eq!(sweep(state.path(), Span::ZERO, &known), 1);
        assert!(!state.path().join("tasks/old").exists());
        assert!(state.path().join("tasks/known").exists());
        assert!(state.path().join("tasks/live").exists());
    }
}
