//! How a server learns a client's rights. Agents and frameworks ask a master, as in Kubernetes'
//! `TokenReview`.

use std::fmt::Debug;
use std::time::Duration;

use mete_model::Code;
use mete_model::cause::ErrorCause;
use parking_lot::Mutex;
use tonic::Status;

use super::Credentials;
use super::wire::{ReviewRequest, Rights, Subject};
use crate::admin::{Cluster, access};
use crate::status::refusal;

const INTERVAL: Duration = Duration::from_secs(1);
/// There may be thousands of connected tasks, and their processes end with them.
const TASK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a client is refused.
#[derive(Clone, Debug)]
pub struct Denial {
    /// For programs.
    pub cause: ErrorCause,
    /// For people and the audit log.
    pub message: String,
}

impl From<String> for Denial {
    fn from(message: String) -> Self {
        let cause = ErrorCause::Forbidden;
        Self { cause, message }
    }
}

/// A source of rights.
#[tonic::async_trait]
pub trait Reviewer: Debug + Send + Sync {
    /// The subject's rights, or why it has none. The outer error means that no answer is available.
    /// `had_rights` distinguishes a revocation from a client that a lagging replica does not know
    /// yet.
    async fn review(
        &self,
        subject: &Subject,
        had_rights: bool,
    ) -> Result<Result<Rights, Denial>, Status>;

    /// Whether a review is cheap enough for every call. Otherwise calls use their connection's.
    fn is_local(&self) -> bool {
        false
    }
}

/// The time between two reviews of an open connection.
pub(super) fn interval(subject: &Subject) -> Duration {
    if subject.run.is_empty() {
        INTERVAL
    } else {
        TASK_INTERVAL
    }
}

#[derive(Debug)]
pub(super) struct AskMasters {
    credentials: Credentials,
    cluster: Mutex<Cluster>,
}

impl AskMasters {
    pub(super) fn new(credentials: Credentials) -> Self {
        let cluster = Mutex::new(credentials.cluster());
        Self {
            credentials,
            cluster,
        }
    }

    fn cluster(&self) -> Cluster {
        let mut cluster = self.cluster.lock();
        if cluster.masters() != self.credentials.addresses() {
            *cluster = self.credentials.cluster();
        }
        cluster.clone()
    }
}

#[tonic::async_trait]
impl Reviewer for AskMasters {
    async fn review(&self, subject: &Subject, _: bool) -> Result<Result<Rights, Denial>, Status> {
        let request = ReviewRequest {
            subject: Some(subject.clone()),
        };
        let call = |channel| async { access(channel).review(request.clone()).await };
        let mut answer = self.cluster().read(call).await;
        // The cached connection may predate a restart of the only master.
        if answer.as_ref().is_err_and(|it| it.code() == Code::Internal) {
            answer = self.cluster().read(call).await;
        }
        let answer = answer.map_err(|error| {
            let text = format!("no master confirmed the caller's rights: {error}");
            refusal(tonic::Code::Unavailable, Code::Busy, text)
        })?;
        Ok(answer.rights.ok_or(Denial::from(answer.refusal)))
    }
}
