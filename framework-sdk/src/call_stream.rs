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

/// Who waits for which answer.
#[derive(Debug, Default)]
struct Waiting {
    last_id: u64,
    replies: HashMap<u64, oneshot::Sender<answer::Response>>,
    /// No more answers come.
    is_over: bool,
}

/// The sender's end of a stream of calls.
#[derive(Debug)]
pub(crate) struct CallStream {
    outgoing: mpsc::Sender<fw::Call>,
    waiting: Arc<Mutex<Waiting>>,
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
    /// What the master says.
    pub(crate) async fn open(
        mut client: FrameworkServiceClient<Channel>,
    ) -> Result<Self, Box<Status>> {
        let (outgoing, calls) = mpsc::channel(OUTGOING);
        let answers = client.calls(ReceiverStream::new(calls)).await?.into_inner();
        let waiting = Arc::<Mutex<Waiting>>::default();
        let reader = tokio::spawn(hand_out(answers, Arc::clone(&waiting)));
        Ok(Self {
            outgoing,
            waiting,
            reader,
        })
    }

    /// Whether the stream takes a call of so many bytes.
    pub(crate) fn takes(&self, bytes: usize) -> bool {
        bytes <= MAX_CALL_BYTES && !self.waiting.lock().is_over
    }

    /// Sends a call and waits for its answer.
    ///
    /// # Errors
    /// The call's own status; `UNAVAILABLE` when the stream ends first, and nobody can tell.
    pub(crate) async fn ask(&self, request: call::Request) -> Result<answer::Response, Status> {
        let over = || Status::unavailable("the call stream has ended");
        let place = self.outgoing.reserve().await.map_err(|_| over())?;
        let (reply, answer) = oneshot::channel();
        let id = {
            let mut waiting = self.waiting.lock();
            if waiting.is_over {
                return Err(over());
            }
            waiting.last_id += 1;
            let id = waiting.last_id;
            waiting.replies.insert(id, reply);
            id
        };
        place.send(fw::Call {
            id,
            request: Some(request),
        });
        let answered = answer.await.map_err(|_| over())?;
        if let answer::Response::Status(status) = answered {
            return Err(status_from(status));
        }
        Ok(answered)
    }
}

/// Gives each answer to whoever waits for it, until the stream ends.
async fn hand_out(mut answers: Streaming<fw::Answer>, waiting: Arc<Mutex<Waiting>>) {
    loop {
        match answers.message().await {
            Ok(Some(fw::Answer { id, response })) => {
                let reply = waiting.lock().replies.remove(&id);
                // An answer of a newer release is none: who waits is told that it is lost.
                if let (Some(reply), Some(response)) = (reply, response) {
                    // Whoever asked may have given up.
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
    let mut waiting = waiting.lock();
    waiting.is_over = true;
    waiting.replies.clear();
}

fn status_from(status: fw::CallStatus) -> Status {
    let code = i32::try_from(status.code).unwrap_or(-1);
    Status::with_details(tonic::Code::from_i32(code), status.message, status.details)
}
