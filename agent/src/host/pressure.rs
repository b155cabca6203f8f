//! Frees disk space by deleting the data of tasks, the largest first, so that the fewest lose any.

use std::collections::{BTreeSet, BinaryHeap};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::disk_space::DiskSpace;
use super::disk_user::Usage;
use super::sweep::{self, finished};
use crate::config::DiskThresholds;
use crate::cri::last_state;
use crate::runtime::logs::attachment::{ATTACHMENT_FILE, Attachment};
use crate::runtime::logs::{self, CONTAINERS};
use crate::task_dir::{COLLECTED_FILE, END_FILE, OWNER_FILE};
use crate::{private_dir, removal};

/// The smallest data is spared up to this much in all, and a fiftieth of the disk. Where other data
/// fills the disk, deleting it would not help.
const SPARED: u64 = 64 << 20;

/// An emptied task keeps about 16 KiB. One per MiB of disk limits that to under 2 %.
const DISK_PER_TASK: u64 = 1 << 20;

/// A client may still be about to read the log of a task that ended this recently.
const RECENT: Duration = Duration::from_secs(60);

/// The data of one task. The greatest is deleted first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Data {
    mebibytes: u64,
    /// `None` if the task is in use.
    since_end: Option<Duration>,
    bytes: u64,
    task: PathBuf,
}

impl Data {
    fn new(task: PathBuf, bytes: u64, ended: Option<SystemTime>) -> Self {
        Self {
            mebibytes: bytes >> 20,
            since_end: ended.map(|when| when.elapsed().unwrap_or_default()),
            bytes,
            task,
        }
    }
}

/// The disk of a state directory.
#[derive(Debug)]
pub(super) struct Pressure {
    pub(super) home: PathBuf,
    pub(super) thresholds: DiskThresholds,
    /// The runs that the agent holds, if it has said so.
    pub(super) known: Option<BTreeSet<String>>,
}

impl Pressure {
    fn space(&self) -> Option<DiskSpace> {
        DiskSpace::read(&self.home, self.thresholds).ok()
    }

    /// When a task ended. It is asked again before a deletion, since a name can be launched again.
    fn end_time(&self, task: &Path) -> Option<SystemTime> {
        let is_attached = Attachment::beside(&task.join("log")).delivered().is_some();
        sweep::end_time(task, self.known.as_ref()).filter(|_| !is_attached)
    }

    /// Deletes what finished tasks left, except their output. Returns from how many tasks.
    pub(super) fn collect_files(&self) -> usize {
        let ended = finished(&self.home, self.known.as_ref());
        let all = ended.iter().map(|(when, task)| {
            let bytes = files_of(task)
                .into_iter()
                .map(|it| Usage::of(it).weight())
                .sum();
            Data::new(task.clone(), bytes, Some(*when))
        });
        let emptied = self.largest_first(all.collect(), DiskSpace::needs_collection, |task| {
            if sweep::end_time(task, self.known.as_ref()).is_some() {
                report(task, remove(&files_of(task)));
            }
            None
        });
        emptied + self.remove_oldest(&ended)
    }

    /// Removes whole directories, if it is their number that fills the disk.
    fn remove_oldest(&self, ended: &[(SystemTime, PathBuf)]) -> usize {
        let mut removed = 0;
        for (index, (_, task)) in ended.iter().enumerate() {
            let left = (ended.len() - index) as u64;
            let is_excess = |it: DiskSpace| it.lacks_inodes || left > it.size / DISK_PER_TASK;
            let space = self.space().filter(DiskSpace::needs_collection);
            if !space.is_some_and(is_excess) {
                break;
            }
            let age = self.end_time(task).and_then(|when| when.elapsed().ok());
            if age >= Some(RECENT) {
                report(task, removal::remove_all(task));
                removed += 1;
            }
        }
        removed
    }

    /// Deletes the logs of finished tasks, and the older half of those in use. Returns how many.
    pub(super) fn collect_output(&self) -> usize {
        let measure = |task: &Path| {
            let bytes = logs_of(task).iter().map(|it| logs::stored(it)).sum();
            Data::new(task.to_owned(), bytes, self.end_time(task))
        };
        let all = entries(&self.home.join("tasks")).map(|task| measure(&task));
        self.largest_first(all.collect(), DiskSpace::lacks_room_for_output, |task| {
            let is_over = self.end_time(task).is_some();
            for log in logs_of(task) {
                // Deleting alone would free nothing while a reader has the file open.
                let keep = if is_over { 0 } else { logs::stored(&log) / 2 };
                report(task, logs::trim(&log, keep));
            }
            if is_over {
                report(task, remove_output(task));
            }
            Some(measure(task))
        })
    }

    /// Calls `shrink`, which may return what is left, while the disk `is_short`. Returns how often
    /// that freed something.
    fn largest_first(
        &self,
        mut all: BinaryHeap<Data>,
        is_short: fn(&DiskSpace) -> bool,
        shrink: impl Fn(&Path) -> Option<Data>,
    ) -> usize {
        let mut total: u64 = all.iter().map(|it| it.bytes).sum();
        let mut shrunk = 0;
        while let Some(space) = self.space().filter(is_short)
            && total > SPARED.min(space.size / 50)
            && let Some(largest) = all.pop()
        {
            total -= largest.bytes;
            match shrink(&largest.task) {
                Some(left) if left.bytes >= largest.bytes => continue,
                Some(left) => {
                    total += left.bytes;
                    all.push(left);
                }
                None => {}
            }
            shrunk += 1;
        }
        shrunk
    }
}

fn report(task: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(path = %task.display(), %error, "cannot collect a task's data");
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}

fn remove(paths: &[PathBuf]) -> io::Result<()> {
    paths.iter().try_for_each(|path| removal::remove_all(path))
}

/// The log directories of a task and of its containers.
fn logs_of(task: &Path) -> Vec<PathBuf> {
    let own = task.join("log");
    entries(&own.join(CONTAINERS)).chain([own]).collect()
}

/// Everything in a task's directory but its output and what readers of that need.
fn files_of(task: &Path) -> Vec<PathBuf> {
    let kept = ["log", COLLECTED_FILE, END_FILE, OWNER_FILE, ATTACHMENT_FILE];
    let is_kept = |path: &PathBuf| kept.iter().any(|name| path.ends_with(name));
    entries(task).filter(|path| !is_kept(path)).collect()
}

fn remove_output(task: &Path) -> io::Result<()> {
    let (log, marker) = (task.join("log"), task.join(COLLECTED_FILE));
    let output: Vec<_> = entries(&log).filter(|it| *it != last_state(&log)).collect();
    // Readers must see the marker first, but a full disk may have room for it only afterwards.
    let marked = private_dir::write(&marker, &[]);
    remove(&output)?;
    marked.or_else(|_| private_dir::write(&marker, &[]))
}

#[cfg(test)]
mod tests {
    use mete_test_support::SmallDisk;

    use super::*;

    const MIB: usize = 1 << 20;

    struct Disk(SmallDisk);

    impl Disk {
        fn write(&self, task: &str, file: &str, bytes: usize) {
            let path = self.task(task).join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("room");
            std::fs::write(path, vec![b'x'; bytes]).expect("room");
        }

        fn task(&self, name: &str) -> PathBuf {
            self.0.path().join("tasks").join(name)
        }

        fn pressure(&self, collect_below: usize) -> Pressure {
            Pressure {
                home: self.0.path().to_owned(),
                thresholds: DiskThresholds {
                    collect_below: Some(collect_below as u64),
                    min_free: Some(collect_below as u64),
                },
                known: Some(BTreeSet::from(["known".to_owned()])),
            }
        }
    }

    #[test]
    fn largest_output_goes_first() {
        let directory = tempfile::tempdir().expect("a directory");
        let Some(disk) = SmallDisk::mount(directory.path(), 100 << 10).map(Disk) else {
            return;
        };
        let sizes = [
            ("tiny", 4096),
            ("small", 8 * MIB),
            ("large", 30 * MIB),
            ("live", 40 * MIB),
            ("attached", 12 * MIB),
        ];
        for (name, bytes) in sizes {
            disk.write(name, "log/log", bytes);
            if name != "live" {
                disk.write(name, END_FILE, 0);
            }
        }
        let attachment = Attachment::beside(&disk.task("attached").join("log"));
        attachment.create().expect("room");
        let left_with = |free| {
            disk.pressure(free).collect_output();
            sizes.map(|(name, _)| logs::stored(&disk.task(name).join("log")) >> 10)
        };

        assert_eq!(left_with(5 * MIB), [4, 8192, 30_720, 40_960, 12_288]);
        assert_eq!(left_with(20 * MIB), [4, 8192, 30_720, 20_480, 12_288]);
        assert_eq!(left_with(50 * MIB), [4, 8192, 0, 20_480, 12_288]);
        assert!(disk.task("large").join(COLLECTED_FILE).exists());
        assert_eq!(left_with(100 * MIB), [4, 0, 0, 1280, 12_288]);
    }

    #[test]
    fn files_go_without_output() {
        let directory = tempfile::tempdir().expect("a directory");
        let Some(disk) = SmallDisk::mount(directory.path(), 100 << 10).map(Disk) else {
            return;
        };
        let names = ["tiny", "ended", "rebooted", "known", "live"];
        for name in names {
            disk.write(name, "log/log", 10);
            disk.write(name, "tmp/x", if name == "tiny" { 10 } else { 4 * MIB });
        }
        for name in ["tiny", "ended", "known"] {
            disk.write(name, END_FILE, 0);
        }
        sweep::backdate(&disk.task("rebooted")).expect("a directory");

        let collected = [0, 100 * MIB].map(|free| disk.pressure(free).collect_files());

        assert_eq!(collected, [0, 2]);
        let has = |file| names.map(|name| disk.task(name).join(file).exists());
        assert_eq!(has("tmp/x"), [true, false, false, true, true]);
        assert_eq!(has("log/log"), [true; 5]);
    }
}
