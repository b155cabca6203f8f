//! Cleans up the tasks and directories of dev clusters that were killed.
//!
//! A temporary dev cluster has a directory under `TMPDIR`, and holds a lock in it for
//! its whole life. If such a directory belongs to this user and its lock is free, its cluster is
//! dead. The next dev cluster stops its tasks through their shims, as their agent would have.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mete_agent::cgroup::Isolation;
use mete_agent::discover::lock::DirectoryLock;
use mete_agent::discover::part::run_directories;
use mete_agent::discover::separate::{remove_runtime_directory_of, runtime_directory_of};
use mete_agent::discover::{Roots, discover};
use mete_agent::host::remove_groups;
use mete_agent::runtime::process::{ProcessConfig, ProcessRuntime};
use mete_agent::runtime::{FoundRun, FoundState, Runtime, RuntimeEvent, Stop};
use mete_cli::error::{CliError, Outcome};
use mete_model::Code;
use uuid::Uuid;

/// Name prefix of the temporary directories.
const NAME: &str = "mete-dev-";

/// The lock holder's name.
pub(super) const HOLDER: &str = "mete dev";

/// Timeout for stopping the tasks of one agent.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// From SIGTERM to SIGKILL, in ms.
const GRACE_MS: u64 = 500;

/// A dev cluster's temporary directory, locked for as long as the cluster runs.
#[derive(Debug)]
pub struct TempStateDir {
    /// Where it is.
    pub path: PathBuf,
    _lock: DirectoryLock,
}

impl TempStateDir {
    /// Creates and locks a directory, then renames it into place so that it is never seen unlocked.
    ///
    /// # Errors
    /// `STATE_DIRECTORY`.
    pub fn make() -> Outcome<Self> {
        let id = Uuid::new_v4().simple();
        let folder = temp_dir();
        let (fresh, path) = (
            folder.join(format!(".{NAME}{id}")),
            folder.join(format!("{NAME}{id}")),
        );
        super::make_directory(&fresh)
            .map_err(|error| error.detail("TMPDIR chooses the place of temporary directories"))?;
        let failed = |error: &dyn std::fmt::Display| {
            let message = format!("the directory {} cannot be used: {error}", path.display());
            CliError::new(Code::StateDirectory, message)
        };
        let lock = DirectoryLock::take(&fresh, HOLDER).map_err(|error| failed(&error))?;
        std::fs::rename(&fresh, &path).map_err(|error| failed(&error))?;
        Ok(Self { path, _lock: lock })
    }

    /// Removes the directory and its runtime directory.
    ///
    /// # Errors
    /// Something in it cannot be removed.
    pub fn remove(&self) -> std::io::Result<()> {
        // The runtime directory first, since it can only be found through this one.
        remove_runtime_directory_of(&self.path)?;
        mete_agent::removal::remove_all(&self.path)
    }
}

/// `TMPDIR` may be relative, and tasks have other working directories.
fn temp_dir() -> PathBuf {
    let current = std::env::current_dir().unwrap_or_default();
    current.join(std::env::temp_dir())
}

/// Cleans up after this user's dead dev clusters. Returns a summary if there were any.
pub async fn clear() -> Option<String> {
    let mut cleared = Vec::new();
    let mut ended: usize = 0;
    for home in dead(&temp_dir()) {
        match clear_one(&home).await {
            Ok(tasks) => {
                ended = ended.saturating_add(tasks);
                cleared.push(home.path.display().to_string());
            }
            Err(error) => {
                let path = home.path.display();
                tracing::warn!(%path, %error, "cannot clean up after a dead dev cluster");
            }
        }
    }
    if cleared.is_empty() {
        return None;
    }
    let tasks = if ended == 1 { "task" } else { "tasks" };
    Some(format!(
        "cleaned up after a dev cluster that was killed: {ended} {tasks} ended, {} removed",
        cleared.join(", ")
    ))
}

/// Finds and locks this user's directories whose lock file exists and is free.
fn dead(folder: &Path) -> Vec<TempStateDir> {
    let user = rustix::process::geteuid().as_raw();
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let ours = entries.filter(|entry| {
        let named = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(NAME));
        // Do not follow symlinks: another user's link could point anywhere.
        let own = entry
            .metadata()
            .is_ok_and(|found| found.is_dir() && found.uid() == user);
        named && own && entry.path().join("lock").is_file()
    });
    ours.filter_map(|entry| {
        let path = entry.path();
        // A held lock means that its cluster is running.
        let lock = DirectoryLock::take(&path, HOLDER).ok()?;
        Some(TempStateDir { path, _lock: lock })
    })
    .collect()
}

async fn clear_one(home: &TempStateDir) -> Result<usize, String> {
    let to_message = |error: std::io::Error| error.to_string();
    let mut ended: usize = 0;
    let shared = runtime_directory_of(&home.path).map_err(to_message)?;
    for runs in run_directories(&shared).map_err(to_message)? {
        let tasks = end_tasks(&home.path, &runs).await?;
        ended = ended.saturating_add(tasks);
    }
    let entries = std::fs::read_dir(&home.path).map_err(to_message)?;
    for agent in entries.flatten() {
        if let Ok(name) = agent.file_name().into_string() {
            remove_groups(&Roots::default().procfs, &agent.path(), &name).await;
        }
    }
    home.remove().map_err(to_message)?;
    Ok(ended)
}

/// Stops all tasks of one agent and returns how many there were.
async fn end_tasks(home: &Path, runs: &Path) -> Result<usize, String> {
    let machine = discover(&Roots::default(), home).map_err(|error| error.to_string())?;
    // Touches only the cgroups of these runs.
    let isolation = Isolation::detached();
    let config = ProcessConfig::new(runs.to_owned(), machine.boot_id);
    let handle = tokio::runtime::Handle::current();
    let (runtime, mut events) = ProcessRuntime::new(config, Arc::new(isolation), handle)
        .map_err(|error| error.to_string())?;
    let found = runtime.list().map_err(|error| error.to_string())?;
    let is_alive =
        |found: &FoundRun| matches!(found.state, FoundState::Alive | FoundState::Lost(_));
    let count = found.iter().filter(|found| is_alive(found)).count();
    for found in &found {
        runtime.adopt(&found.run);
        runtime.stop(
            &found.run,
            Stop {
                grace_ms: GRACE_MS,
                signal: 0,
            },
        );
    }
    let mut left = found.len();
    let ending = async {
        while left > 0 {
            match events.recv().await {
                Some(RuntimeEvent::Ended { .. }) => left = left.saturating_sub(1),
                Some(_) => {}
                None => return,
            }
        }
    };
    // After a timeout the directory stays, so the next dev cluster retries.
    let in_time = tokio::time::timeout(STOP_TIMEOUT, ending).await.is_ok();
    if !in_time {
        return Err(format!("{left} tasks did not end in time"));
    }
    Ok(count)
}
