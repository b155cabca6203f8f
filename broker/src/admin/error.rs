//! The error type of admin reads. The gRPC services convert it to a status.

use mete_model::Code;
use mete_proto::convert::Faults;
use mete_state::{FieldFault, Rejection};

use super::feed::Compacted;
use crate::request::Refusal;

/// A refused read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// A refusal with its code.
    Refused(Refusal),
    /// The changes after the requested revision were dropped.
    Compacted {
        /// The requested revision.
        requested: u64,
        /// The oldest one that a watch may begin after.
        oldest: u64,
    },
    /// The reader does not keep up.
    Slow {
        /// Everything up to this revision was sent.
        resume: u64,
    },
    /// A name that matches several objects.
    Ambiguous {
        /// The requested name.
        name: String,
        /// Some of the matches.
        candidates: Vec<String>,
    },
}

impl ReadError {
    /// `NOT_FOUND`.
    #[must_use]
    pub fn not_found(kind: &str, name: &str) -> Self {
        let detail = format!("no {kind} is called '{name}'; list them to see their names");
        Self::refused(Code::NotFound, detail)
    }

    /// A refusal with a code and a message.
    #[must_use]
    pub fn refused(code: Code, detail: impl Into<String>) -> Self {
        Self::Refused(Refusal::new(code, detail))
    }

    /// `INVALID` of one field.
    #[must_use]
    pub fn field(field: &str, fault: impl Into<String>) -> Self {
        Self::Refused(Refusal::field(field, fault))
    }

    /// `COMPACTED` for a watch that starts after `requested`.
    #[must_use]
    pub fn compacted(requested: u64, compacted: Compacted) -> Self {
        let Compacted(oldest) = compacted;
        Self::Compacted { requested, oldest }
    }
}

impl From<Refusal> for ReadError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Faults> for ReadError {
    fn from(faults: Faults) -> Self {
        let detail = faults.to_string();
        let fields = faults
            .list()
            .iter()
            .map(|fault| FieldFault {
                field: fault.field.clone(),
                fault: fault.fault.clone(),
            })
            .collect();
        Self::Refused(Refusal::from(Rejection {
            fields,
            ..Rejection::new(Code::Invalid, detail)
        }))
    }
}
