//! The server side of a multiplexed call stream: dispatches each call to the service's unary
//! method.
//!
//! A unary gRPC call costs both sides headers, trailers and a task. On a shared stream, a call and
//! its answer are two messages that batch with others. Both paths run the same method, so they
//! behave alike.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::stream::{FuturesUnordered, Stream};
use prost::Message as _;
use tonic::{Request, Response, Status, Streaming};

use crate::framework::v1::framework_service_server::FrameworkService;
use crate::framework::v1::{Answer, Call, CallStatus, answer, call};

/// Maximum concurrent calls per stream. Beyond it, flow control holds the sender back.
const MAX_CALLS: usize = 1_024;

/// Maximum total bytes of those calls. The last call may exceed it.
const MAX_BYTES: usize = 32 << 20;

/// A call in progress. Yields its answer and the size of its request.
type Running = Pin<Box<dyn Future<Output = (Answer, usize)> + Send>>;

/// The answers to the calls of one stream, in completion order.
pub struct Answers<S> {
    service: Arc<S>,
    /// `None` once the client has closed its side.
    calls: Option<Streaming<Call>>,
    running: FuturesUnordered<Running>,
    bytes: usize,
    stopped: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl<S> std::fmt::Debug for Answers<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Answers")
            .field("running", &self.running.len())
            .finish_non_exhaustive()
    }
}

impl<S: FrameworkService> Answers<S> {
    /// Dispatches `calls` to `service` until the client closes the stream or `stopped` resolves.
    pub fn new(
        service: Arc<S>,
        calls: Streaming<Call>,
        stopped: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        Self {
            service,
            calls: Some(calls),
            running: FuturesUnordered::new(),
            bytes: 0,
            stopped: Box::pin(stopped),
        }
    }

    /// Starts the calls that have arrived. Returns `Pending` if there are none or a limit is
    /// reached.
    fn start_calls(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let mut started = Poll::Pending;
        while self.running.len() < MAX_CALLS
            && self.bytes < MAX_BYTES
            && let Some(calls) = &mut self.calls
        {
            match Pin::new(calls).poll_next(context) {
                Poll::Ready(Some(Ok(call))) => {
                    let bytes = call.encoded_len();
                    self.bytes = self.bytes.saturating_add(bytes);
                    let service = Arc::clone(&self.service);
                    self.running.push(Box::pin(async move {
                        let response = dispatch(&*service, call.request).await;
                        let answer = Answer {
                            id: call.id,
                            response: Some(response),
                        };
                        (answer, bytes)
                    }));
                    started = Poll::Ready(Ok(()));
                }
                Poll::Ready(Some(Err(status))) => return Poll::Ready(Err(status)),
                Poll::Ready(None) => self.calls = None,
                Poll::Pending => break,
            }
        }
        started
    }
}

impl<S: FrameworkService> Stream for Answers<S> {
    type Item = Result<Answer, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            // Send finished answers first, since polling the connection costs more.
            if let Poll::Ready(Some((answer, bytes))) =
                Pin::new(&mut self.running).poll_next(context)
            {
                self.bytes = self.bytes.saturating_sub(bytes);
                return Poll::Ready(Some(Ok(answer)));
            }
            match self.start_calls(context) {
                // The new calls start when they are polled.
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(status)) => return Poll::Ready(Some(Err(status))),
                Poll::Pending if !self.running.is_empty() => return Poll::Pending,
                Poll::Pending if self.calls.is_none() => return Poll::Ready(None),
                Poll::Pending => return self.stopped.as_mut().poll(context).map(|()| None),
            }
        }
    }
}

macro_rules! dispatch {
    ($service:ident, $call:ident, $($name:ident $method:ident,)*) => {
        match $call {
            $(Some(call::Request::$name(request)) => {
                let answered = $service.$method(Request::new(request)).await;
                answered.map(|answered| answer::Response::$name(Response::into_inner(answered)))
            })*
            None => Err(Status::unimplemented("this release does not support the call")),
        }
    };
}

async fn dispatch(
    service: &impl FrameworkService,
    call: Option<call::Request>,
) -> answer::Response {
    let result = dispatch!(
        service, call,
        UpdateDemand update_demand,
        Accept accept,
        Grant grant,
        Decline decline,
        Suppress suppress,
        Revive revive,
        UpdateFramework update_framework,
        Kill kill,
        Resize resize,
        AnswerReclaim answer_reclaim,
        Acknowledge acknowledge,
        StoreWrite store_write,
        Teardown teardown,
    );
    result.unwrap_or_else(|status| {
        answer::Response::Status(CallStatus {
            code: u32::try_from(i32::from(status.code())).unwrap_or_default(),
            message: status.message().to_owned(),
            details: status.details().to_vec().into(),
        })
    })
}
