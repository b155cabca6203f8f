//! The sender of a request, and the checks that handlers make on the object of a call.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mete_model::Code;
use mete_model::cause::ErrorCause;
use mete_proto::types::v1::Verdict;
use parking_lot::Mutex;
use tonic::{Request, Status};

use crate::security::Session;
use crate::security::rights::RightsExt as _;
use crate::security::wire::{Rank, Rights, Subject};
use crate::status::{refusal, with_cause};

/// The sender of a request. The default is a caller in an open cluster, who passes every check.
#[derive(Clone, Debug, Default)]
pub struct Caller(Option<Arc<Verified>>);

#[derive(Debug, Default)]
struct Verified {
    session: Option<Arc<Session>>,
    /// These apply while there is no session, or the session has none.
    fallback: Arc<Rights>,
    call: String,
    detail: Mutex<String>,
    /// Set if the call succeeded but none of its items did.
    failure: Mutex<Option<Code>>,
}

impl Caller {
    /// The sender of `request`.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// A caller with fixed rights and no connection.
    #[must_use]
    pub fn with_rights(rights: Rights) -> Self {
        Self(Some(Arc::new(Verified {
            fallback: Arc::new(rights),
            ..Verified::default()
        })))
    }

    pub(crate) fn verified(session: Arc<Session>, call: &str) -> Self {
        Self(Some(Arc::new(Verified {
            session: Some(session),
            call: call.to_owned(),
            ..Verified::default()
        })))
    }

    fn session(&self) -> Option<(&Session, &Verified)> {
        let verified = self.0.as_deref()?;
        Some((verified.session.as_deref()?, verified))
    }

    /// Its rights as they are now, also later in a stream; `None` in an open cluster.
    #[must_use]
    pub fn rights(&self) -> Option<Arc<Rights>> {
        let fallback = &self.0.as_ref()?.fallback;
        let current = self.session().and_then(|(session, _)| session.rights());
        Some(current.unwrap_or_else(|| Arc::clone(fallback)))
    }

    /// What its certificate says.
    #[must_use]
    pub fn subject(&self) -> Option<&Subject> {
        self.session()?.0.subject.as_ref()
    }

    /// Whether it may see the command, environment and output of `user`'s work, and enter it: it is
    /// that user or an admin. Work without a user is for admins only.
    #[must_use]
    pub fn acts_for(&self, user: &str) -> bool {
        self.rights()
            .is_none_or(|it| (!user.is_empty() && it.user == user) || it.holds(Rank::Admin, ""))
    }

    /// Refuses `action`, such as "submit a job", without `rank` in `role` (empty: the cluster).
    pub fn require(&self, rank: Rank, role: &str, action: &str) -> Result<(), Status> {
        match self.rights() {
            Some(rights) if !rights.holds(rank, role) => {
                Err(self.deny(action, &rights.lacks(rank, role)))
            }
            _ => Ok(()),
        }
    }

    /// Audits a refusal and returns it: `DENIED`, "user:u1 may not ACTION: WHY".
    #[must_use]
    pub fn deny(&self, action: &str, why: &str) -> Status {
        let identity = match self.session() {
            Some((session, _)) => session.identity(),
            None => self.rights().unwrap_or_default().identity.clone(),
        };
        crate::security::caller::REFUSALS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let text = format!("{identity} may not {action}: {why}");
        if let Some((session, verified)) = self.session() {
            session.audit(&verified.call, Code::Denied.as_str(), &text);
        }
        let status = refusal(tonic::Code::PermissionDenied, Code::Denied, text);
        with_cause(status, Some(ErrorCause::Forbidden))
    }

    /// Names the object of the call for the audit log. Call it before the response, and never with
    /// a secret, a command's arguments or an environment.
    pub fn describe(&self, detail: impl FnOnce() -> String) {
        if let Some(verified) = &self.0 {
            *verified.detail.lock() = detail();
        }
    }

    /// Adds the results of a call's items, in order, to its audit record.
    pub fn report(&self, verdicts: &[Verdict]) {
        let codes: Vec<&str> = verdicts.iter().map(|it| it.code.as_str()).collect();
        if let Some(verified) = &self.0
            && let Some(failure) = codes.iter().find(|it| **it != "OK")
        {
            *verified.failure.lock() = failure.parse().ok().filter(|_| !codes.contains(&"OK"));
            *verified.detail.lock() += &format!("; results: {}", codes.join(" "));
        }
    }

    pub(crate) fn audit(&self, outcome: Code) {
        let outcome = self
            .0
            .as_ref()
            .and_then(|it| *it.failure.lock())
            .unwrap_or(outcome);
        // `deny` has recorded a refusal.
        if let Some((session, verified)) = self.session().filter(|_| outcome != Code::Denied) {
            session.audit(&verified.call, outcome.as_str(), &verified.detail.lock());
        }
    }
}

pub(crate) static REFUSALS: AtomicU64 = AtomicU64::new(0);
