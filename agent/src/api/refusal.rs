//! Builds the node API's gRPC errors. Like a master's, they carry a reason code and the invalid
//! fields.

use std::collections::HashMap;
use std::time::Duration;

use mete_model::Code;
use mete_proto::convert::Faults;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

const DOMAIN: &str = "mete";

/// Error details travel in a header, and clients reject large ones.
const MAX_FIELDS: usize = 20;

/// The maximum characters per text, for the same reason.
const MAX_TEXT_LEN: usize = 500;

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn refuse(code: Code, detail: &str) -> Status {
    status(code, detail, details(code))
}

/// `INVALID`: every wrong field of a request.
pub(crate) fn invalid(faults: &Faults) -> Status {
    let mut details = details(Code::Invalid);
    for fault in faults.list().iter().take(MAX_FIELDS) {
        details.add_bad_request_violation(truncate(&fault.field), truncate(&fault.fault));
    }
    let left = faults.list().len().saturating_sub(MAX_FIELDS) + faults.more();
    if left > 0 {
        details.add_bad_request_violation("", format!("and {left} more fields"));
    }
    status(Code::Invalid, &faults.to_string(), details)
}

pub(crate) fn invalid_field(field: &str, fault: &str) -> Status {
    let mut details = details(Code::Invalid);
    details.add_bad_request_violation(field, truncate(fault));
    status(Code::Invalid, &format!("{field}: {fault}"), details)
}

fn details(code: Code) -> ErrorDetails {
    let mut details = ErrorDetails::new();
    details.set_error_info(code.as_str(), DOMAIN, HashMap::new());
    if code == Code::Busy {
        details.set_retry_info(Some(RETRY_DELAY));
    }
    details
}

fn status(code: Code, detail: &str, details: ErrorDetails) -> Status {
    const STATUSES: [(Code, tonic::Code); 5] = [
        (Code::Denied, tonic::Code::PermissionDenied),
        (Code::Invalid, tonic::Code::InvalidArgument),
        (Code::NotFound, tonic::Code::NotFound),
        (Code::Busy, tonic::Code::Unavailable),
        (Code::Internal, tonic::Code::Internal),
    ];
    let known = STATUSES.iter().find(|(listed, _)| *listed == code);
    let grpc = known.map_or(tonic::Code::FailedPrecondition, |(_, grpc)| *grpc);
    Status::with_error_details(grpc, truncate(detail), details)
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_LEN).collect()
}

#[cfg(test)]
mod tests {
    use mete_proto::convert::At;

    use super::*;

    #[test]
    fn details_are_complete_and_bounded() {
        let mut faults = Faults::new();
        for index in 0..5_000 {
            faults.add(At::root("run").index(index), "is wrong".repeat(90));
        }
        let status = invalid(&faults);
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        let info = status.get_details_error_info().expect("always there");
        assert_eq!(
            (info.reason.as_str(), info.domain.as_str()),
            ("INVALID", DOMAIN)
        );
        let fields = status.get_details_bad_request().expect("fields");
        assert_eq!(fields.field_violations.len(), MAX_FIELDS + 1);
        assert!(status.details().len() < 16 * 1024);

        let status = refuse(Code::NotFound, "no log");
        assert_eq!(status.code(), tonic::Code::NotFound);
        let info = status.get_details_error_info().expect("always there");
        assert_eq!(info.reason, "NOT_FOUND");
    }
}
