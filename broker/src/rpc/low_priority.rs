//! A service wrapper that runs and encodes long reads on low-priority threads, so that they do not
//! delay launches and heartbeats.

use std::task::{Context, Poll};

use http_body_util::BodyExt;
use mete_model::Code;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{Body as _, BoxFuture, Service};
use tonic::server::NamedService;

use super::status::refuse;

/// Calls that walk over much of the state. Each answers with one message.
const LONG_READS: [&str; 8] = [
    "/mete.admin.v1.AccountingService/GetUsage",
    "/mete.admin.v1.AccountingService/ListGpus",
    "/mete.admin.v1.AdminService/List",
    "/mete.admin.v1.AdminService/GetStatus",
    "/mete.admin.v1.PolicyService/GetPolicyHistory",
    "/mete.admin.v1.PolicyService/GetQueueOrder",
    "/mete.admin.v1.PolicyService/GetShares",
    "/mete.explain.v1.ExplainService/Explain",
];

/// A service whose long reads are answered by other threads.
#[derive(Clone, Debug)]
pub(super) struct LowPriority<S> {
    /// The service.
    pub(super) service: S,
    /// Where its long reads run.
    pub(super) readers: Handle,
}

impl<S: NamedService> NamedService for LowPriority<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for LowPriority<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let is_long = LONG_READS.contains(&request.uri().path());
        let answer = self.service.call(request);
        if !is_long {
            return Box::pin(answer);
        }
        let mut reading = JoinSet::new();
        reading.spawn_on(buffer_response(answer), &self.readers);
        // Dropping the `JoinSet` cancels the read if the caller goes away.
        Box::pin(async move {
            let read = reading.join_next().await.and_then(Result::ok);
            Ok(read.unwrap_or_else(|| refuse(Code::Internal, "the read was aborted").into_http()))
        })
    }
}

/// Encodes the response here instead of on the connection's thread. An error response stays
/// trailers-only, because some clients read the status only from that form.
async fn buffer_response(
    answer: impl Future<Output = Result<Response<Body>, !>>,
) -> Response<Body> {
    let Ok(answer) = answer.await;
    if answer.body().is_end_stream() {
        return answer;
    }
    let (head, body) = answer.into_parts();
    match body.collect().await {
        Ok(message) => Response::from_parts(head, Body::new(message)),
        Err(status) => status.into_http(),
    }
}
