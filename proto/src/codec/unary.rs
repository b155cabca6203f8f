//! Unary calls with their message types erased.
//!
//! tonic's call machinery is generic over both messages, so it would be compiled again for each RPC
//! in each crate that calls or serves it. The build script routes the generated code through
//! [`call`] and [`serve`], which leave one copy, at the cost of a few allocations per call.

use std::any::Any;

use prost::Message;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, BoxFuture, StdError};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::settings;

/// A message to send, as the function that writes it.
type Outgoing = Box<dyn FnOnce(&mut EncodeBuf<'_>) -> Result<(), Status> + Send + Sync>;

/// A received message.
type Incoming = Box<dyn Any + Send + Sync>;

type Decode = fn(&mut DecodeBuf<'_>) -> Result<Option<Incoming>, Status>;

fn outgoing<T: Message + 'static>(message: T) -> Outgoing {
    Box::new(|buffer| ProstEncoder::new(settings()).encode(message, buffer))
}

fn decode<U: Message + Default + 'static>(
    buffer: &mut DecodeBuf<'_>,
) -> Result<Option<Incoming>, Status> {
    match ProstDecoder::<U>::new(settings()).decode(buffer)? {
        Some(message) => Ok(Some(Box::new(message))),
        None => Ok(None),
    }
}

fn typed<U: 'static>(message: Incoming) -> U {
    *message.downcast().expect("`decode` made this type")
}

/// The codec of all unary calls, and its own encoder and decoder.
#[derive(Clone, Copy)]
pub(crate) struct Erased(Decode);

impl Codec for Erased {
    type Encode = Outgoing;
    type Decode = Incoming;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Erased {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, write: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        write(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

impl Decoder for Erased {
    type Item = Incoming;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Incoming>, Status> {
        self.0(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}

/// Does the same as [`Grpc::unary`].
pub(crate) async fn call<C, T, U>(
    client: &mut Grpc<C>,
    request: Request<T>,
    path: PathAndQuery,
) -> Result<Response<U>, Status>
where
    C: GrpcService<tonic::body::Body>,
    C::ResponseBody: Body + Send + 'static,
    <C::ResponseBody as Body>::Error: Into<StdError>,
    T: Message + 'static,
    U: Message + Default + 'static,
{
    let response = client.unary(request.map(outgoing), path, Erased(decode::<U>));
    Ok(response.await?.map(typed))
}

type Answer = BoxFuture<Response<Outgoing>, Status>;

/// The server's side of one RPC.
pub(crate) struct Method(Box<dyn FnMut(Request<Incoming>) -> Answer + Send>);

impl UnaryService<Incoming> for Method {
    type Response = Outgoing;
    type Future = Answer;

    fn call(&mut self, request: Request<Incoming>) -> Answer {
        self.0(request)
    }
}

/// Erases the types of a server's method, and returns it with its codec.
pub(crate) fn serve<S, U>(mut method: S) -> (Method, Erased)
where
    S: UnaryService<U, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    U: Message + Default + 'static,
{
    let method = Method(Box::new(move |request| {
        let response = method.call(request.map(typed));
        Box::pin(async { Ok(response.await?.map(outgoing)) })
    }));
    (method, Erased(decode::<U>))
}
