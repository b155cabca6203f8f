//! Authenticates a server's connections, and authorizes and audits each call.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mete_model::Code;
use mete_model::cause::ErrorCause;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::service::Routes;

use super::audit::AuditLog;
use super::connection::{Connection, Session};
use super::limits::Limits;
use super::review::AskMasters;
use super::rules::{self, Audit, Rule};
use super::wire::MemberKind;
use super::{Credentials, Denial, Reviewer};
use crate::dial::Io;
use crate::status::{refusal, with_cause};
use crate::{Caller, admin};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const NO_CREDENTIALS: &str = "this cluster is secure, and the connection has no credentials; work \
    on a login host, or ask an admin for a token and run mete join, or set METE_CREDENTIALS";

/// The security of one daemon's server; see [`crate::Server::guarded`].
#[derive(Clone, Debug)]
pub struct Guard {
    pub(super) credentials: Credentials,
    pub(super) reviewer: Arc<dyn Reviewer>,
    pub(super) limits: Arc<Limits>,
    pub(super) audit: Arc<AuditLog>,
    masters_only: bool,
}

impl Guard {
    /// A guard that asks the masters for clients' rights. Its audit log is beside the credentials.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self::with_reviewer(credentials.clone(), Arc::new(AskMasters::new(credentials)))
    }

    /// A guard with another source of rights.
    #[must_use]
    pub fn with_reviewer(credentials: Credentials, reviewer: Arc<dyn Reviewer>) -> Self {
        Self {
            audit: Arc::new(AuditLog::new(credentials.directory())),
            limits: Arc::default(),
            masters_only: false,
            credentials,
            reviewer,
        }
    }

    /// Drops every connection that is not a master's, for the thread that serves Raft.
    #[must_use]
    pub fn masters_only(mut self) -> Self {
        self.masters_only = true;
        self
    }

    pub(crate) async fn accept(
        self,
        io: Box<dyn Io>,
        address: Option<SocketAddr>,
    ) -> io::Result<Connection> {
        let masters_only = self.masters_only;
        let accepting = Box::pin(Connection::accept(self, io, address));
        let connection = tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await??;
        let subject = connection.session.subject.as_ref();
        if masters_only
            && !subject.is_some_and(|it| it.kind() == MemberKind::Master && it.user.is_empty())
        {
            return Err(io::Error::other("the peer is not a master of this cluster"));
        }
        Ok(connection)
    }
}

/// Routes behind the permission table.
#[derive(Clone)]
pub(crate) struct Guarded(pub(crate) Routes);

impl Service<Request<Body>> for Guarded {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let routes = self.0.clone();
        Box::pin(async {
            Ok(serve(routes, request)
                .await
                .unwrap_or_else(Status::into_http))
        })
    }
}

async fn serve(mut routes: Routes, mut request: Request<Body>) -> Result<Response<Body>, Status> {
    let session = request.extensions().get::<Arc<Session>>().cloned();
    let session = session.ok_or_else(|| Status::internal("the connection has no session"))?;
    let busy = |text| refusal(tonic::Code::ResourceExhausted, Code::Busy, text);
    session.slot.admit().map_err(busy)?;
    let path = request.uri().path();
    let caller = Caller::verified(Arc::clone(&session), path);
    // Clients recognize an older release by this status.
    let unknown = || Status::unimplemented("this release has no such call");
    let (rule, audit) = rules::rule(path).ok_or_else(unknown)?;
    if let Err(denial) = authorize(&session, rule).await? {
        let method = path.rsplit('/').next().unwrap_or_default();
        let status = caller.deny(&format!("call {method}"), &denial.message);
        return Err(with_cause(status, Some(denial.cause)));
    }
    if audit == Audit::All {
        session.slot.admit_audited().map_err(busy)?;
    }
    request.extensions_mut().insert(caller.clone());
    let mut audited = (audit == Audit::All).then(|| Audited(caller, Code::Unknown));
    let Ok(response) = routes.call(request).await;
    if let Some(Audited(_, outcome)) = &mut audited {
        let failure = Status::from_header_map(response.headers());
        let failure = failure.filter(|it| it.code() != tonic::Code::Ok);
        *outcome = failure.map_or(Code::Ok, |it| admin::Error::Status(it).code());
    }
    Ok(response)
}

/// Records a call when dropped, so also one that its client cancels.
struct Audited(Caller, Code);

impl Drop for Audited {
    fn drop(&mut self) {
        self.0.audit(self.1);
    }
}

async fn authorize(session: &Session, rule: Rule) -> Result<Result<(), Denial>, Status> {
    if rule == Rule::Public || (rule == Rule::Encrypted && session.is_encrypted) {
        return Ok(Ok(()));
    }
    let Some(subject) = &session.subject else {
        return Ok(Err(Denial {
            cause: ErrorCause::NoCredentials,
            message: NO_CREDENTIALS.to_owned(),
        }));
    };
    if rule == Rule::Renewal && !subject.user.is_empty() {
        return Ok(Err(
            "only members renew; a user's host issues its certificates"
                .to_owned()
                .into(),
        ));
    }
    if session.is_expired && rule != Rule::Renewal {
        // A framework exits on DENIED, but its next connection renews, and a clock may be corrected.
        let why = "the client's certificate has expired or is not valid yet; check both machines' \
                   clocks, or repeat mete access export";
        if subject.kind() == MemberKind::Framework {
            return Err(refusal(
                tonic::Code::Unavailable,
                Code::Busy,
                why.to_owned(),
            ));
        }
        return Ok(Err(why.to_owned().into()));
    }
    let rights = match session.rights() {
        Some(rights) if !session.guard.reviewer.is_local() => Ok(rights),
        _ => session.review(subject).await?,
    };
    Ok(rights.and_then(|rights| rule.check(&rights).map_err(Denial::from)))
}
