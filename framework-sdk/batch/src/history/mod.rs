//! The history database, which keeps the jobs that have left the masters' store.
//!
//! Each operation opens its own connection. That costs milliseconds, and a database that was
//! restarted, failed over or replaced needs no further handling.

pub(crate) mod archived;
mod connection;
mod database;
mod postgres;
mod read;
mod schema;
mod upkeep;
mod write;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

pub use database::Database;
use mete_sdk::model::Timestamp;
use parking_lot::Mutex;
pub(crate) use read::{Filter, Found};
use tokio::sync::Semaphore;
pub(crate) use write::Receipt;

/// Requests that read at a time. Others wait, so that reports leave CPU time for scheduling.
const MAX_READERS: usize = 4;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Below the time for which clients wait.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the database could not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The database has refused a statement.
    #[error("{0}")]
    Sql(String),
    /// The connection has failed.
    #[error("{0}")]
    Io(String),
    /// An error, with advice.
    #[error("{0}; {1}")]
    Connection(Box<Self>, &'static str),
    /// A parameter of the connection, or a file that one names, is unusable.
    #[error("{0}")]
    Settings(String),
    /// The SQLite file cannot be created.
    #[error("cannot create the file: {0}")]
    File(#[from] std::io::Error),
    /// The disk of this SQLite file is full.
    #[error("the disk of {} is full", .0.display())]
    DiskFull(PathBuf),
    /// It has not answered in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// It has this version of the schema.
    #[error("its schema has version {0}, but this release has {current}", current = schema::VERSION)]
    Version(u64),
    /// It has this encoding.
    #[error("its encoding is {0}, but it must be UTF8")]
    Encoding(String),
    /// Why the schema could not be read, and why it could not be created.
    #[error("cannot read its schema ({0}) or create it ({1})")]
    Schema(String, String),
    /// The record of this job cannot be decoded.
    #[error("the record of job {0} is damaged: {1}")]
    Damaged(u64, String),
    /// The target of a copy has data.
    #[error("it is not empty")]
    NotEmpty,
}

/// An error's text, followed by that of its causes.
fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |it| it.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        let refusal = error
            .as_database_error()
            .map(|it| Self::Sql(it.message().to_owned()));
        refusal.unwrap_or_else(|| Self::Io(error.to_string()))
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        let refusal = error
            .as_db_error()
            .map(|it| Self::Sql(it.message().to_owned()));
        refusal.unwrap_or_else(|| Self::Io(with_causes(&error)))
    }
}

impl Error {
    /// What any user may know of it.
    pub(crate) fn summary(&self) -> &'static str {
        match self {
            Self::DiskFull(_) => "its disk is full",
            Self::Timeout(_) | Self::Io(_) => "it does not answer",
            Self::Sql(_)
            | Self::Connection(..)
            | Self::Settings(_)
            | Self::File(_)
            | Self::Version(_)
            | Self::Encoding(_)
            | Self::Schema(..)
            | Self::Damaged(..)
            | Self::NotEmpty => "it reports an error, which the batch framework has logged",
        }
    }
}

/// One queue's part of a database.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) database: Database,
    framework: String,
    /// The value of the column `queue`, once the queue is loaded.
    pub(crate) queue: OnceLock<i64>,
    readers: Semaphore,
    /// Since when writes have failed, and why the last did.
    pub(crate) failure: Mutex<Option<(Timestamp, Error)>>,
}

impl History {
    pub(crate) fn new(database: Database, framework: String) -> Self {
        Self {
            database,
            framework,
            queue: OnceLock::new(),
            readers: Semaphore::new(MAX_READERS),
            failure: Mutex::default(),
        }
    }

    fn queue(&self) -> i64 {
        self.queue.get().copied().unwrap_or(0)
    }

    /// Bounds the time of one request's reads.
    pub(crate) async fn reading<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        within(READ_TIMEOUT, work)
            .await
            .map_err(|it| self.database.explained(it))
    }
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let outcome = tokio::time::timeout(limit, Box::pin(work)).await;
    outcome.unwrap_or(Err(Error::Timeout(limit)))
}

/// SQL has no unsigned integers.
fn integer(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Text that every column and index accepts. One refused row would block all later ones.
fn text(value: &str) -> String {
    const MAX_BYTES: usize = 1024;
    value[..value.floor_char_boundary(MAX_BYTES)].replace('\0', " ")
}
