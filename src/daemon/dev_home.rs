//! Opens a dev cluster's directory, and refuses one that a start would harm.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mete_agent::discover::lock::{DirectoryLock, LockError};
use mete_agent::discover::separate::runtime_directory_of;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_model::Code;

use super::leftovers::{HOLDER, TempStateDir};
use super::make_directory;

/// A file that says that only the demo has used the directory.
const DEMO_MARKER: &str = "demo";

/// A dev cluster's directory, locked for as long as the cluster runs.
#[derive(Debug)]
pub(super) enum Home {
    Kept {
        path: PathBuf,
        _lock: DirectoryLock,
    },
    /// It is removed at shutdown.
    Temporary(TempStateDir),
}

impl Home {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Kept { path, .. } => path,
            Self::Temporary(it) => &it.path,
        }
    }
}

/// The default directory, unless the user has no home or cannot write there.
pub(super) fn if_usable(directory: PathBuf) -> Option<PathBuf> {
    if directory.is_absolute() && make_directory(&directory).is_ok() {
        return Some(directory);
    }
    note(&format!(
        "warning: this cluster is temporary, because {} cannot be created; pass --state-dir DIR",
        directory.display()
    ));
    None
}

/// Opens the state directory, or else a temporary one.
pub(super) fn open(state_directory: Option<&Path>, is_demo: bool) -> Outcome<Home> {
    let Some(directory) = state_directory else {
        return TempStateDir::make().map(Home::Temporary);
    };
    make_directory(directory)?;
    check_home(directory)?;
    // This fails for another user's cluster, and must do so before the master writes any file.
    if directory.join("run").is_symlink() {
        run_directory(directory)?;
    }
    let home = Home::Kept {
        path: directory.to_owned(),
        _lock: DirectoryLock::take(directory, HOLDER).map_err(from_lock)?,
    };
    mark(directory, is_demo)?;
    Ok(home)
}

fn from_lock(error: LockError) -> CliError {
    let LockError::Held { directory, holder } = &error else {
        return CliError::new(Code::StateDirectory, error.to_string());
    };
    let message = format!("{} is in use by {holder}", directory.display());
    CliError::new(Code::StateDirectory, message)
        .next("--temporary", "start a second cluster that keeps nothing")
        .next("--state-dir DIR", "start one with its own state")
}

pub(super) fn run_directory(home: &Path) -> Outcome<PathBuf> {
    runtime_directory_of(home).map_err(|error| {
        let run = home.join("run");
        let message = format!("the directory {} cannot be used: {error}", run.display());
        CliError::new(Code::StateDirectory, message)
    })
}

/// Where the demo keeps its state if it is given `directory`. In a user's cluster, it would start
/// waiting jobs on its simulated hardware, and change the roles and end the work that have its names.
pub(super) fn for_demo(mut directory: PathBuf) -> PathBuf {
    while directory.join("master").exists() && !directory.join(DEMO_MARKER).exists() {
        let own = directory.join("demo-cluster");
        note(&format!(
            "{} holds another cluster, so the demo keeps its state in {}",
            directory.display(),
            own.display()
        ));
        directory = own;
    }
    directory
}

/// Records who uses the directory.
fn mark(directory: &Path, is_demo: bool) -> Outcome {
    let marker = directory.join(DEMO_MARKER);
    let changed = match (is_demo, marker.exists()) {
        (false, true) => std::fs::remove_file(&marker),
        (true, false) => std::fs::write(&marker, ""),
        (true, true) | (false, false) => Ok(()),
    };
    changed.map_err(|error| CliError::file("change", &marker, &error))
}

/// Checks that a directory can hold a dev cluster's state: it has a `master` subdirectory, which
/// the master validates itself, or only entries that a dev cluster creates.
fn check_home(directory: &Path) -> Outcome {
    let shown = directory.display();
    let unreadable = |error: std::io::Error| {
        let message = format!("the directory {shown} cannot be read: {error}");
        CliError::new(Code::StateDirectory, message)
    };
    let mut unexpected = BTreeSet::new();
    for entry in std::fs::read_dir(directory).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        let name = name.to_string_lossy().into_owned();
        let is_agent = name
            .strip_prefix('n')
            .is_some_and(|it| it.parse::<u32>().is_ok());
        if name == "master" {
            return Ok(());
        }
        if !is_agent && !["run", "lock", "lost+found", DEMO_MARKER].contains(&name.as_str()) {
            unexpected.insert(name);
        }
    }
    let Some(first) = unexpected.first() else {
        return Ok(());
    };
    let others = match unexpected.len().saturating_sub(1) {
        0 => String::new(),
        others => format!(" and {others} more"),
    };
    let message =
        format!("{shown} is not a dev cluster's state directory: it contains '{first}'{others}");
    let error = CliError::new(Code::StateDirectory, message);
    Err(error.next(
        "--state-dir DIR",
        "use an empty directory, or that of an earlier dev cluster",
    ))
}
