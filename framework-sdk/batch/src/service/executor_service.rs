//! The gRPC `ExecutorService`: accepts the streams of session executors and forwards their messages
//! to the event loop.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mete_client::Caller;
use mete_proto::batch::v1 as wire;
use mete_proto::batch::v1::attach_request::What;
use mete_proto::batch::v1::executor_service_server::ExecutorService;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::job::run_id;
use crate::refused;
use crate::service::Api;
use crate::shared::{Command, ExecutorEvent, Shared};

/// A stream that is silent for this long is closed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Outgoing messages buffered per executor. One that stops reading is disconnected.
const SEND_BUFFER: usize = 64;

#[derive(Debug)]
pub(crate) struct Executors {
    api: Api,
    shared: Arc<Shared>,
    /// Numbers the streams, so that the end of an old one is not mistaken for that of its
    /// successor.
    streams: AtomicU64,
}

impl Executors {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let api = Api::new(Arc::clone(&shared));
        Self {
            api,
            shared,
            streams: AtomicU64::new(1),
        }
    }
}

#[tonic::async_trait]
impl ExecutorService for Executors {
    type AttachStream = Pin<Box<dyn Stream<Item = Result<wire::AttachResponse, Status>> + Send>>;

    async fn attach(
        &self,
        request: Request<Streaming<wire::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        self.api.loaded().await?;
        let caller = Caller::of(&request);
        let mut incoming = request.into_inner();
        let first = tokio::time::timeout(HEARTBEAT_TIMEOUT, incoming.message()).await;
        let first =
            first.map_err(|_late| Status::deadline_exceeded("the executor sent no message"))??;
        let Some(What::Ready(ready)) = first.and_then(|first| first.what) else {
            return Err(Status::invalid_argument(
                "the first message must be `ready`",
            ));
        };
        let run = run_id(&ready.task, ready.attempt);
        let run = run.ok_or_else(|| Status::invalid_argument("ready.task: invalid task name"))?;
        let own = format!("{}/{run}", self.shared.framework());
        if caller.rights().is_some_and(|rights| rights.run != own) {
            return Err(caller.deny(&format!("attach as {run}"), "it is another task"));
        }
        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        let (line, outgoing) = mpsc::channel(SEND_BUFFER);
        let (reply, answer) = oneshot::channel();
        let mut loading = ready.loading;
        let attached = ExecutorEvent::Attached { ready, line, reply };
        let commands = self.shared.commands();
        let sent = commands
            .send(Command::Executor(run.clone(), stream, attached))
            .await;
        sent.map_err(|_closed| refused::stopping())?;
        answer.await.map_err(|_closed| refused::stopping())??;
        mete_client::spawn(async move {
            while let Ok(Ok(Some(message))) =
                tokio::time::timeout(HEARTBEAT_TIMEOUT, incoming.message()).await
            {
                let event = match message.what {
                    Some(What::Result(result)) => ExecutorEvent::Result(Box::new(result)),
                    Some(What::Heartbeat(beat)) if beat.loading != loading => {
                        loading = beat.loading;
                        ExecutorEvent::Loading(loading)
                    }
                    Some(What::Heartbeat(_) | What::Ready(_)) | None => continue,
                };
                let command = Command::Executor(run.clone(), stream, event);
                if commands.send(command).await.is_err() {
                    return;
                }
            }
            let detached = Command::Executor(run, stream, ExecutorEvent::Detached);
            let _loop_ended = commands.send(detached).await;
        });
        let outgoing = ReceiverStream::new(outgoing).map(Ok);
        Ok(Response::new(Box::pin(outgoing)))
    }
}
