//! Unary gRPC calls with custom message types, which decode only the fields that a benchmark needs.

use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Calls the method at `path`, which has the form `/package.Service/Method`.
///
/// # Errors
/// The call failed.
pub(super) async fn raw_call<Q, A>(
    channel: Channel,
    path: &'static str,
    request: Q,
) -> Result<A, Status>
where
    Q: prost::Message + Send + Sync + 'static,
    A: prost::Message + Default + Send + Sync + 'static,
{
    let mut client = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static(path);
    let response = client.unary(Request::new(request), path, ProstCodec::default());
    response.await.map(tonic::Response::into_inner)
}
