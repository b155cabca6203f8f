//! Builds the gRPC errors of the connection layer.

use std::collections::HashMap;

use mete_model::Code;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

/// A status with a reason code.
pub(crate) fn refusal(status: tonic::Code, code: Code, text: String) -> Status {
    let details = ErrorDetails::with_error_info(code.as_str(), "mete", HashMap::new());
    Status::with_error_details(status, text, details)
}
