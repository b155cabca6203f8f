//! The error type of the admin client.

use std::time::Duration;

use mete_model::Code;
use tonic::Status;
use tonic_types::StatusExt as _;

/// Why an admin call failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The server refused the call, or the connection broke.
    #[error("{}", .0.message())]
    Status(Status),
    /// No master accepted a connection.
    #[error("reached 0 of {count} {}", masters(.count))]
    NoMaster {
        /// The number of masters.
        count: usize,
        /// Each address with its error.
        causes: Vec<String>,
    },
    /// The leader, an agent or the batch framework did not accept a connection.
    #[error("the {daemon} at {address} cannot be reached")]
    Unreachable {
        /// The kind of daemon.
        daemon: &'static str,
        /// Its `host:port`.
        address: String,
        /// The connection error.
        cause: String,
    },
    /// The masters redirect to each other.
    #[error("the masters disagree about who the leader is; try again later")]
    RedirectLoop,
    /// One master accepted a connection but did not answer.
    #[error("a master did not answer within {0:?}")]
    Unresponsive(Duration),
    /// The request timeout passed.
    #[error("no answer within {timeout:?}")]
    TimedOut {
        /// The request timeout.
        timeout: Duration,
        /// The error of the last attempt that ended.
        last: Option<Box<Error>>,
        /// Whether the call may have taken effect, or still may.
        may_apply: bool,
    },
    /// A change failed with this error after an attempt whose response was lost.
    #[error("{0}")]
    MayHaveApplied(Box<Error>),
    /// No object has this name.
    #[error("'{0}' not found")]
    NotFound(String),
    /// Several objects match a prefix.
    #[error("'{name}' is ambiguous: it matches {}", .matches.join(", "))]
    Ambiguous {
        /// The prefix.
        name: String,
        /// The first few names that match.
        matches: Vec<String>,
    },
    /// No batch framework is connected.
    #[error("no batch framework is connected")]
    NoBatchFramework,
    /// The batch framework did not answer in time. The call may still take effect.
    #[error("no answer from the batch framework within {0:?}")]
    BatchTimedOut(Duration),
    /// The node registered no address.
    #[error("the node has no node API; it may be simulated")]
    NoNodeApi,
}

fn masters(count: &usize) -> &'static str {
    if *count == 1 { "master" } else { "masters" }
}

impl Error {
    /// The reason code; `INTERNAL` for a status that carries no known one.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Status(status) => code_of(status).unwrap_or(Code::Internal),
            Self::NoMaster { .. } | Self::Unreachable { .. } => Code::Unreachable,
            Self::RedirectLoop => Code::NoLeader,
            Self::Unresponsive(_) | Self::TimedOut { .. } | Self::BatchTimedOut(_) => {
                Code::TimedOut
            }
            Self::MayHaveApplied(error) => error.code(),
            Self::NotFound(_) => Code::NotFound,
            Self::Ambiguous { .. } => Code::Ambiguous,
            Self::NoBatchFramework => Code::FrameworkAway,
            Self::NoNodeApi => Code::Unsupported,
        }
    }

    /// The message, with the error of each connection that failed.
    #[must_use]
    pub fn with_causes(&self) -> String {
        if let Self::NoMaster { causes, .. } = self {
            causes.join("; ")
        } else if let Self::Unreachable { cause, .. } = self {
            format!("{self}: {cause}")
        } else {
            self.to_string()
        }
    }

    pub(super) fn unreachable(
        daemon: &'static str,
        address: &str,
        error: &tonic::transport::Error,
    ) -> Self {
        Self::Unreachable {
            daemon,
            address: address.to_owned(),
            cause: crate::root_cause(error),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

/// A reason code that prefixes the message is more specific than the one in the details.
fn code_of(status: &Status) -> Option<Code> {
    let prefix = status.message().split_once(": ");
    let prefix = prefix.and_then(|(code, _)| code.parse::<Code>().ok());
    prefix.or_else(|| status.get_details_error_info()?.reason.parse().ok())
}
