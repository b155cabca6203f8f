//! Converts the event loop's refusals and the errors of admin reads to gRPC statuses.

use std::time::Duration;

use mete_client::with_cause;
use mete_model::Code;
use tonic::Status;

use super::{redirect, status};
use crate::admin::ReadError;
use crate::request::{Leader, Refusal};

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        match (&refusal.leader, refusal.code()) {
            (Some(Leader { address, term }), Code::NotLeader) => {
                redirect::not_leader(address, *term)
            }
            (_, Code::Busy) => {
                let retry_in = refusal
                    .retry_after
                    .map_or(Duration::from_secs(1), Duration::from);
                status::busy(&refusal.rejection.detail, retry_in)
            }
            _ => with_cause(status::from_rejection(&refusal.rejection), refusal.cause),
        }
    }
}

impl From<ReadError> for Status {
    fn from(problem: ReadError) -> Self {
        match problem {
            ReadError::Refused(refusal) => refusal.into(),
            ReadError::Compacted { requested, oldest } => status::with_metadata(
                Code::Compacted,
                format!(
                    "changes after revision {requested} were compacted, and the oldest revision to \
                     watch from is {oldest}; list again and watch from the list's revision"
                ),
                &[("oldest_revision", oldest.to_string())],
            ),
            ReadError::Slow { resume } => status::with_metadata(
                Code::Busy,
                format!("this watch fell behind and was closed; resume from revision {resume}"),
                &[("resume_revision", resume.to_string())],
            ),
            ReadError::Ambiguous { name, candidates } => {
                let list = candidates.join(", ");
                status::with_metadata(
                    Code::Ambiguous,
                    format!("'{name}' matches {list}; give more of the name"),
                    &[("candidates", list.clone())],
                )
            }
        }
    }
}
