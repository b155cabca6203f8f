//! Multiplexes a session's calls on one gRPC stream, so that concurrent calls are sent together.
//!
//! The stream is opened with a link's event stream and closes with it. Calls fall back to unary
//! RPCs until it is open, if the master does not support it, and after it breaks.

use std::collections::HashMap;
use std::sync::Arc;

use mete_proto::framework::v1 as fw;
use mete_proto::framework::v1::{answer, call};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::client::FrameworkServiceClient;

const OUTGOING: usize = 512;

/// Larger calls use unary RPCs, because they would delay others and an oversized one would end the
/// stream.
const MAX_CALL_BYTES: usize = 64 << 10;

/// The reply channels of unanswered calls, by call id.
#[derive(Debug, Default)]
struct PendingCalls {
    last_id: u64,
    replies: HashMap<u64, oneshot::Sender<answer::Response>>,
    /// The stream has ended.
    is_closed: bool,
}

/// The sender's end of a stream of calls.
#[derive(Debug)]
pub(crate) struct CallStream {
    outgoing: mpsc::Sender<fw::Call>,
    pending: Arc<Mutex<PendingCalls>>,
    reader: JoinHandle<()>,
}

impl Drop for CallStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl CallStream {
    /// Opens the stream.
    ///
    /// # Errors
    /// The master's error status.
    pub(crate) async fn open(
        mut client: FrameworkServiceClient<Channel>,
    ) -> Result<Self, Box<Status>> {
        let (outgoing, calls) = mpsc::channel(OUTGOING);
        let answers = client.calls(ReceiverStream::new(calls)).await?.into_inner();
        let pending = Arc::<Mutex<PendingCalls>>::default();
        let reader = mete_client::spawn(dispatch_answers(answers, Arc::clone(&pending)));
        Ok(Self {
            outgoing,
            pending,
            reader,
        })
    }

    /// Whether the stream is open and accepts a call of this size.
    pub(crate) fn accepts(&self, bytes: usize) -> bool {
        bytes <= MAX_CALL_BYTES && !self.pending.lock().is_closed
    }

    /// Sends a call and waits for its answer.
    ///
    /// # Errors
    /// The call's own status, or `UNAVAILABLE` if the stream ends and the outcome is unknown.
    pub(crate) async fn invoke(&self, request: call::Request) -> Result<answer::Response, Status> {
        let closed = || Status::unavailable("the call stream has ended");
        let permit = self.outgoing.reserve().await.map_err(|_| closed())?;
        let (reply, answer) = oneshot::channel();
        let id = {
            let mut pending = self.pending.lock();
            if pending.is_closed {
                return Err(closed());
            }
            pending.last_id += 1;
            let id = pending.last_id;
            pending.replies.insert(id, reply);
            id
        };
        permit.send(fw::Call {
            id,
            request: Some(request),
        });
        let response = answer.await.map_err(|_| closed())?;
        if let answer::Response::Status(status) = response {
            return Err(status_from(status));
        }
        Ok(response)
    }
}

/// Routes each answer to its caller until the stream ends.
async fn dispatch_answers(mut answers: Streaming<fw::Answer>, pending: Arc<Mutex<PendingCalls>>) {
    loop {
        match answers.message().await {
            Ok(Some(fw::Answer { id, response })) => {
                let reply = pending.lock().replies.remove(&id);
                // A response type from a newer release decodes as `None`. The caller sees a lost
                // reply.
                if let (Some(reply), Some(response)) = (reply, response) {
                    // The caller may have been cancelled.
                    let _ = reply.send(response);
                }
            }
            Ok(None) => break,
            Err(status) => {
                tracing::debug!(%status, "the call stream failed");
                break;
            }
        }
    }
    let mut pending = pending.lock();
    pending.is_closed = true;
    pending.replies.clear();
}

fn status_from(status: fw::CallStatus) -> Status {
    let code = i32::try_from(status.code).unwrap_or(-1);
    Status::with_details(tonic::Code::from_i32(code), status.message, status.details)
}
