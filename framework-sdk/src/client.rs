//! Layer 0: the generated gRPC clients and the classification of gRPC statuses.
//!
//! Only the session calls this layer; other languages generate their own clients. It never retries,
//! but classifies each status as a redirect, a temporary failure, a fatal error or a refusal.
//!
//! To check compatibility with another build, compare protobuf packages. [`PROTOCOLS`] lists this
//! crate's. The `protocols` key of `mete version -o json` lists the binary's, and that of
//! `mete dev --headless --ready-json` the started cluster's. A framework needs `mete.framework.v1`
//! on both sides; a package that only one side has is not used.

use std::time::Duration;

use mete_model::Code;
use tonic::transport::Channel;
use tonic_types::StatusExt;

pub use mete_proto::PROTOCOLS;
pub use mete_proto::dial::{Dial, SharedDial, TcpDial};
pub use mete_proto::framework::v1 as proto;
pub use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;

use crate::error::{Error, FieldError, FieldErrors, Reason};

/// The message size limit. The master sends at most 4 MiB.
const MAX_MESSAGE_BYTES: usize = 8 << 20;

/// Creates a client of the framework service on an open channel.
#[must_use]
pub fn framework_client(channel: Channel) -> FrameworkServiceClient<Channel> {
    FrameworkServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// What to do after a call fails with a gRPC status.
#[derive(Clone, Debug)]
pub enum Advice {
    /// Retry at the leader, whose address is included if known.
    Elsewhere(Option<String>),
    /// Retry later, at this master or another.
    Later {
        /// The minimum delay before the retry; zero if the status gives none.
        after: Duration,
        /// The reason for the failure.
        reason: Reason,
    },
    /// Do not retry.
    No(Error),
}

/// Classifies a status by what the caller should do.
#[must_use]
pub fn advise(status: &tonic::Status) -> Advice {
    let reason = reason_of(status);
    let after = status
        .get_details_retry_info()
        .and_then(|info| info.retry_delay)
        .unwrap_or_default();
    let Some(code) = reason.known_code() else {
        return advise_by_transport(status, reason, after);
    };
    if code == Code::NotLeader {
        Advice::Elsewhere(leader_of(status, &reason))
    } else if code.is_retryable() {
        Advice::Later { after, reason }
    } else if code == Code::StaleIncarnation {
        Advice::No(Error::Superseded)
    } else if code == Code::Restored {
        Advice::No(Error::Restored)
    } else if code == Code::TornDown {
        Advice::No(Error::TornDown)
    } else if code == Code::Denied {
        Advice::No(Error::Denied(reason))
    } else if code == Code::Invalid {
        Advice::No(Error::Invalid(fields_of(status)))
    } else {
        Advice::No(Error::Refused(reason))
    }
}

/// Extracts the reason from a status. Without a mete code, uses `GRPC_` and the gRPC code's name.
#[must_use]
pub fn reason_of(status: &tonic::Status) -> Reason {
    let info = status.get_details_error_info();
    let (code, metadata) = match info {
        Some(info) => (info.reason, info.metadata.into_iter().collect()),
        None => (format!("GRPC_{:?}", status.code()), Default::default()),
    };
    Reason {
        code,
        detail: status.message().to_owned(),
        facts: metadata,
    }
}

/// Statuses without a code of ours come from the transport, from a proxy, or from a newer broker.
fn advise_by_transport(status: &tonic::Status, reason: Reason, after: Duration) -> Advice {
    match status.code() {
        tonic::Code::Unavailable
        | tonic::Code::Unknown
        | tonic::Code::Internal
        | tonic::Code::Cancelled
        | tonic::Code::Aborted
        | tonic::Code::DeadlineExceeded => Advice::Later { after, reason },
        tonic::Code::InvalidArgument => Advice::No(Error::Invalid(fields_of(status))),
        tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => {
            Advice::No(Error::Denied(reason))
        }
        tonic::Code::Ok
        | tonic::Code::NotFound
        | tonic::Code::AlreadyExists
        | tonic::Code::ResourceExhausted
        | tonic::Code::FailedPrecondition
        | tonic::Code::OutOfRange
        | tonic::Code::Unimplemented
        | tonic::Code::DataLoss => Advice::No(Error::Refused(reason)),
    }
}

fn leader_of(status: &tonic::Status, reason: &Reason) -> Option<String> {
    let from_details = || reason.facts.get("leader_address").cloned();
    let header = mete_proto::masters::leader_of(status);
    header.or_else(|| from_details().filter(|address| !address.is_empty()))
}

fn fields_of(status: &tonic::Status) -> FieldErrors {
    let violations = status
        .get_details_bad_request()
        .map(|request| request.field_violations)
        .unwrap_or_default();
    FieldErrors {
        detail: status.message().to_owned(),
        fields: violations
            .into_iter()
            .map(|violation| FieldError {
                field: violation.field,
                fault: violation.description,
            })
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code as Grpc, Status};
    use tonic_types::ErrorDetails;

    use super::*;

    fn status(code: Code, grpc: Grpc) -> Status {
        let mut details = ErrorDetails::new();
        details.set_error_info(code.as_str(), "mete", std::collections::HashMap::new());
        Status::with_error_details(grpc, "said", details)
    }

    #[test]
    fn redirect_carries_leader_address() {
        let mut redirect = status(Code::NotLeader, Grpc::Unavailable);
        let address = "m2:7443".parse().expect("ascii");
        redirect.metadata_mut().insert("leader-addr", address);
        let Advice::Elsewhere(Some(leader)) = advise(&redirect) else {
            panic!("not a redirect");
        };
        assert_eq!(leader, "m2:7443");
    }

    #[test]
    fn fatal_errors_match_their_codes() {
        for code in Code::ALL {
            let advice = advise(&status(*code, Grpc::FailedPrecondition));
            let torn_down = matches!(advice, Advice::No(Error::TornDown));
            let superseded = matches!(advice, Advice::No(Error::Superseded));
            assert_eq!(torn_down, *code == Code::TornDown, "{code}");
            assert_eq!(superseded, *code == Code::StaleIncarnation, "{code}");
            let restored = matches!(advice, Advice::No(Error::Restored));
            assert_eq!(restored, *code == Code::Restored, "{code}");
        }
    }

    #[test]
    fn transport_errors_are_retried() {
        for grpc in [
            Grpc::Unavailable,
            Grpc::Unknown,
            Grpc::Internal,
            Grpc::Cancelled,
        ] {
            let advice = advise(&Status::new(grpc, "transport error"));
            assert!(matches!(advice, Advice::Later { .. }), "{grpc:?}");
        }
    }

    #[test]
    fn unknown_code_follows_grpc_status() {
        let mut details = ErrorDetails::new();
        details.set_error_info("OF_TOMORROW", "mete", std::collections::HashMap::new());
        let refused = Status::with_error_details(Grpc::FailedPrecondition, "no", details.clone());
        assert!(matches!(advise(&refused), Advice::No(Error::Refused(_))));
        let later = Status::with_error_details(Grpc::Unavailable, "no", details);
        assert!(matches!(advise(&later), Advice::Later { .. }));
    }
}
