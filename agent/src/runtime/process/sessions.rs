//! The agent's side of exec, attach and port forwarding for the process runtime.
//!
//! The agent creates the pipes and the run's shim starts the command on them, so an exec's data
//! bypasses the shim. The shim reports progress on a control socket per session. If the agent
//! exits, the sockets close, which ends the command but never the task.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mete_model::cause::ErrorCause;
use mete_model::task::ExecFailure;
use mete_model::{Code, Exit};
use mete_proto::internal::v1::{
    ShimAttach, ShimExec, ShimRequest, ShimSession, ShimSessionEnd, ShimSessionEvent,
    ShimSessionRequest, ShimWindow, shim_request, shim_session, shim_session_end,
    shim_session_event, shim_session_request,
};
use mete_proto::types::v1::Steps;
use prost::bytes::Bytes;
use rustix::pipe::{PipeFlags, pipe_with};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::{ProcessRuntime, Shared};
use crate::runtime::frame::{self, Incoming};
use crate::runtime::leftovers::{RUN_VARIABLE, Search};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::session::{
    END_OF_TRANSMISSION, Exec, MAX_CHUNK_BYTES, MAX_CHUNKS, Opening, Pipe, Session, SessionError,
    SessionInput, SessionOutput, Sessions, WindowSize,
};
use crate::runtime::stage::Stage;
use crate::runtime::{RunName, listening, supervise};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// A shim drops a request if it is exiting, or too old to know it. If the run does not end within
/// this time, it is the latter.
const END_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Leftover processes may keep the output open, so after the command exits, reading stops at the
/// first pause of this length.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum bytes that are forwarded after the command exits.
const MAX_DRAIN_BYTES: usize = 4 << 20;
#[derive(Debug)]
pub(crate) struct Request {
    frame: Vec<u8>,
    descriptors: Vec<OwnedFd>,
    sent: oneshot::Sender<()>,
}

impl Request {
    /// Sends it on the agent's connection to the shim.
    pub(crate) async fn send(self, stream: &UnixStream) -> io::Result<()> {
        send(stream, &self.frame, &self.descriptors).await?;
        // The receiver may be gone.
        let _left = self.sent.send(());
        Ok(())
    }
}

/// Sends all bytes, with the descriptors on the first of them.
async fn send(stream: &UnixStream, bytes: &[u8], descriptors: &[OwnedFd]) -> io::Result<()> {
    let mut rest = bytes;
    let mut descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
    while !rest.is_empty() {
        let sent = stream.async_io(Interest::WRITABLE, || {
            frame::send_with(stream, rest, &descriptors)
        });
        rest = rest.get(sent.await?..).unwrap_or_default();
        descriptors.clear();
    }
    Ok(())
}

impl Sessions for ProcessRuntime {
    fn exec(&self, run: &RunName, exec: Exec) -> Opening<Session> {
        let mailbox = self.shared.mailboxes.get(run);
        Box::pin(async move {
            no_containers(&exec.container)?;
            let mailbox = mailbox.ok_or_else(not_found)?;
            timeout(OPEN_TIMEOUT, begin_exec(&mailbox, exec))
                .await
                .unwrap_or_else(|_| Err(late()))
        })
    }

    fn attach(&self, run: &RunName, container: &str) -> Opening<Session> {
        let mailbox = self.shared.mailboxes.get(run);
        let container = container.to_owned();
        Box::pin(async move {
            no_containers(&container)?;
            let mailbox = mailbox.ok_or_else(not_found)?;
            timeout(OPEN_TIMEOUT, begin_attach(&mailbox))
                .await
                .unwrap_or_else(|_| Err(late()))
        })
    }

    fn set_time_limit(&self, run: &RunName, limit_ms: u64) -> Opening<()> {
        let mailbox = self.shared.mailboxes.get(run);
        Box::pin(async move {
            let mailbox = mailbox.ok_or_else(over)?;
            let what = shim_session::What::TimeLimitMs(limit_ms);
            let answer = timeout(OPEN_TIMEOUT, request_session(&mailbox, what, Vec::new())).await;
            answer.map_err(|_late| late())?.map(drop)
        })
    }

    fn steps(&self, run: &RunName) -> Opening<Steps> {
        let mailbox = self.shared.mailboxes.get(run);
        let ask = async move {
            let (mailbox, what) = (mailbox.ok_or_else(over)?, shim_session::What::Steps(true));
            let (mut control, _) = request_session(&mailbox, what, Vec::new()).await?;
            match control.next().await.map_err(broken)?.and_then(|it| it.what) {
                Some(shim_session_event::What::Steps(steps)) => Ok(steps),
                Some(_) | None => Err(over()),
            }
        };
        Box::pin(async { timeout(OPEN_TIMEOUT, ask).await.map_err(|_late| late())? })
    }

    fn connect(&self, run: &RunName, port: u16) -> Opening<Box<dyn Pipe>> {
        let (shared, run) = (Arc::clone(&self.shared), run.clone());
        Box::pin(async move { connect(&shared, &run, port).await })
    }
}

fn no_containers(container: &str) -> Result<(), SessionError> {
    if container.is_empty() {
        return Ok(());
    }
    let text = format!("the task has no container '{container}': it runs as a plain process");
    Err(SessionError::new(Code::NotFound, text))
}

fn not_found() -> SessionError {
    SessionError::new(Code::NotFound, "the task does not run on this node")
}

/// Not `BUSY`, which clients retry: the command may already have started.
fn late() -> SessionError {
    let text = format!(
        "the task's shim did not answer within {} s; its node may be overloaded",
        OPEN_TIMEOUT.as_secs()
    );
    SessionError::new(Code::Unreachable, text)
}

fn broken(error: io::Error) -> SessionError {
    let text = format!("the agent cannot open the session: {error}");
    SessionError::new(Code::Busy, text)
}

/// Processes share the node's network, so this connects only to the task's own listeners.
async fn connect(
    shared: &Arc<Shared>,
    run: &RunName,
    port: u16,
) -> Result<Box<dyn Pipe>, SessionError> {
    shared.mailboxes.get(run).ok_or_else(not_found)?;
    let (inside, run) = (Arc::clone(shared), run.clone());
    let find_addresses = move || listening_at(&inside, &run, port);
    let found = tokio::task::spawn_blocking(find_addresses).await;
    let mut refused = None;
    for address in found.unwrap_or_default() {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                // Small messages of interactive protocols are not held back.
                let _slower = stream.set_nodelay(true);
                return Ok(Box::new(stream));
            }
            Ok(Err(error)) => {
                refused.get_or_insert(error.to_string());
            }
            Err(_late) => {
                refused.get_or_insert("the connection timed out".to_owned());
            }
        }
    }
    let why = refused.unwrap_or_else(|| "none of its processes listens on that port".to_owned());
    let text = format!("cannot connect to port {port} of the task: {why}");
    Err(SessionError::new(Code::Unreachable, text))
}

fn listening_at(shared: &Shared, run: &RunName, port: u16) -> Vec<SocketAddr> {
    let directory = shared.directory(run);
    let search = Search {
        procfs: &shared.procfs,
        isolation: &shared.isolation,
        run,
        cgroup: &supervise::cgroup(&directory),
        record: &directory.run_record().ok().flatten().unwrap_or_default(),
    };
    listening::addresses(
        &shared.procfs,
        &[std::process::id()],
        &search.processes(),
        port,
    )
}

fn pipe_pair() -> Result<(OwnedFd, OwnedFd), SessionError> {
    pipe_with(PipeFlags::CLOEXEC)
        .map_err(io::Error::from)
        .map_err(broken)
}

async fn begin_exec(mailbox: &Mailbox, exec: Exec) -> Result<Session, SessionError> {
    let (mut ends, mut peer_end) = (Ends::default(), Vec::new());
    if exec.terminal.is_none() {
        let (reading, writing) = pipe_pair()?;
        // Without a writer, stdin is empty.
        let writing = exec.stdin.then_some(writing);
        ends.input = writing.map(sender).transpose()?;
        ends.takes_input = true;
        let (stdout, to_stdout) = pipe_pair()?;
        let (stderr, to_stderr) = pipe_pair()?;
        ends.stdout = Some(receiver(stdout)?);
        ends.stderr = Some(receiver(stderr)?);
        peer_end.extend([reading, to_stdout, to_stderr]);
    }
    let mut environment = exec.environment;
    // By this mark the shim and later agents know what belongs to the run.
    environment.remove(RUN_VARIABLE);
    let what = shim_session::What::Exec(ShimExec {
        command: exec.command,
        environment,
        terminal: exec.terminal.map(window),
    });
    let (control, terminal) = request_session(mailbox, what, peer_end).await?;
    if let Some(terminal) = terminal {
        let output = terminal.try_clone().map_err(broken)?;
        ends.stdout = Some(receiver(output)?);
        ends.input = Some(sender(terminal)?);
        ends.takes_input = exec.stdin;
    }
    Ok(begin(control, ends))
}

async fn begin_attach(mailbox: &Mailbox) -> Result<Session, SessionError> {
    let (stdout, to_stdout) = pipe_pair()?;
    let (stderr, to_stderr) = pipe_pair()?;
    for writing in [&to_stdout, &to_stderr] {
        // The task never waits for an attached client, so enlarge the pipe for bursts if permitted.
        let _smaller = rustix::pipe::fcntl_setpipe_size(writing, 1 << 20);
        rustix::io::ioctl_fionbio(writing, true)
            .map_err(io::Error::from)
            .map_err(broken)?;
    }
    let what = shim_session::What::Attach(ShimAttach {});
    let (control, input) = request_session(mailbox, what, vec![to_stdout, to_stderr]).await?;
    let ends = Ends {
        input: input.map(sender).transpose()?,
        stdout: Some(receiver(stdout)?),
        stderr: Some(receiver(stderr)?),
        takes_input: true,
        is_the_tasks: true,
    };
    Ok(begin(control, ends))
}

fn window(size: WindowSize) -> ShimWindow {
    ShimWindow {
        columns: size.columns.into(),
        rows: size.rows.into(),
    }
}

/// Terminals are read and written as pipes are.
fn sender(end: OwnedFd) -> Result<pipe::Sender, SessionError> {
    rustix::io::ioctl_fionbio(&end, true)
        .map_err(io::Error::from)
        .and_then(|()| pipe::Sender::from_owned_fd_unchecked(end))
        .map_err(broken)
}

fn receiver(end: OwnedFd) -> Result<pipe::Receiver, SessionError> {
    rustix::io::ioctl_fionbio(&end, true)
        .map_err(io::Error::from)
        .and_then(|()| pipe::Receiver::from_owned_fd_unchecked(end))
        .map_err(broken)
}

/// Asks the shim to open a session. Returns its control socket and any descriptor that the shim
/// sent.
pub(super) async fn request_session(
    mailbox: &Mailbox,
    what: shim_session::What,
    streams: Vec<OwnedFd>,
) -> Result<(ControlSocket, Option<OwnedFd>), SessionError> {
    let (own, peer_end) = UnixStream::pair().map_err(broken)?;
    let peer_end = peer_end.into_std().map_err(broken)?;
    let mut descriptors = vec![OwnedFd::from(peer_end)];
    descriptors.extend(streams);
    let request = ShimRequest {
        what: Some(shim_request::What::Session(ShimSession {
            descriptors: u32::try_from(descriptors.len()).unwrap_or(u32::MAX),
            what: Some(what),
        })),
    };
    let frame = frame::encode(&request).map_err(|error| {
        let text = format!("the command and its environment are too long: {error}");
        SessionError {
            cause: Some(ErrorCause::Exec(ExecFailure::NotExecutable)),
            ..SessionError::new(Code::ExecFailed, text)
        }
    })?;
    let (sent, was_sent) = oneshot::channel();
    let request = Request {
        frame,
        descriptors,
        sent,
    };
    let busy = || {
        let text = "the task's shim is temporarily unreachable; try again in a moment";
        SessionError::new(Code::Busy, text)
    };
    mailbox.request_session(request).map_err(|_full| busy())?;
    let reply = async {
        was_sent.await.map_err(|_lost| busy())?;
        answer(own).await
    };
    tokio::select! {
        biased;
        reply = reply => reply,
        () = mailbox.ended() => Err(over()),
    }
}

/// Waits for the shim to accept or refuse the session.
async fn answer(stream: UnixStream) -> Result<(ControlSocket, Option<OwnedFd>), SessionError> {
    let mut control = ControlSocket {
        stream: Arc::new(stream),
        incoming: Incoming::default(),
        descriptors: VecDeque::new(),
    };
    let mut has_replied = false;
    loop {
        match control.next().await {
            Ok(Some(event)) => match event.what {
                Some(shim_session_event::What::Started(_)) => {
                    let descriptors = control.descriptors.pop_front();
                    return Ok((control, descriptors));
                }
                Some(shim_session_event::What::Refused(refusal)) => {
                    let code = refusal.code.parse().unwrap_or(Code::Internal);
                    let failure = refusal
                        .failure
                        .map(|it| Stage::from(it.stage).exec_failure(it.errno, &it.text));
                    return Err(SessionError {
                        cause: failure.map(ErrorCause::Exec),
                        ..SessionError::new(code, refusal.text)
                    });
                }
                Some(shim_session_event::What::Ended(_)) => return Err(over()),
                Some(_) | None => has_replied = true,
            },
            Ok(None) if has_replied => return Err(over()),
            Ok(None) => {
                sleep(END_TIMEOUT).await;
                let text = "the task is ending, or was started by a release without sessions; \
                            restart the task to use sessions";
                return Err(SessionError::new(Code::Unsupported, text));
            }
            Err(error) => {
                let text = format!("cannot decode the reply of the task's shim: {error}");
                return Err(SessionError::new(Code::Unreachable, text));
            }
        }
    }
}

fn over() -> SessionError {
    SessionError::new(Code::AlreadyTerminal, "the task has just ended")
}

#[derive(Debug)]
pub(super) struct ControlSocket {
    stream: Arc<UnixStream>,
    incoming: Incoming,
    descriptors: VecDeque<OwnedFd>,
}

impl ControlSocket {
    /// The next event; `None` when the shim has closed it.
    async fn next(&mut self) -> io::Result<Option<ShimSessionEvent>> {
        loop {
            if let Some(event) = self.incoming.take()? {
                return Ok(Some(event));
            }
            let (mut bytes, descriptors) = ([0_u8; 1024], &mut self.descriptors);
            let stream = &self.stream;
            let read = stream.async_io(Interest::READABLE, || {
                frame::receive(stream, &mut bytes, descriptors)
            });
            let read = read.await?;
            if read == 0 {
                return Ok(None);
            }
            self.incoming.push(bytes.get(..read).unwrap_or_default());
        }
    }
}

/// The agent's ends of what a command, or the task itself, reads and writes.
#[derive(Debug, Default)]
struct Ends {
    input: Option<pipe::Sender>,
    /// If false, `input` is a terminal that is used only for resizing.
    takes_input: bool,
    stdout: Option<pipe::Receiver>,
    stderr: Option<pipe::Receiver>,
    /// They are the task's own.
    is_the_tasks: bool,
}

/// Forwards bytes both ways until the session ends or the client leaves.
fn begin(control: ControlSocket, ends: Ends) -> Session {
    let (input, inputs) = mpsc::channel(MAX_CHUNKS);
    let (outputs, output) = mpsc::channel(MAX_CHUNKS);
    let to_command = InputRelay {
        control: Arc::clone(&control.stream),
        input: ends.input,
        takes_input: ends.takes_input,
        is_the_tasks: ends.is_the_tasks,
    };
    let from_command = OutputRelay {
        control,
        streams: [ends.stdout, ends.stderr],
        buffers: [vec![0; MAX_CHUNK_BYTES], vec![0; MAX_CHUNK_BYTES]],
        output: outputs,
    };
    mete_client::spawn(async move {
        let fed = async {
            to_command.run(inputs).await;
            // The output goes on.
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = from_command.run() => {}
            () = fed => {}
        }
    });
    Session { input, output }
}

struct InputRelay {
    control: Arc<UnixStream>,
    input: Option<pipe::Sender>,
    takes_input: bool,
    is_the_tasks: bool,
}

impl InputRelay {
    /// Ends when nothing more comes, or the command reads no more.
    async fn run(mut self, mut inputs: mpsc::Receiver<SessionInput>) {
        while let Some(input) = inputs.recv().await {
            let passed_on = match input {
                SessionInput::Stdin(bytes) => match &mut self.input {
                    Some(to) if self.takes_input => to.write_all(&bytes).await,
                    Some(_) | None => Ok(()),
                },
                SessionInput::EndOfStdin => self.end_input().await,
                SessionInput::Resize(size) => {
                    if let Some(terminal) = &self.input {
                        // This fails if it is not a terminal.
                        let _no_terminal = rustix::termios::tcsetwinsize(terminal, winsize(size));
                    }
                    Ok(())
                }
                SessionInput::Signal(number) => {
                    let what = shim_session_request::What::Signal(number.into());
                    self.send_request(what).await
                }
            };
            if passed_on.is_err() {
                return;
            }
        }
    }

    async fn end_input(&mut self) -> io::Result<()> {
        let is_terminal = self.input.as_ref().is_some_and(rustix::termios::isatty);
        if !is_terminal {
            self.input = None;
        }
        if self.is_the_tasks {
            // The shim holds the last write end.
            let what = shim_session_request::What::EndOfInput(true);
            return self.send_request(what).await;
        }
        match &mut self.input {
            Some(terminal) if std::mem::take(&mut self.takes_input) => {
                terminal.write_all(&[END_OF_TRANSMISSION]).await
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn send_request(&self, what: shim_session_request::What) -> io::Result<()> {
        let bytes = frame::encode(&ShimSessionRequest { what: Some(what) })?;
        send(&self.control, &bytes, &[]).await
    }
}

fn winsize(size: WindowSize) -> rustix::termios::Winsize {
    rustix::termios::Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

struct OutputRelay {
    control: ControlSocket,
    streams: [Option<pipe::Receiver>; 2],
    buffers: [Vec<u8>; 2],
    output: mpsc::Sender<SessionOutput>,
}

/// Reads from a stream; never completes if the stream is closed.
async fn read(from: &mut Option<pipe::Receiver>, into: &mut [u8]) -> usize {
    match from {
        // Reading a terminal fails once its other side is closed.
        Some(from) => from.read(into).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

impl OutputRelay {
    async fn run(mut self) {
        let exit = loop {
            let [stdout, stderr] = &mut self.streams;
            let [first, second] = &mut self.buffers;
            let (at, size) = tokio::select! {
                event = self.control.next() => match event {
                    Ok(Some(event)) => match event.what {
                        Some(shim_session_event::What::Ended(end)) => break exit(end),
                        Some(_) | None => continue,
                    },
                    // The shim is gone, and the command with it.
                    Ok(None) | Err(_) => break None,
                },
                size = read(stdout, first) => (0, size),
                size = read(stderr, second) => (1, size),
                () = self.output.closed() => return,
            };
            if !self.forward(at, size).await {
                return;
            }
        };
        let mut left = MAX_DRAIN_BYTES;
        while left > 0 && self.streams.iter().any(Option::is_some) {
            let [stdout, stderr] = &mut self.streams;
            let [first, second] = &mut self.buffers;
            let next = timeout(DRAIN_TIMEOUT, async {
                tokio::select! {
                    size = read(stdout, first) => (0, size),
                    size = read(stderr, second) => (1, size),
                }
            });
            let Ok((at, size)) = next.await else { break };
            left = left.saturating_sub(size);
            if !self.forward(at, size).await {
                return;
            }
        }
        let _left = self.output.send(SessionOutput::Ended(exit)).await;
    }

    /// Forwards what was read from a stream, or closes it. Returns false if the client is gone.
    async fn forward(&mut self, at: usize, size: usize) -> bool {
        let read = self.buffers.get(at).and_then(|buffer| buffer.get(..size));
        let bytes = Bytes::copy_from_slice(read.unwrap_or_default());
        if bytes.is_empty() {
            if let Some(stream) = self.streams.get_mut(at) {
                *stream = None;
            }
            return true;
        }
        let output = match at {
            0 => SessionOutput::Stdout(bytes),
            _ => SessionOutput::Stderr(bytes),
        };
        self.output.send(output).await.is_ok()
    }
}

fn exit(end: ShimSessionEnd) -> Option<Exit> {
    let number = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
    end.how.map(|how| match how {
        shim_session_end::How::Code(code) => Exit::Code(number(code)),
        shim_session_end::How::Signal(signal) => Exit::Signal(number(signal)),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// A shim that predates sessions reads the bytes, which closes the descriptors, and ignores the
    /// unknown request.
    #[tokio::test]
    async fn old_shim_fails_session_promptly() {
        let mailbox = Arc::new(Mailbox::default());
        let (agent, shim) = UnixStream::pair().expect("sockets");
        let mut shim = shim.into_std().expect("a socket");
        shim.set_nonblocking(false).expect("a socket");
        let opening = {
            let mailbox = Arc::clone(&mailbox);
            let exec = Exec {
                command: vec!["true".to_owned()],
                ..Exec::default()
            };
            tokio::spawn(async move { begin_exec(&mailbox, exec).await })
        };
        mailbox.changed().await;
        for request in mailbox.take().sessions {
            request.send(&agent).await.expect("sent");
        }
        let reading = tokio::task::spawn_blocking(move || shim.read(&mut [0; 4096]).map(|_| shim));
        let _shim = reading.await.expect("no panic").expect("it lives on");

        let refused = timeout(OPEN_TIMEOUT, opening)
            .await
            .expect("no wait")
            .expect("no panic");

        assert_eq!(refused.expect_err("refused").code, Code::Unsupported);
    }
}
