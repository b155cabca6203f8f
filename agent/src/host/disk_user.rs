//! Finds the running task that holds the most of the state directory's disk, once that is full.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mete_model::Bytes;
use tokio::sync::mpsc;

use crate::core::LedgerRow;
use crate::driver::{self, Query};
use crate::task_dir::{END_FILE, read_owner, run_name};

const SEARCH_INTERVAL: Duration = Duration::from_secs(30);

/// The agent's loop may itself be waiting for space.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds the search in one task's directory.
const MAX_FILES: u64 = 1_000_000;

/// A disk can also run out of inodes. ext4 has one for this many bytes.
const BYTES_PER_INODE: u64 = 16 << 10;

/// A task that holds less did not fill the disk.
const MIN_WEIGHT: u64 = 8 << 20;

/// What lies below a directory.
#[derive(Debug, Default)]
pub(super) struct Usage {
    directory: PathBuf,
    bytes: u64,
    files: u64,
}

impl Usage {
    /// Follows no symlink, and enters no other file system.
    pub(super) fn of(directory: PathBuf) -> Self {
        let device = directory.metadata().map(|it| it.dev()).ok();
        let mut unread = vec![directory.clone()];
        let mut usage = Self {
            directory,
            ..Self::default()
        };
        while let Some(directory) = unread.pop().filter(|_| usage.files < MAX_FILES) {
            for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
                let Some(found) = entry.metadata().ok().filter(|it| Some(it.dev()) == device)
                else {
                    continue;
                };
                usage.bytes += found.blocks() * 512;
                usage.files += 1;
                unread.extend(found.is_dir().then(|| entry.path()));
            }
        }
        usage
    }

    pub(super) fn weight(&self) -> u64 {
        self.bytes.max(self.files * BYTES_PER_INODE)
    }

    /// Names the task and its user, from its directory if the ledger lacks it.
    fn describe(&self, ledger: &[LedgerRow]) -> String {
        let name = self.directory.file_name().unwrap_or_default();
        let row = ledger.iter().find(|it| name == run_name(&it.key).as_str());
        let task = row.map_or_else(|| name.display().to_string(), |it| it.key.run.to_string());
        let user = match row {
            Some(row) => row.spec.submitter().map(str::to_owned),
            None => read_owner(&self.directory).map(|it| it.user),
        };
        let user = user.map_or_else(String::new, |it| format!(" of user {it}"));
        let (bytes, files) = (Bytes(self.bytes >> 20 << 20), self.files);
        format!("task {task}{user} holds {bytes} of it, in {files} files")
    }
}

fn largest(home: &Path) -> Option<Usage> {
    let tasks = std::fs::read_dir(home.join("tasks")).ok()?.flatten();
    let live = tasks.filter(|it| !it.path().join(END_FILE).exists());
    let usages = live.map(|it| Usage::of(it.path()));
    usages
        .max_by_key(Usage::weight)
        .filter(|it| it.weight() >= MIN_WEIGHT)
}

/// The result of the last search.
#[derive(Debug, Default)]
pub(super) struct DiskUser {
    description: Option<String>,
    searched: Option<Instant>,
}

impl DiskUser {
    pub(super) fn add_to(&self, problem: &str) -> String {
        match &self.description {
            Some(description) => format!("{problem}; {description}"),
            None => problem.to_owned(),
        }
    }

    /// Searches, unless the last result is recent.
    pub(super) async fn search(&mut self, home: &Path, queries: &mpsc::Sender<Query>) {
        if self
            .searched
            .is_some_and(|it| it.elapsed() < SEARCH_INTERVAL)
        {
            return;
        }
        let ledger = tokio::time::timeout(LEDGER_TIMEOUT, driver::ledger(queries)).await;
        let ledger = ledger.ok().flatten().map(|it| it.rows).unwrap_or_default();
        let home = home.to_owned();
        let search = move || largest(&home).map(|it| it.describe(&ledger));
        let found = tokio::task::spawn_blocking(search).await;
        self.description = found.ok().flatten();
        self.searched = Some(Instant::now());
    }
}
