//! Converts the errors of admin reads to gRPC statuses.

use mete_model::Code;
use tonic::Status;

use super::refusal::to_status;
use super::status;
use crate::admin::ReadError;

/// The status of a refused read.
#[must_use]
pub fn from_read_error(problem: &ReadError) -> Status {
    match problem {
        ReadError::Refused(refusal) => to_status(refusal),
        ReadError::Compacted { asked, oldest } => status::with_facts(
            Code::Compacted,
            format!(
                "changes after revision {asked} were compacted, and the oldest revision to watch \
                 from is {oldest}; list again and watch from the list's revision"
            ),
            &[("oldest_revision", oldest.to_string())],
        ),
        ReadError::Slow { resume } => status::with_facts(
            Code::Busy,
            format!("this watch fell behind and was closed; resume from revision {resume}"),
            &[("resume_revision", resume.to_string())],
        ),
        ReadError::Ambiguous { name, candidates } => {
            let list = candidates.join(", ");
            status::with_facts(
                Code::Ambiguous,
                format!("'{name}' matches {list}; give more of the name"),
                &[("candidates", list.clone())],
            )
        }
    }
}
