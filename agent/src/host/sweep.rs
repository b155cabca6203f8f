//! Deletes the directories of finished tasks by age and by count, and their data under disk
//! pressure.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mete_model::Span;

use super::disk_space::DiskSpace;
use super::state_dir::SWEPT;
use crate::config::DiskThresholds;
use crate::cri::last_state;
use crate::runtime::{contact, logs};
use crate::task_dir::{COLLECTED_FILE, END_FILE, OWNER_FILE};
use crate::{private_dir, removal};

/// Beyond this many directories, the oldest are deleted regardless of age.
const MAX_DIRECTORIES: usize = 20_000;

/// Sweeps that are further apart were separated by a shutdown or a step of the clock.
const MAX_SWEEP_GAP: Duration = Duration::from_secs(3600);

/// A client may still be reading the log of a task that ended this recently. The task is collected
/// only if its log is large and running tasks could fill the disk meanwhile.
const RECENT: Duration = Duration::from_secs(60);
const LARGE_LOG: u64 = 1 << 20;
const URGENT_BELOW: u64 = 512 << 20;

/// A collected task keeps about 16 KiB. One per MiB of disk limits that to under 2 %.
const DISK_PER_COLLECTED_TASK: u64 = 1 << 20;

/// When a task ended. A directory without an end file may be in use, unless it predates the boot.
fn end_time(task: &Path, known: Option<&BTreeSet<String>>) -> Option<SystemTime> {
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
fn finished(
    state_directory: &Path,
    known: Option<&BTreeSet<String>>,
) -> Vec<(SystemTime, PathBuf)> {
    let entries = std::fs::read_dir(state_directory.join("tasks"))
        .into_iter()
        .flatten();
    let mut ended: Vec<_> = entries
        .flatten()
        .filter(|entry| {
            known.is_none_or(|it| !it.contains(entry.file_name().to_string_lossy().as_ref()))
        })
        .filter_map(|entry| Some((end_time(&entry.path(), known)?, entry.path())))
        .collect();
    ended.sort();
    ended
}

/// Deletes finished tasks' data, oldest first, until the pressure ends. Returns how many tasks.
pub(super) fn collect(
    state_directory: &Path,
    thresholds: DiskThresholds,
    known: Option<&BTreeSet<String>>,
) -> usize {
    let ended = finished(state_directory, known);
    let mut collected = 0;
    for (index, (_, path)) in ended.iter().enumerate() {
        // The name may have been launched again since the listing.
        let Some(when) = end_time(path, known) else {
            continue;
        };
        let Some(space) = DiskSpace::read(state_directory, thresholds)
            .ok()
            .filter(DiskSpace::needs_collection)
        else {
            break;
        };
        let is_recent = when.elapsed().is_ok_and(|age| age < RECENT);
        if is_recent && (space.free >= URGENT_BELOW || logs::size(&path.join("log")) < LARGE_LOG) {
            continue;
        }
        let is_excess = (ended.len() - index) as u64 > space.size / DISK_PER_COLLECTED_TASK;
        let removed = if is_excess || !path.join(END_FILE).exists() {
            removal::remove_all(path)
        } else {
            match remove_data(path) {
                Ok(false) => continue,
                removed => removed.map(drop),
            }
        };
        match removed {
            Ok(()) => collected += 1,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot collect a task's data")
            }
        }
    }
    collected
}

/// Keeps only the task's owner and end files. Returns whether there was anything else.
fn remove_data(task: &Path) -> io::Result<bool> {
    let (log, marker) = (task.join("log"), task.join(COLLECTED_FILE));
    let retained = [
        &log,
        &marker,
        &task.join(END_FILE),
        &task.join(OWNER_FILE),
        &last_state(&log),
    ];
    let entries = std::fs::read_dir(&log)
        .into_iter()
        .flatten()
        .chain(std::fs::read_dir(task)?);
    let data: Vec<_> = entries
        .flatten()
        .map(|it| it.path())
        .filter(|it| !retained.contains(&it))
        .collect();
    if data.is_empty() {
        return Ok(false);
    }
    // Readers must see the marker first, but a full disk may have room for it only afterwards.
    let marked = private_dir::write(&marker, &[]);
    data.iter().try_for_each(|path| removal::remove_all(path))?;
    marked
        .or_else(|_| private_dir::write(&marker, &[]))
        .map(|()| true)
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
    fn pressure_spares_live_and_recent_tasks() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let task = |name: &str| state.path().join("tasks").join(name);
        let names = ["old", "rebooted", "known", "recent", "live"];
        for name in names {
            std::fs::create_dir_all(task(name).join("work"))?;
        }
        for (name, age) in [("old", 2), ("known", 2), ("recent", 0)] {
            std::fs::File::create(task(name).join(END_FILE))?
                .set_modified(SystemTime::now() - RECENT * age)?;
        }
        std::fs::File::open(task("rebooted"))?.set_modified(SystemTime::UNIX_EPOCH)?;
        let known = BTreeSet::from(["known".to_owned()]);
        let below = |bytes| {
            collect(
                state.path(),
                DiskThresholds {
                    collect_below: Some(bytes),
                    min_free: None,
                },
                Some(&known),
            )
        };

        assert_eq!([0, u64::MAX, u64::MAX].map(below), [0, 2, 0]);
        assert_eq!(
            names.map(|name| task(name).join("work").exists()),
            [false, false, true, true, true]
        );
        assert!(task("old").join(COLLECTED_FILE).exists());
        Ok(())
    }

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
