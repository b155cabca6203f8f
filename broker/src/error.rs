//! The error with which a master fails to start or stops: a code, the facts and a next step.

use mete_model::Code;
use thiserror::Error;

use crate::request::Refusal;
use crate::{replica, store};

/// Why [`crate::run`] ended with an error.
#[derive(Debug, Error)]
#[error("{detail}")]
pub struct RunError {
    /// Stable code, for the exit code and `mete help`.
    pub code: Code,
    /// The failed operation and its details.
    pub detail: String,
    /// What to do.
    pub next: String,
    /// The underlying cause.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl RunError {
    /// An error without a source.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            code,
            detail: detail.into(),
            next: next.into(),
            source: None,
        }
    }

    /// Takes the message from `error`, and keeps `error` as the source only if it has a cause.
    fn with_source(code: Code, error: impl std::error::Error + Send + Sync + 'static) -> Self {
        let (detail, next) = split(&error.to_string());
        let has_cause = error.source().is_some();
        Self {
            code,
            detail,
            next,
            source: has_cause.then(|| Box::new(error) as Box<dyn std::error::Error + Send + Sync>),
        }
    }
}

impl From<Refusal> for RunError {
    fn from(refusal: Refusal) -> Self {
        let next = "change the setting and start again";
        Self::new(refusal.code(), refusal.rejection.detail, next)
    }
}

/// Splits a store error at the first semicolon into the detail and the advice.
fn split(message: &str) -> (String, String) {
    match message.split_once("; ") {
        Some((detail, advice)) => (detail.to_owned(), advice.to_owned()),
        None => (message.to_owned(), "see the master's log".to_owned()),
    }
}

impl From<store::OpenError> for RunError {
    fn from(error: store::OpenError) -> Self {
        use store::OpenError as Open;
        let code = match &error {
            Open::Missing { .. }
            | Open::Foreign { .. }
            | Open::Exists { .. }
            | Open::Identity { .. }
            | Open::Format { .. } => Code::StateDirectory,
            Open::Locked { .. } => Code::StateLocked,
            Open::Damaged { .. } | Open::NoMark { .. } => Code::StoreDamaged,
            Open::NotDurable { .. } => Code::Internal,
            Open::DiskFull { .. } => Code::DiskFull,
            Open::Io { source, .. } if is_full(source) => Code::DiskFull,
            Open::Io { .. } => Code::File,
        };
        Self::with_source(code, error)
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
    )
}

impl From<store::Fault> for RunError {
    fn from(error: store::Fault) -> Self {
        let code = match &error {
            store::Fault::Io { source, .. } if is_full(source) => Code::DiskFull,
            store::Fault::Io { .. } | store::Fault::Log { .. } => Code::File,
            store::Fault::Snapshot { .. } => Code::StoreDamaged,
            store::Fault::TooNew(_) => Code::StateDirectory,
        };
        Self::with_source(code, error)
    }
}

impl From<replica::OpenError> for RunError {
    fn from(error: replica::OpenError) -> Self {
        use replica::OpenError as Open;
        let code = match &error {
            Open::Restore { .. } | Open::Membership(_) => Code::StoreDamaged,
            Open::NotAFounder { .. } | Open::Settings(_) => Code::Usage,
            Open::StoreTaken => Code::Internal,
            Open::TooNew(_) => Code::StateDirectory,
            Open::Fault(_) => Code::File,
        };
        Self::with_source(code, error)
    }
}
