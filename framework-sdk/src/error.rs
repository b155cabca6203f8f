//! Errors, classified by what the caller can do about them.
//!
//! The session builds them from gRPC statuses and verdicts, after retrying whatever a delay or
//! another master can fix. The reason code, never the message, determines whether to retry.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use mete_model::Code;
use serde::Serialize;

/// The result type of SDK calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The master's reason for refusing a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Reason {
    /// The stable reason code, such as `NAMES_TAKEN`. A newer master may send unknown codes.
    pub code: String,
    /// A human-readable explanation with the next step.
    pub detail: String,
    /// Machine-readable details, by name.
    pub facts: BTreeMap<String, String>,
}

impl Reason {
    /// Creates a reason with no `facts`.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            code: code.as_str().to_owned(),
            detail: detail.into(),
            facts: BTreeMap::new(),
        }
    }

    /// The code, if this release knows it.
    #[must_use]
    pub fn known_code(&self) -> Option<Code> {
        self.code.parse().ok()
    }

    /// The most specific code, for display. A refusal that programs should treat as `BUSY` may
    /// start its message with a more exact code, as in `DISK_FULL: the disk of …`.
    #[must_use]
    pub fn exact_code(&self) -> Option<Code> {
        let named = self.detail.split_once(": ").map(|(first, _)| first);
        let named = named.and_then(|name| name.parse().ok());
        named.or_else(|| self.known_code())
    }

    /// Returns whether the reason has this code.
    #[must_use]
    pub fn is(&self, code: Code) -> bool {
        self.code == code.as_str()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.detail.is_empty() {
            f.write_str(&self.code)
        } else {
            write!(f, "{} (code {})", self.detail, self.code)
        }
    }
}

/// An invalid field of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FieldError {
    /// The field's path, for example `upsert[0].shape.cores`.
    pub field: String,
    /// What is wrong, and the permitted range.
    pub fault: String,
}

/// All invalid fields of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FieldErrors {
    /// The accompanying error message.
    pub detail: String,
    /// The invalid fields; empty if the master named none.
    pub fields: Vec<FieldError>,
}

impl fmt::Display for FieldErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.fields.is_empty() {
            return f.write_str(&self.detail);
        }
        for (index, error) in self.fields.iter().enumerate() {
            let comma = if index == 0 { "" } else { "; " };
            write!(f, "{comma}{}: {}", error.field, error.fault)?;
        }
        Ok(())
    }
}

/// A store key whose revision differs from the one that a write expected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KeyConflict {
    /// The key.
    pub key: Vec<u8>,
    /// The key's current revision; 0 if it does not exist.
    pub revision: u64,
}

/// An error of the SDK.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The master is not the leader. The session follows the redirect automatically.
    #[error("the master is not the leader; {}", leader_hint(.leader))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// The call cannot be served at the moment.
    #[error("no master could serve the call: {0}")]
    Unavailable(Reason),
    /// Permission was denied.
    #[error("not permitted: {0}")]
    Denied(Reason),
    /// The request has invalid fields. Retrying it unchanged cannot succeed.
    #[error("the call has invalid fields: {0}")]
    Invalid(FieldErrors),
    /// A conditional store write found different revisions. Nothing was written.
    #[error("{} key(s) changed since they were read; read them again", .keys.len())]
    Conflict {
        /// The revision at which the write was refused.
        revision: u64,
        /// Each conflicting key, with its current revision.
        keys: Vec<KeyConflict>,
    },
    /// The master refused the call for a reason that has no variant of its own.
    #[error("refused: {0}")]
    Refused(Reason),
    /// A newer process of this framework has taken over. This process must stop.
    #[error("a newer process of this framework has taken over; this process must stop")]
    Superseded,
    /// The cluster was restored from a backup, so this process's state may be ahead of it. Discard
    /// all state and start again as a new process.
    #[error("the cluster was restored from a backup after this process subscribed; restart it")]
    Restored,
    /// The framework was torn down.
    #[error("the framework was torn down")]
    TornDown,
    /// This process closed the session.
    #[error("the session is closed")]
    Closed,
    /// A malformed or unexpected response, caused by a bug or by incompatible releases.
    #[error("unexpected answer from the master: {0}")]
    Protocol(String),
    /// An error from the framework's own code.
    #[error("{0}")]
    Handler(Arc<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Wraps an error of the framework's own code, so that `?` works in a handler.
    #[must_use]
    pub fn handler(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Handler(Arc::from(error.into()))
    }

    /// A local validation error in one field.
    pub(crate) fn field(field: impl Into<String>, fault: impl fmt::Display) -> Self {
        Self::Invalid(FieldErrors {
            detail: String::new(),
            fields: vec![FieldError {
                field: field.into(),
                fault: fault.to_string(),
            }],
        })
    }

    pub(crate) fn fields(fields: Vec<FieldError>) -> Self {
        let detail = String::new();
        Self::Invalid(FieldErrors { detail, fields })
    }

    /// The stable code, if there is one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::NotLeader { .. } => Some(Code::NotLeader),
            Self::Unavailable(reason) | Self::Denied(reason) | Self::Refused(reason) => {
                reason.known_code()
            }
            Self::Invalid(_) => Some(Code::Invalid),
            Self::Conflict { .. } => Some(Code::Conflict),
            Self::Superseded => Some(Code::StaleIncarnation),
            Self::Restored => Some(Code::Restored),
            Self::TornDown => Some(Code::TornDown),
            Self::Protocol(_) => Some(Code::Internal),
            Self::Closed | Self::Handler(_) => None,
        }
    }

    /// Returns whether the same call may be retried later, unchanged.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. } | Self::Unavailable(_) => true,
            Self::Refused(reason) => reason.known_code().is_some_and(Code::is_retryable),
            Self::Denied(_)
            | Self::Invalid(_)
            | Self::Conflict { .. }
            | Self::Superseded
            | Self::Restored
            | Self::TornDown
            | Self::Closed
            | Self::Protocol(_)
            | Self::Handler(_) => false,
        }
    }

    /// Returns whether a claim was refused because its band exceeds its role's `max_band`.
    #[must_use]
    pub fn is_band_refused(&self) -> bool {
        let is_band = |fault: &FieldError| fault.field.ends_with(".terms.band");
        matches!(self, Self::Invalid(faults) if faults.fields.iter().any(is_band))
    }

    /// Returns whether the session is closed, so that no further call can succeed.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Superseded | Self::Restored | Self::TornDown | Self::Closed
        )
    }
}

fn leader_hint(leader: &Option<String>) -> String {
    match leader {
        Some(address) => format!("the leader is at {address}"),
        None => "the leader is not known".to_owned(),
    }
}

impl From<mete_model::text::BadText> for Error {
    fn from(bad: mete_model::text::BadText) -> Self {
        Self::field(bad.what, &bad)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_depends_only_on_code() {
        let refused = |code| Error::Refused(Reason::new(code, "retry later, please"));
        assert!(refused(Code::Busy).is_retryable());
        assert!(!refused(Code::StoreFull).is_retryable());
        assert!(!Error::Superseded.is_retryable());
        let newer = Reason {
            code: "A_CODE_OF_TOMORROW".to_owned(),
            ..Reason::default()
        };
        assert_eq!(newer.known_code(), None);
        let full = Reason::new(Code::Busy, "DISK_FULL: the disk is full");
        assert_eq!(full.exact_code(), Some(Code::DiskFull));
        assert_eq!(
            Reason::new(Code::Busy, "later: much").exact_code(),
            Some(Code::Busy)
        );
        assert!(!Error::Refused(newer).is_retryable());
    }
}
