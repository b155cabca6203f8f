//! Distinguishes gRPC errors that share a reason code.
//!
//! Released clients match on the codes, so a code cannot be split. A cause refines it, and travels
//! in the metadata of the error's `ErrorInfo`.

use crate::task::ExecFailure;

/// Why a call failed, where callers need more than its [`Code`](crate::Code).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorCause {
    /// `DENIED`: the caller lacks a permission.
    Forbidden,
    /// `DENIED`: the cluster is secure, and the caller has no certificate.
    NoCredentials,
    /// `DENIED`: an operator removed the calling agent's node.
    NodeRemoved,
    /// `INVALID`: the call has the number of a different call.
    ReusedCallNumber,
    /// `EXEC_FAILED`: a session's command did not start.
    Exec(ExecFailure),
}

impl ErrorCause {
    /// The key in the metadata.
    pub const KEY: &'static str = "cause";

    const ALL: [Self; 7] = [
        Self::Forbidden,
        Self::NoCredentials,
        Self::NodeRemoved,
        Self::ReusedCallNumber,
        Self::Exec(ExecFailure::NotFound),
        Self::Exec(ExecFailure::NotExecutable),
        Self::Exec(ExecFailure::Setup),
    ];

    /// The stable name on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Forbidden => "FORBIDDEN",
            Self::NoCredentials => "NO_CREDENTIALS",
            Self::NodeRemoved => "NODE_REMOVED",
            Self::ReusedCallNumber => "REUSED_CALL_NUMBER",
            Self::Exec(ExecFailure::NotFound | ExecFailure::MissingMount) => "COMMAND_NOT_FOUND",
            Self::Exec(ExecFailure::NotExecutable | ExecFailure::UnknownUser) => {
                "COMMAND_NOT_EXECUTABLE"
            }
            Self::Exec(ExecFailure::Setup | ExecFailure::Prolog | ExecFailure::FileSystem) => {
                "COMMAND_SETUP"
            }
        }
    }

    /// The inverse of [`Self::as_str`]; `None` for a cause of a newer release.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.as_str() == name)
    }
}
