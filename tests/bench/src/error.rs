//! The error type of the benchmarks and the control plane.

use std::path::Path;

use mete_client::admin;
use mete_model::Code;
use tonic::Status;

/// Why a benchmark or one of its processes failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct BenchError {
    /// The reason code.
    pub code: Code,
    /// A one-line message.
    pub message: String,
    /// Further details, in order.
    pub facts: Vec<String>,
    /// Suggested command lines, with what they do.
    pub next: Vec<(String, String)>,
    /// The error of the gRPC call that failed, if that is the cause.
    pub call: Option<Box<admin::Error>>,
}

/// The result of a benchmark or of one of its steps.
pub type Outcome<T = ()> = Result<T, BenchError>;

impl BenchError {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            facts: Vec::new(),
            next: Vec::new(),
            call: None,
        }
    }

    pub(crate) fn file(what: &str, path: &Path, error: &std::io::Error) -> Self {
        Self::new(
            Code::File,
            format!("cannot {what} {}: {error}", path.display()),
        )
    }

    pub(crate) fn io(what: &str, error: &std::io::Error) -> Self {
        Self::new(Code::File, format!("{what}: {error}"))
    }

    pub(crate) fn fact(mut self, fact: impl Into<String>) -> Self {
        self.facts.push(fact.into());
        self
    }

    pub(crate) fn next(mut self, command: impl Into<String>, what: impl Into<String>) -> Self {
        self.next.push((command.into(), what.into()));
        self
    }
}

impl From<admin::Error> for BenchError {
    fn from(call: admin::Error) -> Self {
        let mut error = Self::new(call.code(), call.to_string());
        error.call = Some(Box::new(call));
        error
    }
}

impl From<Status> for BenchError {
    fn from(status: Status) -> Self {
        admin::Error::Status(status).into()
    }
}

impl From<mete_sdk::Error> for BenchError {
    fn from(error: mete_sdk::Error) -> Self {
        Self::new(error.code().unwrap_or(Code::Internal), error.to_string())
    }
}
