//! The store's errors: failures to open it, recoverable maintenance failures and fatal faults.
//!
//! Messages give the facts first and the advice after a semicolon, where `RunError` splits them.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::store::flush_mark;

/// Why a store was not opened. The process exits with this message; the disk is unchanged.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The directory does not exist and was not to be made.
    #[error(
        "cannot open the store in {dir}: there is none; run mete master init first, or name the \
         directory that holds the store"
    )]
    Missing {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The directory holds something else.
    #[error(
        "cannot open the store in {dir}: it is not a mete store (found {found:?}); name another \
         directory, or move that file away if it does not belong there"
    )]
    Foreign {
        /// The store's directory.
        dir: PathBuf,
        /// The first entry that does not belong to a store.
        found: String,
    },
    /// A store is there already, but the caller wanted a new one.
    #[error(
        "cannot create a cluster in {dir}: a store of cluster {cluster}, node {node} is there \
         already; start the master on it without init, or name an empty directory"
    )]
    Exists {
        /// The store's directory.
        dir: PathBuf,
        /// The cluster it belongs to.
        cluster: String,
        /// Its node id.
        node: u64,
    },
    /// Another process has it open.
    #[error(
        "cannot open the store in {dir}: another master holds it; stop that master first, or \
         give this one its own directory"
    )]
    Locked {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The store belongs to another cluster or node than expected.
    #[error(
        "cannot open the store in {dir}: it belongs to {found} but {expected} was expected; \
         check the directory and the configuration of this master"
    )]
    Identity {
        /// The store's directory.
        dir: PathBuf,
        /// The actual identity.
        found: String,
        /// The expected identity.
        expected: String,
    },
    /// A release after this one wrote it.
    #[error(
        "cannot open the store in {dir}: its format is version {found}, and this release reads \
         up to {known}; start the release that wrote it, or a later one"
    )]
    Format {
        /// The store's directory.
        dir: PathBuf,
        /// Version found.
        found: u8,
        /// Newest version known here.
        known: u8,
    },
    /// Flushed data cannot be read.
    #[error(
        "cannot open the store in {dir}: it is damaged: {what} ({}); keep the directory as it \
         is, nothing in it was changed. With several masters, rejoin from an empty directory: \
         mete master init --state-dir DIR --join ANOTHER --advertise OWN --replaces mN. With a \
         single master, run mete admin snapshot restore with a backup, or start on a copy of the \
         directory that was taken while the master was stopped",
        reach(*last_good)
    )]
    Damaged {
        /// The store's directory.
        dir: PathBuf,
        /// The check that failed.
        what: String,
        /// The last index known to be intact, if any.
        last_good: Option<u64>,
        /// sled's own error, if sled found the damage.
        #[source]
        detail: Option<SledError>,
    },
    /// The `FLUSHED` file is missing or unreadable.
    #[error(
        "cannot open the store in {dir}: {what}, so the master cannot verify that its log is \
         complete (it is readable up to index {last}); put the file back, or with several masters \
         replace this one using mete master init --replaces. With a single master, and only if \
         the disk is healthy and has lost no other data, accept the log as it is with: echo \
         '{accept}' > {dir}/FLUSHED",
        accept = flush_mark::ACCEPT
    )]
    NoMark {
        /// The store's directory.
        dir: PathBuf,
        /// What is wrong with the file.
        what: &'static str,
        /// The last index of the log; 0 if it is empty.
        last: u64,
    },
    /// Writes do not reach the disk on this build or system.
    #[error(
        "cannot open the store in {dir}: a flush did not call fdatasync, so the log would not \
         survive a power cut; this build is broken, use an official one"
    )]
    NotDurable {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The file system is full, even after the reserve was given up.
    #[error(
        "cannot open the store in {dir}: the disk has {free_bytes} bytes free, {wanted_bytes} \
         are needed to start and compact; free some space there"
    )]
    DiskFull {
        /// The store's directory.
        dir: PathBuf,
        /// Free bytes.
        free_bytes: u64,
        /// Bytes wanted.
        wanted_bytes: u64,
    },
    /// An I/O error.
    #[error("cannot {action} {path}; check that this user may read and write there")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The log or snapshot needs a level that this release does not know. Applying it anyway would make
/// this master diverge.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error(
    "cannot apply the cluster's log: it requires level {level}, this release knows up to level \
     {known}, so it stopped applying there; start the release that this master or the others ran \
     before, or a later one"
)]
pub struct TooNew {
    /// The level found.
    pub level: u32,
    /// The highest level known here.
    pub known: u32,
}

/// An error message from sled.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("sled reported: {0}")]
pub struct SledError(pub String);

fn reach(last_good: Option<u64>) -> String {
    match last_good {
        Some(index) => format!("the log is intact up to index {index}"),
        None => "the last intact index is unknown".to_owned(),
    }
}

impl OpenError {
    /// Corruption without further details.
    pub(super) fn damaged(dir: &Path, detail: impl Into<String>) -> Self {
        Self::Damaged {
            dir: dir.to_owned(),
            what: detail.into(),
            last_good: None,
            detail: None,
        }
    }

    /// Shortens the mapping of an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}

/// A failed snapshot or compaction. The attempt was undone and nothing was lost, so retry later.
#[derive(Debug, Error)]
#[error("cannot {action} {path}")]
pub struct MaintenanceError {
    /// The operation that failed.
    pub action: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The cause.
    #[source]
    pub source: io::Error,
}

impl MaintenanceError {
    /// Shortens the mapping of an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self {
            action,
            path,
            source,
        }
    }

    /// There is too little disk space to start or continue.
    pub(super) fn no_space(action: &'static str, path: &Path, free: u64, needed: u64) -> Self {
        Self::io(action, path)(no_space(free, needed))
    }
}

/// The error for a write that would use the space reserved for the log.
pub(super) fn no_space(free: u64, needed: u64) -> io::Error {
    let detail = format!(
        "{free} bytes are free there and {needed} are needed, including the log's reserve; free \
         space there"
    );
    io::Error::new(io::ErrorKind::StorageFull, detail)
}

impl From<MaintenanceError> for Fault {
    /// For bootstrapping, where a failed snapshot is fatal.
    fn from(error: MaintenanceError) -> Self {
        let MaintenanceError {
            action,
            path,
            source,
        } = error;
        Self::Io {
            action,
            path,
            source,
        }
    }
}

/// A fatal error while running: the disk failed, or the log needs a newer release. The caller logs
/// it and aborts, because memory may disagree with the disk. The next start checks the store.
#[derive(Debug, Error)]
pub enum Fault {
    /// Writing or reading failed.
    #[error(
        "cannot {action} {path}; this master is stopping and will check its store at the next \
         start"
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The log's storage failed.
    #[error(
        "cannot write the log in {dir}: {what}; this master is stopping and will check its store \
         at the next start (free space there if the disk is full)"
    )]
    Log {
        /// The generation's directory.
        dir: PathBuf,
        /// The storage engine's message.
        what: String,
    },
    /// A snapshot does not match its manifest.
    #[error(
        "cannot read the snapshot {file}: {what}; this master's disk cannot be trusted, so \
         restore it from a backup or rejoin under a new node id"
    )]
    Snapshot {
        /// The file's name.
        file: String,
        /// The check that failed.
        what: String,
    },
    /// The log needs a newer release.
    #[error(transparent)]
    TooNew(#[from] TooNew),
}

impl Fault {
    /// Shortens the mapping of an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }
}
