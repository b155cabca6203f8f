//! Passes calls of the policy service from the proxy's address to the master, without faults.

use std::convert::Infallible;
use std::task::{Context, Poll};

use mete_proto::admin::v1::policy_service_server::SERVICE_NAME;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::transport::Channel;

#[derive(Clone, Debug)]
pub(crate) struct PolicyProxy(pub(crate) Channel);

impl NamedService for PolicyProxy {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for PolicyProxy {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut master = self.0.clone();
        Box::pin(async move {
            let call = async {
                std::future::poll_fn(|context| master.poll_ready(context)).await?;
                master.call(request).await
            };
            let answer = call.await;
            Ok(answer.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http()))
        })
    }
}
