//! Relays exec, attach and port forwarding between gRPC streams and a runtime.
//!
//! Short queues and gRPC flow control apply backpressure in both directions. A client that
//! disconnects ends its session, and every session ends with a reason.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mete_client::Caller;
use mete_client::security::{CREDENTIALS_VARIABLE, RUN_VARIABLE};
use mete_model::{Code, Exit};
use mete_proto::convert::write_exit;
use mete_proto::node::v1::{
    AttachRequest, ExecBegin, ExecRequest, ForwardOutput, ForwardRequest, SessionBegun, SessionEnd,
    SessionOutput, SetTimeLimitRequest, WindowSize, attach_request, exec_request, forward_output,
    forward_request, session_input, session_output,
};
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::access;
use super::node_api::NodeApi;
use super::refusal::{invalid_field, refuse};
use crate::runtime::session::{
    Exec, MAX_CHUNK_BYTES, MAX_CHUNKS, Pipe, Session, SessionError, SessionInput as Input,
    SessionOutput as Output, WindowSize as Size,
};
use crate::runtime::{RunName, Sessions};
use crate::task_dir::run_name;

/// The limit for all tasks together.
const MAX_SESSIONS: usize = 1_000;

const BEGIN_TIMEOUT: Duration = Duration::from_secs(30);

const MAX_LOGGED_LEN: usize = 500;

pub(crate) type SessionStream = Pin<Box<dyn Stream<Item = Result<SessionOutput, Status>> + Send>>;

pub(crate) type ForwardStream = Pin<Box<dyn Stream<Item = Result<ForwardOutput, Status>> + Send>>;

/// Opens sessions, up to the node's limit.
#[derive(Clone, Debug)]
pub(super) struct SessionRelay {
    sessions: Arc<dyn Sessions>,
    permits: Arc<Semaphore>,
}

impl From<SessionError> for Status {
    fn from(error: SessionError) -> Self {
        mete_client::with_cause(refuse(error.code, &error.detail), error.cause)
    }
}

/// A client message after the first, which can only be input.
trait Incoming {
    fn input(self) -> Option<session_input::What>;
}

impl Incoming for ExecRequest {
    fn input(self) -> Option<session_input::What> {
        match self.what {
            Some(exec_request::What::Input(input)) => input.what,
            Some(exec_request::What::Begin(_)) | None => None,
        }
    }
}

impl Incoming for AttachRequest {
    fn input(self) -> Option<session_input::What> {
        match self.what {
            Some(attach_request::What::Input(input)) => input.what,
            Some(attach_request::What::Begin(_)) | None => None,
        }
    }
}

pub(super) async fn first<T>(requests: &mut Streaming<T>) -> Result<T, Status> {
    let waited = timeout(BEGIN_TIMEOUT, requests.message()).await;
    let message = waited.unwrap_or_else(|_late| Ok(None))?;
    message.ok_or_else(no_begin)
}

pub(super) fn no_begin() -> Status {
    invalid_field("begin", "must be the first message of the call")
}

fn size(size: WindowSize) -> Size {
    let number = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    Size {
        columns: number(size.columns),
        rows: number(size.rows),
    }
}

/// Logs a session with the client's address. A secure agent also audits its identity.
fn note(what: &str, run: &RunName, from: Option<SocketAddr>, detail: &str) {
    let from = from.map_or_else(|| "unknown".to_owned(), |address| address.to_string());
    let detail: String = detail.chars().take(MAX_LOGGED_LEN).collect();
    tracing::info!(run = run.as_str(), from, detail, "{what}");
}

impl SessionRelay {
    pub(super) fn check_logs(&self, run: &RunName) -> Result<(), SessionError> {
        self.sessions.check_logs(run)
    }

    pub(super) fn new(sessions: Arc<dyn Sessions>) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_SESSIONS));
        Self { sessions, permits }
    }

    pub(super) fn enter(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        permit.map_err(|_full| {
            let detail =
                format!("this node has reached its limit of {MAX_SESSIONS} sessions; close one");
            refuse(Code::Busy, &detail)
        })
    }

    pub(super) async fn exec(
        &self,
        api: &NodeApi,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<SessionStream>, Status> {
        let caller = Caller::of(&request);
        let from = request.remote_addr();
        let mut requests = request.into_inner();
        let Some(exec_request::What::Begin(mut begin)) = first(&mut requests).await?.what else {
            return Err(no_begin());
        };
        if begin.command.first().is_none_or(String::is_empty) {
            return Err(invalid_field("begin.command", "must name a program"));
        }
        let run = run_name(&api.running(&caller, begin.run.clone()).await?.key);
        let permit = self.enter()?;
        let opened = SessionBegun {
            stdin: begin.stdin,
            terminal: begin.terminal.is_some(),
        };
        let command = if caller.rights().is_some() {
            begin.environment.remove(CREDENTIALS_VARIABLE);
            begin.environment.remove(RUN_VARIABLE);
            String::new()
        } else {
            begin.command.join(" ")
        };
        note("running a command in a task", &run, from, &command);
        let session = self.sessions.exec(&run, exec(begin)).await?;
        Ok(relay(requests, session, opened, true, permit))
    }

    pub(super) async fn attach(
        &self,
        api: &NodeApi,
        request: Request<Streaming<AttachRequest>>,
    ) -> Result<Response<SessionStream>, Status> {
        let caller = Caller::of(&request);
        let from = request.remote_addr();
        let mut requests = request.into_inner();
        let Some(attach_request::What::Begin(begin)) = first(&mut requests).await?.what else {
            return Err(no_begin());
        };
        let row = api.running(&caller, begin.run).await?;
        let permit = self.enter()?;
        let run = run_name(&row.key);
        let group = row.spec.containers.as_ref();
        let first = group.and_then(|group| group.containers.first());
        // Only the task itself has stdin; in a group that is the first container.
        let is_the_task = begin.container.is_empty()
            || first.is_some_and(|container| container.name == begin.container);
        let opened = SessionBegun {
            stdin: is_the_task && row.spec.stdin,
            terminal: is_the_task && row.spec.terminal,
        };
        note("attaching to a task", &run, from, &begin.container);
        let session = self.sessions.attach(&run, &begin.container).await?;
        Ok(relay(requests, session, opened, false, permit))
    }

    pub(super) async fn steps(
        &self,
        run: &crate::runtime::RunName,
    ) -> Result<mete_proto::types::v1::Steps, Status> {
        Ok(self.sessions.steps(run).await?)
    }

    pub(super) async fn set_time_limit(
        &self,
        api: &NodeApi,
        caller: &Caller,
        request: SetTimeLimitRequest,
    ) -> Result<(), Status> {
        let key = api.running(caller, request.run).await?.key;
        access::require_framework(caller, key.framework, "change a run's time limit")?;
        if caller.rights().is_some_and(|it| it.fixed_time_limits) {
            caller.require(
                mete_client::security::wire::Rank::Operator,
                "",
                "change a run's time limit under the site policy",
            )?;
        }
        let run = run_name(&key);
        let limit_ms = request.time_limit_ms;
        tracing::info!(%run, limit_ms, "changing the time limit of a task");
        Ok(self.sessions.set_time_limit(&run, limit_ms).await?)
    }

    pub(super) async fn forward(
        &self,
        api: &NodeApi,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<ForwardStream>, Status> {
        let caller = Caller::of(&request);
        let from = request.remote_addr();
        let mut requests = request.into_inner();
        let Some(forward_request::What::Begin(begin)) = first(&mut requests).await?.what else {
            return Err(no_begin());
        };
        let port = u16::try_from(begin.port).ok().filter(|port| *port != 0);
        let none = || invalid_field("begin.port", "must be a port from 1 to 65535");
        let port = port.ok_or_else(none)?;
        let run = run_name(&api.running(&caller, begin.run).await?.key);
        let permit = self.enter()?;
        note(
            "forwarding a connection to a task's port",
            &run,
            from,
            &port.to_string(),
        );
        let pipe = self.sessions.connect(&run, port).await?;
        let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
        let bytes = requests.map(|request| {
            Ok(match request?.what {
                Some(forward_request::What::Data(bytes)) => bytes,
                // Ignore messages of a newer release.
                Some(forward_request::What::Begin(_)) | None => Bytes::new(),
            })
        });
        mete_client::spawn(async move {
            let _permit = permit;
            relay_bytes(bytes, pipe, forward_output::What::Begun(true), sender).await;
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

fn exec(begin: ExecBegin) -> Exec {
    Exec {
        container: begin.container,
        command: begin.command,
        environment: begin.environment,
        stdin: begin.stdin,
        terminal: begin.terminal.map(size),
    }
}

/// Relays a session until it ends or the client disconnects. With `ends_input`, the end of the
/// request stream closes the command's stdin.
fn relay<T: Incoming + Send + 'static>(
    requests: Streaming<T>,
    session: Session,
    opened: SessionBegun,
    ends_input: bool,
    permit: OwnedSemaphorePermit,
) -> Response<SessionStream> {
    let (sender, receiver) = mpsc::channel(MAX_CHUNKS);
    mete_client::spawn(async move {
        let _permit = permit;
        let to_caller = relay_output(session.output, opened, &sender);
        let from_caller = take(requests, session.input, ends_input);
        tokio::select! {
            () = to_caller => {}
            () = from_caller => {}
            () = sender.closed() => {}
        }
    });
    Response::new(Box::pin(ReceiverStream::new(receiver)))
}

async fn relay_output(
    mut outputs: mpsc::Receiver<Output>,
    opened: SessionBegun,
    sender: &mpsc::Sender<Result<SessionOutput, Status>>,
) {
    let mut what = session_output::What::Begun(opened);
    loop {
        let is_last = matches!(what, session_output::What::End(_));
        let message = SessionOutput { what: Some(what) };
        if sender.send(Ok(message)).await.is_err() || is_last {
            return;
        }
        what = match outputs.recv().await {
            Some(Output::Stdout(bytes)) => session_output::What::Stdout(bytes),
            Some(Output::Stderr(bytes)) => session_output::What::Stderr(bytes),
            Some(Output::Ended(exit)) => session_output::What::End(end(exit)),
            None => session_output::What::End(end(None)),
        };
    }
}

fn end(exit: Option<Exit>) -> SessionEnd {
    let reason = match exit {
        Some(Exit::Code(code)) => format!("exit {code}"),
        Some(Exit::Signal(signal)) => format!("signal {signal}"),
        None => "exit status unknown: the task has ended, or its container runtime is unreachable"
            .to_owned(),
    };
    SessionEnd {
        exit: exit.map(write_exit),
        reason,
    }
}

/// Forwards the client's input. Returns when the client disconnects, not when it half-closes.
async fn take<T: Incoming>(
    mut requests: Streaming<T>,
    inputs: mpsc::Sender<Input>,
    ends_input: bool,
) {
    loop {
        let input = match requests.message().await {
            Ok(Some(request)) => match request.input() {
                Some(session_input::What::Stdin(bytes)) => Input::Stdin(bytes),
                Some(session_input::What::EndOfStdin(_)) => Input::EndOfStdin,
                Some(session_input::What::Resize(new)) => Input::Resize(size(new)),
                Some(session_input::What::Signal(number)) => {
                    Input::Signal(u8::try_from(number).unwrap_or(0))
                }
                // Ignore messages of a newer release.
                None => continue,
            },
            Ok(None) => break,
            Err(_gone) => return,
        };
        if inputs.send(input).await.is_err() {
            // The command has stopped reading, so stop reading from the client.
            std::future::pending::<()>().await;
        }
    }
    if ends_input {
        let _reads_no_more = inputs.send(Input::EndOfStdin).await;
    }
    std::future::pending::<()>().await;
}

pub(super) type Outputs = mpsc::Sender<Result<ForwardOutput, Status>>;

fn forwarded(what: forward_output::What) -> Result<ForwardOutput, Status> {
    Ok(ForwardOutput { what: Some(what) })
}

/// Relays one connection until both directions are closed.
pub(super) async fn relay_bytes(
    requests: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    pipe: Box<dyn Pipe>,
    opened: forward_output::What,
    sender: Outputs,
) {
    let (reading, writing) = tokio::io::split(pipe);
    let opened = forwarded(opened);
    if sender.send(opened).await.is_err() {
        return;
    }
    let both = async { tokio::try_join!(up(requests, writing), down(reading, &sender)) };
    let why = tokio::select! {
        both = both => both.err(),
        () = sender.closed() => return,
    };
    let why = why.unwrap_or_else(|| "closed by both sides".to_owned());
    let _left = sender.send(forwarded(forward_output::What::End(why))).await;
}

async fn up<W: AsyncWrite>(
    mut requests: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    mut to: WriteHalf<W>,
) -> Result<(), String> {
    loop {
        match requests.next().await {
            Some(Ok(bytes)) => {
                let written = to.write_all(&bytes).await;
                written.map_err(|error| format!("cannot write to the task: {error}"))?;
            }
            None | Some(Err(_)) => {
                // It may be closed already.
                let _closed = to.shutdown().await;
                return Ok(());
            }
        }
    }
}

async fn down<R: AsyncRead>(mut from: ReadHalf<R>, sender: &Outputs) -> Result<(), String> {
    let mut bytes = vec![0; MAX_CHUNK_BYTES];
    loop {
        let read = from.read(&mut bytes).await;
        let what = match read {
            Ok(0) => forward_output::What::EndOfData(true),
            Ok(read) => {
                let read = bytes.get(..read).unwrap_or_default();
                forward_output::What::Data(Bytes::copy_from_slice(read))
            }
            Err(error) => return Err(format!("the connection failed: {error}")),
        };
        let is_over = matches!(what, forward_output::What::EndOfData(_));
        if sender.send(forwarded(what)).await.is_err() || is_over {
            return Ok(());
        }
    }
}
