//! Exec, attach, port forwarding and time limit changes for a running task.

use std::collections::BTreeMap;

use mete_model::{Code, Exit, RunId};
use mete_proto::convert::write_run;
use mete_proto::node::v1 as pb;
use mete_proto::node::v1::node_service_client::NodeServiceClient;
use mete_proto::types::v1::RunRef;
use prost::bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt, once};
use tonic::transport::Channel;

use super::NodeClient;
use crate::client::{Advice, advise};
use crate::error::{Error, Reason, Result};
use crate::wire;

/// Maximum chunks queued for the node.
pub(super) const MAX_QUEUED_CHUNKS: usize = 16;

pub(super) const MAX_CHUNK_BYTES: usize = 64 << 10;

/// The size of a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowSize {
    /// The width in characters.
    pub columns: u16,
    /// The height in lines.
    pub rows: u16,
}

/// A command to execute inside a running task, with the task's view of the system and its limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exec {
    /// The target container in a group; empty for the task itself.
    pub container: String,
    /// The program and its arguments, passed verbatim.
    pub command: Vec<String>,
    /// Environment variables that extend and override the task's.
    pub environment: BTreeMap<String, String>,
    /// Whether to keep stdin open. Otherwise the command's stdin is empty.
    pub stdin: bool,
    /// Allocates a pseudo-terminal of this size, which merges stderr into stdout.
    pub terminal: Option<WindowSize>,
}

/// An open exec or attach session. Dropping its output ends the session and the command that it
/// started, but never the task.
#[derive(Debug)]
pub struct Session {
    /// Sends input to the command or task.
    pub input: SessionInput,
    /// Receives its output.
    pub output: SessionOutput,
    /// Whether the command or task accepts input.
    pub takes_input: bool,
    /// Whether it runs on a terminal.
    pub is_terminal: bool,
}

/// The sending half of a session. Dropping it closes a command's stdin, but never a task's.
#[derive(Clone, Debug)]
pub struct SessionInput(mpsc::Sender<pb::SessionInput>);

/// The receiving half of a session.
#[derive(Debug)]
pub struct SessionOutput(tonic::Streaming<pb::SessionOutput>);

/// An output event of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionEvent {
    /// Written to standard output.
    Stdout(Vec<u8>),
    /// Written to standard error.
    Stderr(Vec<u8>),
    /// The session has ended. Always the last event.
    Ended {
        /// The exit status; `None` if the task itself ended or the status is unknown.
        exit: Option<Exit>,
        /// A human-readable reason.
        reason: String,
    },
}

impl SessionInput {
    /// Writes to stdin. Waits while the command is not reading.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the session has ended.
    pub async fn stdin(&self, bytes: &[u8]) -> Result<()> {
        for piece in bytes.chunks(MAX_CHUNK_BYTES) {
            let piece = piece.to_vec().into();
            self.send(pb::session_input::What::Stdin(piece)).await?;
        }
        Ok(())
    }

    /// Closes stdin, even that of an attached task.
    ///
    /// # Errors
    /// As [`SessionInput::stdin`].
    pub async fn end_stdin(&self) -> Result<()> {
        self.send(pb::session_input::What::EndOfStdin(true)).await
    }

    /// Resizes the terminal.
    ///
    /// # Errors
    /// As [`SessionInput::stdin`].
    pub async fn resize(&self, size: WindowSize) -> Result<()> {
        self.send(pb::session_input::What::Resize(window(size)))
            .await
    }

    /// Sends the signal with this number to the command.
    ///
    /// # Errors
    /// As [`SessionInput::stdin`].
    pub async fn signal(&self, number: u8) -> Result<()> {
        self.send(pb::session_input::What::Signal(number.into()))
            .await
    }

    async fn send(&self, what: pb::session_input::What) -> Result<()> {
        let input = pb::SessionInput { what: Some(what) };
        let sent = self.0.send(input).await;
        sent.map_err(|_over| {
            Error::Unavailable(Reason::new(Code::AlreadyTerminal, "the session has ended"))
        })
    }
}

impl SessionOutput {
    /// Returns the next event, or `None` after [`SessionEvent::Ended`].
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the connection to the node breaks, which ends the session.
    pub async fn next(&mut self) -> Result<Option<SessionEvent>> {
        loop {
            let message = self
                .0
                .message()
                .await
                .map_err(|status| node_error(&status))?;
            let Some(message) = message else {
                return Ok(None);
            };
            return Ok(Some(match message.what {
                Some(pb::session_output::What::Stdout(bytes)) => SessionEvent::Stdout(bytes.into()),
                Some(pb::session_output::What::Stderr(bytes)) => SessionEvent::Stderr(bytes.into()),
                Some(pb::session_output::What::End(end)) => SessionEvent::Ended {
                    exit: wire::exit_from(end.exit),
                    reason: end.reason,
                },
                // Skip message types from a newer agent.
                Some(pb::session_output::What::Begun(_)) | None => continue,
            }));
        }
    }
}

fn window(size: WindowSize) -> pb::WindowSize {
    pb::WindowSize {
        columns: size.columns.into(),
        rows: size.rows.into(),
    }
}

/// Converts the status of a failed node call.
pub(super) fn node_error(status: &tonic::Status) -> Error {
    if status.code() == tonic::Code::Unimplemented {
        let text = "the node's agent is an older release that does not support this call";
        return Error::Refused(Reason::new(Code::Unsupported, text));
    }
    match advise(status) {
        Advice::No(error) => error,
        Advice::Later { reason, .. } => Error::Unavailable(reason),
        Advice::Elsewhere(_) => {
            Error::Protocol("the agent answered with a leader redirect".to_owned())
        }
    }
}

impl NodeClient {
    pub(super) async fn channel(&self) -> Result<Channel> {
        self.dial.dial_node(&self.address).await.map_err(|error| {
            let text = format!("connect to {}: {error}", self.address);
            Error::Unavailable(Reason::new(Code::Unreachable, text))
        })
    }

    async fn client(&self) -> Result<NodeServiceClient<Channel>> {
        Ok(NodeServiceClient::new(self.channel().await?))
    }

    /// Changes a running task's time limit, measured from its start. Report the change to the
    /// masters with [`crate::Session::record_time_limit`].
    ///
    /// # Errors
    /// [`Error::Refused`] with `TIME_LIMIT` if the old limit has expired, `ALREADY_TERMINAL` if the
    /// task has ended, or `UNSUPPORTED` if an older release started it.
    pub async fn set_time_limit(
        &self,
        framework_id: &str,
        run: &RunId,
        limit: Option<std::time::Duration>,
    ) -> Result<()> {
        let request = pb::SetTimeLimitRequest {
            run: Some(reference(framework_id, run)),
            time_limit_ms: limit.map_or(0, |limit| crate::util::span(limit).0),
        };
        let answer = self.client().await?.set_time_limit(request).await;
        answer.map(drop).map_err(|status| node_error(&status))
    }

    /// Notes on the node that a task is about to be warned of its preemption. If it exits within
    /// `notice`, the status that the agent reports again after a restore is `EVICTED`.
    ///
    /// # Errors
    /// [`Error::Refused`] with `ALREADY_TERMINAL` if the task has ended, or `UNSUPPORTED` from an
    /// older agent.
    pub async fn note_warning(
        &self,
        framework_id: &str,
        run: &RunId,
        notice: std::time::Duration,
    ) -> Result<()> {
        let request = pb::NoteWarningRequest {
            run: Some(reference(framework_id, run)),
            notice_ms: crate::util::span(notice).0,
            is_requeue: false,
        };
        let answer = self.client().await?.note_warning(request).await;
        answer.map(drop).map_err(|status| node_error(&status))
    }

    /// Notes on the node that a task is about to be killed in order to run again.
    ///
    /// # Errors
    /// As for [`Self::note_warning`].
    pub async fn note_requeue(&self, framework_id: &str, run: &RunId) -> Result<()> {
        let request = pb::NoteWarningRequest {
            run: Some(reference(framework_id, run)),
            notice_ms: 0,
            is_requeue: true,
        };
        let answer = self.client().await?.note_warning(request).await;
        answer.map(drop).map_err(|status| node_error(&status))
    }

    /// Reports that a run's attached client has its log up to a [position](super::Logs::position), or
    /// with `None` that it reads no more.
    ///
    /// # Errors
    /// The node is unreachable, or does not have the run.
    pub async fn acknowledge_log(
        &self,
        framework_id: &str,
        run: &RunId,
        position: Option<Vec<u8>>,
    ) -> Result<()> {
        let request = pb::AcknowledgeLogRequest {
            run: Some(reference(framework_id, run)),
            detach: position.is_none(),
            position: position.unwrap_or_default().into(),
        };
        let answer = self.client().await?.acknowledge_log(request).await;
        answer.map(drop).map_err(|status| node_error(&status))
    }

    /// The job steps of a running task so far, with the present usage of those that run.
    ///
    /// # Errors
    /// [`Error::Refused`] with `ALREADY_TERMINAL` if the task has ended, or `UNSUPPORTED` if an
    /// older release started it.
    pub async fn steps(&self, framework_id: &str, run: &RunId) -> Result<mete_model::task::Steps> {
        let run = Some(reference(framework_id, run));
        let answer = self.client().await?.steps(pb::StepsRequest { run }).await;
        let steps = answer
            .map_err(|status| node_error(&status))?
            .into_inner()
            .steps;
        Ok(mete_proto::convert::read_steps(&steps.unwrap_or_default()))
    }

    /// Executes a command inside a running task.
    ///
    /// # Errors
    /// [`Error::Refused`] with `EXEC_FAILED` if it cannot be executed, or `ALREADY_TERMINAL` or
    /// `NOT_FOUND` if the task is not running. [`Error::Unavailable`] if a retry may succeed.
    pub async fn exec(&self, framework_id: &str, run: &RunId, exec: Exec) -> Result<Session> {
        let begin = pb::exec_request::What::Begin(pb::ExecBegin {
            run: Some(reference(framework_id, run)),
            container: exec.container,
            command: exec.command,
            environment: exec.environment,
            stdin: exec.stdin,
            terminal: exec.terminal.map(window),
        });
        let (input, inputs) = inputs(begin, pb::exec_request::What::Input);
        let requests = inputs.map(|what| pb::ExecRequest { what: Some(what) });
        let answer = self.client().await?.exec(requests).await;
        open(input, answer).await
    }

    /// Attaches to a task's input and output, or to those of `container` if that is not empty.
    /// Earlier output is not replayed.
    ///
    /// # Errors
    /// As [`NodeClient::exec`].
    pub async fn attach(
        &self,
        framework_id: &str,
        run: &RunId,
        container: &str,
    ) -> Result<Session> {
        let begin = pb::attach_request::What::Begin(pb::AttachBegin {
            run: Some(reference(framework_id, run)),
            container: container.to_owned(),
        });
        let (input, inputs) = inputs(begin, pb::attach_request::What::Input);
        let requests = inputs.map(|what| pb::AttachRequest { what: Some(what) });
        let answer = self.client().await?.attach(requests).await;
        open(input, answer).await
    }

    /// Connects to a TCP port on which a task listens. A broken connection is indistinguishable
    /// from one that the task closed.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UNREACHABLE` if nothing listens on the port; otherwise as
    /// [`NodeClient::exec`].
    pub async fn forward(
        &self,
        framework_id: &str,
        run: &RunId,
        port: u16,
    ) -> Result<DuplexStream> {
        let begin = pb::forward_request::What::Begin(pb::ForwardBegin {
            run: Some(reference(framework_id, run)),
            port: port.into(),
        });
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let data = ReceiverStream::new(receiver).map(pb::forward_request::What::Data);
        let inputs = once(begin).chain(data);
        let requests = inputs.map(|what| pb::ForwardRequest { what: Some(what) });
        let answer = self.client().await?.forward(requests).await;
        let outputs = answer.map_err(|status| node_error(&status))?.into_inner();
        let (theirs, ours) = duplex(MAX_CHUNK_BYTES);
        let (reading, writing) = split(ours);
        mete_client::spawn(async move {
            tokio::join!(
                copy_to_node(reading, sender),
                copy_from_node(outputs, writing)
            )
        });
        Ok(theirs)
    }
}

pub(super) fn reference(framework_id: &str, run: &RunId) -> RunRef {
    RunRef {
        framework_id: framework_id.to_owned(),
        run: Some(write_run(run)),
    }
}

/// A session's request stream: `begin`, followed by the input.
fn inputs<T: Send + 'static>(
    begin: T,
    input: fn(pb::SessionInput) -> T,
) -> (SessionInput, impl Stream<Item = T> + Send + 'static) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let inputs = ReceiverStream::new(receiver).map(input);
    (SessionInput(sender), once(begin).chain(inputs))
}

async fn open(
    input: SessionInput,
    answer: Result<tonic::Response<tonic::Streaming<pb::SessionOutput>>, tonic::Status>,
) -> Result<Session> {
    let answer = answer.map_err(|status| node_error(&status))?;
    let mut outputs = answer.into_inner();
    let first = outputs
        .message()
        .await
        .map_err(|status| node_error(&status))?;
    let Some(pb::session_output::What::Begun(begun)) = first.and_then(|first| first.what) else {
        return Err(Error::Protocol(
            "the agent did not confirm the start of the session".to_owned(),
        ));
    };
    Ok(Session {
        input,
        output: SessionOutput(outputs),
        takes_input: begun.stdin,
        is_terminal: begun.terminal,
    })
}

/// Runs until the local writer or the connection closes.
pub(super) async fn copy_to_node(mut from: ReadHalf<DuplexStream>, sender: mpsc::Sender<Bytes>) {
    let mut bytes = vec![0; MAX_CHUNK_BYTES];
    while let Ok(read @ 1..) = from.read(&mut bytes).await {
        let piece = bytes.get(..read).unwrap_or_default().to_vec();
        if sender.send(piece.into()).await.is_err() {
            return;
        }
    }
}

pub(super) async fn copy_from_node(
    mut outputs: tonic::Streaming<pb::ForwardOutput>,
    mut to: WriteHalf<DuplexStream>,
) {
    while let Ok(Some(output)) = outputs.message().await {
        match output.what {
            Some(pb::forward_output::What::Data(bytes)) => {
                if to.write_all(&bytes).await.is_err() {
                    return;
                }
            }
            Some(pb::forward_output::What::EndOfData(_)) => {
                // An error means that it is already closed.
                let _closed = to.shutdown().await;
            }
            Some(
                pb::forward_output::What::Begun(_)
                | pb::forward_output::What::Url(_)
                | pb::forward_output::What::End(_),
            )
            | None => {}
        }
    }
    let _closed = to.shutdown().await;
}
