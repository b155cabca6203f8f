//! The framework's fatal errors, and the reasons for refusing a pod.

use std::fmt::Display;

use mete_sdk::{Code, Reason};

/// Why the framework has ended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker session has ended.
    #[error(transparent)]
    Session(#[from] mete_sdk::Error),
    /// The API server is unreachable, or the credentials are missing or unreadable.
    #[error("the API server cannot be reached: {0}")]
    Credentials(String),
    /// The listener of the extender has failed.
    #[error("the scheduler extender's listener failed: {0}")]
    Listener(String),
}

impl Error {
    /// The stable code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Session(error) => error.code().unwrap_or(Code::Internal),
            Self::Credentials(_) => Code::File,
            Self::Listener(_) => Code::Internal,
        }
    }
}

/// Why a pod cannot be bound or admitted. The message starts with the reason code and is the same
/// for the same cause, so that Kubernetes aggregates the pod's events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    /// `None` for a local SDK error, or a code that this release does not know.
    pub(crate) code: Option<Code>,
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(code: Code, detail: impl Display) -> Self {
        Self {
            code: Some(code),
            message: format!("{code}: {detail}"),
        }
    }

    /// Whether no retry can succeed.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self.code, Some(Code::Unsupported | Code::Invalid))
    }
}

impl From<Reason> for Refusal {
    fn from(reason: Reason) -> Self {
        Self {
            code: reason.known_code(),
            message: format!("{}: {}", reason.code, reason.detail),
        }
    }
}

impl From<mete_sdk::Error> for Refusal {
    fn from(error: mete_sdk::Error) -> Self {
        Self {
            code: None,
            message: error.to_string(),
        }
    }
}

pub(crate) fn api_error(error: kube::Error) -> Error {
    Error::Credentials(message(error))
}

pub(crate) fn message(error: kube::Error) -> String {
    if let kube::Error::Api(response) = error {
        response.message
    } else {
        error.to_string()
    }
}
