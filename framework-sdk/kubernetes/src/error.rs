//! The framework's fatal errors.

use mete_sdk::Code;

/// Why the framework has ended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The session with the broker is over.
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
