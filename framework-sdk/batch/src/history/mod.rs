//! The history database, which keeps the jobs that have left the masters' store.
//!
//! Each operation opens its own connection. That costs milliseconds, and a database that was
//! restarted, failed over or replaced needs no further handling.

pub(crate) mod archived;
mod database;
mod postgres;
mod read;
mod schema;
mod write;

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

/// Below the time for which clients wait.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the database could not be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", message(.0))]
    Sql(#[from] sqlx::Error),
    #[error("{0}; {1}")]
    Connection(Box<Self>, &'static str),
    #[error("cannot read {0}: {1}")]
    Certificate(String, std::io::Error),
    #[error("cannot create the file: {0}")]
    File(#[from] std::io::Error),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("its schema has version {0}, but this release has {current}", current = schema::VERSION)]
    Version(i64),
    #[error("its encoding is {0}, but it must be UTF8")]
    Encoding(String),
    #[error("cannot read its schema ({0}) or create it ({1})")]
    Schema(Box<sqlx::Error>, Box<sqlx::Error>),
    #[error("the record of job {0} is damaged: {1}")]
    Damaged(i64, String),
}

/// Without the line of the server's source, which sqlx adds.
fn message(error: &sqlx::Error) -> String {
    let from_server = error.as_database_error().map(|it| it.message().to_owned());
    from_server.unwrap_or_else(|| error.to_string())
}

impl Error {
    /// The message for users.
    pub(crate) fn unavailable(&self) -> String {
        format!("the history database cannot be read: {self}")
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
    pub(crate) failure: Mutex<Option<(Timestamp, String)>>,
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
}

/// Bounds the time of one request's reads.
pub(crate) async fn reading<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    within(READ_TIMEOUT, work).await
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
