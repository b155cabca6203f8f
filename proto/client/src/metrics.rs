//! The metrics that every daemon has: call durations, refusals and its certificate's expiry.

use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use mete_common::metrics::{Histogram, Samples, start_timer};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::{Code, Status};

use crate::security::caller::REFUSALS;
use crate::security::{Credentials, rules};

static RPC_DURATION: Histogram = Histogram::latency(
    "rpc_duration_seconds",
    "Time until a call was answered or its stream opened",
);

/// Reports the security metrics of this process. Call it on a blocking thread of the runtime.
pub fn collect(samples: &mut Samples) {
    let refusals = REFUSALS.load(Ordering::Relaxed) as f64;
    samples.counter(
        "auth_refusals",
        "Calls refused for lack of a permission",
        &[],
        refusals,
    );
    if let Some(credentials) = Credentials::of_process() {
        samples.gauge(
            "certificate_expiry_timestamp_seconds",
            "When this daemon's certificate expires; 0 if it cannot be read",
            &[],
            tokio::runtime::Handle::current()
                .block_on(credentials.expiry())
                .unwrap_or(0) as f64,
        );
    }
}

/// Records the duration of each call.
#[derive(Clone)]
pub(crate) struct Timed<S>(pub(crate) S);

impl<S> Service<Request<Body>> for Timed<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let timer = start_timer().map(|start| (start, request.uri().clone()));
        let answering = self.0.call(request);
        Box::pin(async move {
            let response = answering.await?;
            if let Some((start, uri)) = timer {
                // Only known paths become labels, or a client could create any number of series.
                let known = rules::rule(uri.path()).and(uri.path().rsplit('.').next());
                let status = response.headers().get(Status::GRPC_STATUS);
                let code = status.map_or(Code::Ok, |it| Code::from_bytes(it.as_bytes()));
                let code = format!("{code:?}");
                RPC_DURATION.observe(
                    &[("method", known.unwrap_or("unknown")), ("code", &code)],
                    start.elapsed(),
                );
            }
            Ok(response)
        })
    }
}
