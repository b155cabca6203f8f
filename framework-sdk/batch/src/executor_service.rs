//! The gRPC `ExecutorService`: accepts the streams of session executors and forwards their messages
//! to the event loop.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mete_proto::batch::v1 as wire;
use mete_proto::batch::v1::attach_request::What;
use mete_proto::batch::v1::executor_service_server::ExecutorService;
use mete_sdk::RunId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::job::run_id;
use crate::service::{self, Api};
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
        let mut words = request.into_inner();
        let first = tokio::time::timeout(HEARTBEAT_TIMEOUT, words.message()).await;
        let first =
            first.map_err(|_late| Status::deadline_exceeded("the executor sent no message"))??;
        let Some(What::Ready(ready)) = first.and_then(|first| first.what) else {
            return Err(Status::invalid_argument(
                "the first message must be `ready`",
            ));
        };
        let run = run_id(&ready.task, ready.attempt);
        let run = run.ok_or_else(|| Status::invalid_argument("ready.task: invalid task name"))?;
        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        let (line, told) = mpsc::channel(SEND_BUFFER);
        let (reply, answer) = oneshot::channel();
        let mut loading = ready.loading;
        let here = ExecutorEvent::Attached { ready, line, reply };
        self.say(&run, stream, here).await?;
        let answer = answer.await.map_err(|_closed| service::stopping())?;
        answer.map_err(|refused| service::status(&refused))?;
        let commands = self.shared.commands();
        tokio::spawn(async move {
            while let Ok(Ok(Some(word))) =
                tokio::time::timeout(HEARTBEAT_TIMEOUT, words.message()).await
            {
                let said = match word.what {
                    Some(What::Result(result)) => ExecutorEvent::Result(Box::new(result)),
                    Some(What::Heartbeat(beat)) if beat.loading != loading => {
                        loading = beat.loading;
                        ExecutorEvent::Loading(loading)
                    }
                    Some(What::Heartbeat(_) | What::Ready(_)) | None => continue,
                };
                let command = Command::Executor(run.clone(), stream, said);
                if commands.send(command).await.is_err() {
                    return;
                }
            }
            // This fails only if the loop has ended.
            drop(
                commands
                    .send(Command::Executor(run, stream, ExecutorEvent::Detached))
                    .await,
            );
        });
        let told = ReceiverStream::new(told).map(Ok);
        Ok(Response::new(Box::pin(told)))
    }
}

impl Executors {
    async fn say(&self, run: &RunId, stream: u64, said: ExecutorEvent) -> Result<(), Status> {
        let command = Command::Executor(run.clone(), stream, said);
        let sent = self.shared.commands().send(command).await;
        sent.map_err(|_closed| service::stopping())
    }
}
