//! Deletes the directories of finished tasks by age and by count.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mete_model::Span;

use super::state_dir::SWEPT;
use crate::runtime::{contact, logs};
use crate::task_dir::END_FILE;
use crate::{private_dir, removal};

/// Bounds the time of a scan. Beyond it, the oldest go regardless of age, first those without output.
const MAX_DIRECTORIES: usize = 100_000;

/// Sweeps that are further apart were separated by a shutdown or a step of the clock.
const MAX_SWEEP_GAP: Duration = Duration::from_secs(3600);

/// When a task ended. A directory without an end file may be in use, unless it predates the boot.
pub(super) fn end_time(task: &Path, known: Option<&BTreeSet<String>>) -> Option<SystemTime> {
    let name = task.file_name()?.to_string_lossy();
    if known.is_some_and(|it| it.contains(name.as_ref())) {
        return None;
    }
    let modified = |path: &Path| path.metadata().and_then(|found| found.modified()).ok();
    let boot = SystemTime::now() - Duration::from_millis(contact::now().0);
    modified(&task.join(END_FILE))
        .or_else(|| (known.is_some() && modified(task)? < boot).then_some(boot))
}

/// Marks a task as ended on a disk that has no inode left for its end file.
pub(super) fn backdate(task: &Path) -> io::Result<()> {
    std::fs::File::open(task)?.set_modified(SystemTime::UNIX_EPOCH)
}

/// The directories of finished tasks with the times of their ends, oldest first.
pub(super) fn finished(
    state_directory: &Path,
    known: Option<&BTreeSet<String>>,
) -> Vec<(SystemTime, PathBuf)> {
    let entries = std::fs::read_dir(state_directory.join("tasks"))
        .into_iter()
        .flatten();
    let mut ended: Vec<_> = entries
        .flatten()
        .filter_map(|entry| Some((end_time(&entry.path(), known)?, entry.path())))
        .collect();
    ended.sort();
    ended
}

/// Redates the ends of tasks, so that neither a shutdown nor a step of the clock adds to their age.
fn skip_gap(state_directory: &Path, ended: &mut [(SystemTime, PathBuf)], now: SystemTime) {
    let redate = |path: &Path, time| std::fs::File::open(path)?.set_modified(time);
    let marker = state_directory.join(SWEPT);
    let last = marker
        .metadata()
        .and_then(|it| it.modified())
        .unwrap_or(now);
    let gap = now
        .duration_since(last)
        .unwrap_or_else(|back| back.duration());
    if gap > MAX_SWEEP_GAP {
        for (when, task) in ended {
            // After a step back, a task that is dated in the past has ended since.
            if last < now || now < *when {
                let age = last.duration_since(*when).unwrap_or_default();
                *when = now.checked_sub(age).unwrap_or(now);
                let _may_be_missing = redate(&task.join(END_FILE), *when);
            }
        }
    }
    if let Err(error) = private_dir::write(&marker, &[]).and_then(|()| redate(&marker, now)) {
        tracing::debug!(%error, "cannot record the time of the sweep");
    }
}

/// Removes expired directories, except those of known runs. Returns their number.
pub(super) fn sweep(state_directory: &Path, keep: Span, known: &BTreeSet<String>) -> usize {
    let mut ended = finished(state_directory, Some(known));
    let now = SystemTime::now();
    skip_gap(state_directory, &mut ended, now);
    let age = |when: &SystemTime| now.duration_since(*when).unwrap_or(Duration::ZERO);
    let excess = ended.len().saturating_sub(MAX_DIRECTORIES);
    if excess > 0 {
        ended.sort_by_cached_key(|(_, task)| logs::size(&task.join("log")) > 0);
    }
    let mut removed = 0;
    for (index, (when, path)) in ended.iter().enumerate() {
        if index >= excess && age(when) < Duration::from(keep) {
            continue;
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
    fn gap_expires_nothing() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let task = state.path().join("tasks/a");
        std::fs::create_dir_all(&task)?;
        for (file, days) in [(task.join(END_FILE), 33), (state.path().join(SWEPT), 30)] {
            std::fs::File::create(file)?
                .set_modified(SystemTime::now() - Duration::from(Span::days(days)))?;
        }
        let removed = [7, 7, 2].map(|days| sweep(state.path(), Span::days(days), &BTreeSet::new()));
        assert_eq!(removed, [0, 0, 1]);
        Ok(())
    }

    #[test]
    fn removes_only_expired_directories() {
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
