//! The errors that the framework returns to its clients.

use std::collections::HashMap;

use mete_sdk::Code;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

/// A rejected request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub code: Code,
    /// Lower-case sentence.
    pub detail: String,
    /// The field at fault, for `INVALID`.
    pub field: &'static str,
}

impl Refused {
    pub(crate) fn new(code: Code, detail: impl Into<String>) -> Self {
        Self {
            code,
            detail: detail.into(),
            field: "",
        }
    }

    pub(crate) fn field(field: &'static str, detail: impl Into<String>) -> Self {
        Self {
            code: Code::Invalid,
            detail: detail.into(),
            field,
        }
    }
}

pub(crate) fn error_info(code: Code) -> ErrorDetails {
    ErrorDetails::with_error_info(code.as_str(), "mete", HashMap::new())
}

pub(crate) fn stopping() -> Status {
    let details = error_info(Code::FrameworkAway);
    let detail = "the batch framework is stopping; try again";
    Status::with_error_details(tonic::Code::Unavailable, detail, details)
}
