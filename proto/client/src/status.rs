//! Builds the gRPC errors of the connection layer, and writes and reads their causes.

use std::collections::HashMap;

use mete_model::Code;
use mete_model::cause::ErrorCause;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

/// A status with a reason code.
pub(crate) fn refusal(status: tonic::Code, code: Code, text: String) -> Status {
    let details = ErrorDetails::with_error_info(code.as_str(), "mete", HashMap::new());
    Status::with_error_details(status, text, details)
}

/// Adds a cause to a status that has a reason code.
#[must_use]
pub fn with_cause(status: Status, cause: Option<ErrorCause>) -> Status {
    let Some(cause) = cause else { return status };
    let Some(mut info) = status.get_details_error_info() else {
        return status;
    };
    info.metadata
        .insert(ErrorCause::KEY.to_owned(), cause.as_str().to_owned());
    let mut details = status.get_error_details();
    details.set_error_info(info.reason, info.domain, info.metadata);
    let headers = status.metadata().clone();
    Status::with_error_details_and_metadata(status.code(), status.message(), details, headers)
}

/// The cause of a status.
#[must_use]
pub fn cause_of(status: &Status) -> Option<ErrorCause> {
    let info = status.get_details_error_info()?;
    ErrorCause::from_name(info.metadata.get(ErrorCause::KEY)?)
}
