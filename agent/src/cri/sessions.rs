//! Exec, attach and port connections for running containers.
//!
//! The runtime starts an exec command and carries its streams, but can neither signal it nor kill
//! it when the client leaves. The agent finds the command's process and does both itself.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use mete_model::{Code, Exit};
use prost::bytes::Bytes;
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::api::{AttachRequest, ExecRequest};
use super::client::{Client, CriError};
use super::processes::{HeldProcess, Process, Processes};
use super::record::{pod_cgroup, shares_processes};

use super::runtime::{CriRuntime, Shared};
use super::spdy::{self, Frame, Incoming, Outgoing};
use crate::runtime::session::{
    END_OF_TRANSMISSION, Exec, MAX_CHUNK_BYTES, MAX_CHUNKS, Opening, Pipe, Session, SessionError,
    SessionInput, SessionOutput, Sessions, WindowSize,
};
use crate::runtime::{RunName, listening};

/// The Kubernetes remote command protocol, in the version that reports exit codes.
const PROTOCOL: &str = "v4.channel.k8s.io";
/// Timeout for a command to start or fail.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Poll interval while a command starts.
const START_POLL: Duration = Duration::from_millis(5);
/// Interval between checks that a silent command is still alive.
const EXIT_POLL: Duration = Duration::from_millis(200);
/// Timeout for the last output of an exited command. Its children may keep the streams open, and
/// containerd does not report the exit of a command that left much input unread.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_PINGS: usize = 4;

/// The container of a session.
pub(super) struct SessionTarget {
    pub(super) id: String,
    pub(super) processes: Processes,
    has_stdin: bool,
    is_terminal: bool,
}

impl Sessions for CriRuntime {
    fn exec(&self, run: &RunName, exec: Exec) -> Opening<Session> {
        let (shared, run) = (Arc::clone(self.shared()), run.clone());
        Box::pin(async move {
            let (client, target) = find(&shared, &run, &exec.container).await?;
            let guard = shared.exec_locks.take(&target.id).await;
            // Spawned, so that a cancelled caller drops a complete session, which kills the
            // command.
            let started = mete_client::spawn(async move {
                let _guard = guard;
                begin_command(client, target, exec).await
            });
            match started.await {
                Ok(started) => started,
                Err(stopping) => Err(broken(io::Error::other(stopping))),
            }
        })
    }

    fn attach(&self, run: &RunName, container: &str) -> Opening<Session> {
        let (shared, run) = (Arc::clone(self.shared()), run.clone());
        let container = container.to_owned();
        Box::pin(async move {
            let (client, target) = find(&shared, &run, &container).await?;
            let request = AttachRequest {
                container_id: target.id.clone(),
                stdin: target.has_stdin,
                tty: target.is_terminal,
                stdout: true,
                stderr: !target.is_terminal,
            };
            let url = client.attach(request).await.map_err(refused)?;
            let wants = (target.has_stdin, target.is_terminal);
            let mut line = Streams::open(&url, wants).await.map_err(broken)?;
            // With the end of a terminal's input the runtime would end this session.
            line.writer.has_endless_input = target.is_terminal;
            let (session, ends) = session();
            let main = shared.blocking(move || target.processes.main()).await;
            mete_client::spawn(line.relay(ends, Peer::Task(main.flatten())));
            Ok(session)
        })
    }

    fn set_time_limit(&self, run: &RunName, limit_ms: u64) -> Opening<()> {
        let (shared, run) = (Arc::clone(self.shared()), run.clone());
        Box::pin(super::time_limit::set(shared, run, limit_ms))
    }

    fn connect(&self, run: &RunName, port: u16) -> Opening<Box<dyn Pipe>> {
        let (shared, run) = (Arc::clone(self.shared()), run.clone());
        Box::pin(async move {
            let record = shared.record(&run);
            let inside = Arc::clone(&shared);
            let find_addresses = move || {
                let spec = record.spec().ok()?;
                let pids = inside.isolation.processes(&pod_cgroup(&spec).0.cgroup);
                let pids = pids.ok().flatten()?;
                let addresses = listening::addresses("/proc".as_ref(), pids.get(..1)?, &pids, port);
                Some((*pids.first()?, addresses))
            };
            let Some(Some((member, addresses))) = shared.blocking(find_addresses).await else {
                return Err(SessionError::new(
                    Code::AlreadyTerminal,
                    format!("run {run} has no process on this node; see `mete task show`"),
                ));
            };
            let stream = connect_from(member, addresses).await.map_err(|error| {
                let detail = format!("cannot connect to port {port} of the task: {error}");
                SessionError::new(Code::Unreachable, detail)
            })?;
            let pipe: Box<dyn Pipe> = Box::new(stream);
            Ok(pipe)
        })
    }
}

/// Finds a created container by name; an empty name means the task's.
pub(super) async fn find(
    shared: &Arc<Shared>,
    run: &RunName,
    name: &str,
) -> Result<(Client, SessionTarget), SessionError> {
    let record = shared.record(run);
    let read = move || (record.spec(), record.progress(), record.end());
    let (Some((Ok(spec), Ok(progress), Ok(end))), Some(client)) =
        (shared.blocking(read).await, shared.client.clone())
    else {
        let detail = format!("run {run} has no containers on this node");
        return Err(SessionError::new(Code::NotFound, detail));
    };
    if end.is_some() {
        let detail = format!("run {run} has ended; its output is in its log");
        return Err(SessionError::new(Code::AlreadyTerminal, detail));
    }
    let all = || {
        let own = spec.init.iter().chain(&spec.containers);
        own.chain(&spec.guests)
    };
    let step = match name {
        "" => spec.containers.first(),
        name => all().find(|step| step.name == name),
    };
    let Some(step) = step else {
        let all = all();
        let names: Vec<&str> = all.map(|step| step.name.as_str()).collect();
        let detail = format!(
            "run {run} has no container {name}; it has {}",
            names.join(", ")
        );
        return Err(SessionError::new(Code::NotFound, detail));
    };
    let Some(created) = progress
        .begun
        .iter()
        .find(|created| created.name == step.name)
    else {
        let detail = format!(
            "container {} of run {run} has not started; try again",
            step.name
        );
        return Err(SessionError::new(Code::NotFound, detail));
    };
    let config = <super::api::ContainerConfig as prost::Message>::decode(step.config.clone());
    let config = config.unwrap_or_default();
    let target = SessionTarget {
        id: created.id.clone(),
        processes: Processes::of(&pod_cgroup(&spec).0, &created.id, shares_processes(&spec)),
        has_stdin: config.stdin,
        is_terminal: config.tty,
    };
    Ok((client, target))
}

async fn begin_command(
    client: Client,
    target: SessionTarget,
    exec: Exec,
) -> Result<Session, SessionError> {
    // CRI's exec takes no variables, so use the image's `env`.
    let mut cmd = Vec::new();
    if !exec.environment.is_empty() {
        cmd.push("env".to_owned());
        let pairs = exec.environment.iter();
        cmd.extend(pairs.map(|(name, value)| format!("{name}={value}")));
    }
    cmd.extend(exec.command);
    let is_terminal = exec.terminal.is_some();
    let request = ExecRequest {
        container_id: target.id.clone(),
        cmd,
        tty: is_terminal,
        stdin: exec.stdin,
        stdout: true,
        stderr: !is_terminal,
    };
    let before = target.processes.commands();
    let url = client.exec(request).await.map_err(refused)?;
    let line = Streams::open(&url, (exec.stdin, is_terminal)).await;
    let mut line = line.map_err(broken)?;
    if let Some(size) = exec.terminal {
        line.writer.resize(size).await.map_err(broken)?;
    }
    let mut until = Instant::now() + START_TIMEOUT;
    let mut process: Option<HeldProcess> = None;
    while line.reader.verdict().is_none() && Instant::now() < until {
        // Open the handle during its setup, because it may exit before the next poll.
        if process.is_none() {
            let mut now = target.processes.commands().into_iter();
            let new = now.find(|process| !before.contains(process));
            process = new.and_then(Process::hold);
        }
        match &process {
            Some(process) if process.is_set_up() => break,
            // Its frames show whether it ran.
            Some(process) if !process.is_alive() => {
                until = until.min(Instant::now() + DRAIN_TIMEOUT)
            }
            Some(_) | None => {}
        }
        match timeout(START_POLL, line.buffer_frame()).await {
            Ok(Ok(true)) | Err(_) => {}
            Ok(Ok(false) | Err(_)) => break,
        }
    }
    if let Some(ExecResult::CriError(why)) = line.reader.verdict() {
        return Err(SessionError::new(Code::ExecFailed, why));
    }
    let (session, ends) = session();
    mete_client::spawn(line.relay(ends, Peer::Command(process)));
    Ok(session)
}

pub(super) fn refused(failed: CriError) -> SessionError {
    let code = if failed.is_unavailable() {
        Code::PrepareFailed
    } else {
        Code::AlreadyTerminal
    };
    SessionError::new(code, format!("CRI call failed: {failed}"))
}

pub(super) fn broken(error: io::Error) -> SessionError {
    let detail = format!("cannot open a stream to the container runtime: {error}; see its log");
    SessionError::new(Code::PrepareFailed, detail)
}

type Ends = (mpsc::Receiver<SessionInput>, mpsc::Sender<SessionOutput>);

fn session() -> (Session, Ends) {
    let (input, from_client) = mpsc::channel(MAX_CHUNKS);
    let (to_client, output) = mpsc::channel(MAX_CHUNKS);
    (Session { input, output }, (from_client, to_client))
}

/// A command's result, from the error stream.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ExecResult {
    Exit(u8),
    CriError(String),
}

/// The process behind a session, if it was found.
enum Peer {
    /// An exec command, which is killed when the session ends.
    Command(Option<HeldProcess>),
    /// The container's main process, which outlives the session.
    Task(Option<HeldProcess>),
}

impl Peer {
    fn process(&self) -> Option<&HeldProcess> {
        let (Self::Command(process) | Self::Task(process)) = self;
        process.as_ref()
    }
}

/// The streams of one session. Both directions run concurrently, since a peer that is blocked on
/// writing does not read.
struct Streams {
    reader: Reader,
    writer: Writer,
    /// Output that arrived before the session was returned.
    early: Vec<SessionOutput>,
}

/// The receiving half.
struct Reader {
    incoming: Incoming,
    errors: u32,
    stdout: u32,
    /// Streams of output that have not ended.
    open: u32,
    /// The bytes of the error stream so far.
    error_bytes: Vec<u8>,
}

/// The sending half.
struct Writer {
    outgoing: Outgoing,
    stdin: Option<u32>,
    sizes: Option<u32>,
    /// The end of the input is not passed on.
    has_endless_input: bool,
    /// The last input did not end a line.
    is_mid_line: bool,
}

enum Received {
    Output(SessionOutput),
    Ping(Bytes),
    Nothing,
}

impl Streams {
    /// [`Streams::open_without_timeout`] with a timeout.
    async fn open(url: &str, wants: (bool, bool)) -> io::Result<Self> {
        match timeout(CONNECT_TIMEOUT, Self::open_without_timeout(url, wants)).await {
            Ok(opened) => opened,
            Err(late) => Err(io::Error::new(io::ErrorKind::TimedOut, late)),
        }
    }

    async fn open_without_timeout(
        url: &str,
        (has_stdin, is_terminal): (bool, bool),
    ) -> io::Result<Self> {
        let (incoming, mut outgoing) = spdy::open(url, PROTOCOL).await?;
        let errors = outgoing.begin(&[("streamtype", "error")]).await?;
        let mut begin = async |kind: &str, is_wanted: bool| -> io::Result<Option<u32>> {
            match is_wanted {
                true => Ok(Some(outgoing.begin(&[("streamtype", kind)]).await?)),
                false => Ok(None),
            }
        };
        let stdin = begin("stdin", has_stdin).await?;
        let stdout = begin("stdout", true).await?.unwrap_or_default();
        // Frames of any unknown stream count as stderr.
        let _stderr = begin("stderr", !is_terminal).await?;
        let sizes = begin("resize", is_terminal).await?;
        let reader = Reader {
            incoming,
            errors,
            stdout,
            open: if is_terminal { 1 } else { 2 },
            error_bytes: Vec::new(),
        };
        let writer = Writer {
            outgoing,
            stdin,
            sizes,
            has_endless_input: false,
            is_mid_line: false,
        };
        Ok(Self {
            reader,
            writer,
            early: Vec::new(),
        })
    }

    /// Reads one frame and buffers its output. Returns `false` at the end of the connection.
    async fn buffer_frame(&mut self) -> io::Result<bool> {
        match self.reader.next().await? {
            None => return Ok(false),
            Some(Received::Output(output)) => self.early.push(output),
            Some(Received::Ping(ping)) => self.writer.outgoing.answer(&ping).await?,
            Some(Received::Nothing) => {}
        }
        Ok(true)
    }

    /// Copies both directions until the process exits or the client leaves. A slow client blocks an
    /// exec command, but only loses output of an attached task.
    async fn relay(self, (input, output): Ends, peer: Peer) {
        let Self {
            mut reader,
            writer,
            early,
        } = self;
        for early in early.into_iter().flat_map(cut) {
            let _gone = output.send(early).await;
        }
        let (pings, pending_pings) = mpsc::channel(MAX_PINGS);
        let writer = writer.relay(input, pending_pings, peer.process());
        let reader = reader.relay(&output, pings, &peer);
        tokio::pin!(writer, reader);
        let mut is_writing = true;
        let verdict = loop {
            tokio::select! {
                verdict = &mut reader => break verdict,
                // It has stopped reading, but its exit status is still to come.
                () = &mut writer, if is_writing => is_writing = false,
                () = output.closed() => {
                    if let Peer::Command(Some(process)) = &peer {
                        process.signal(Signal::KILL);
                    }
                    return;
                }
            }
        };
        let code = match (verdict, &peer) {
            (Some(ExecResult::Exit(code)), Peer::Command(_)) => Some(code),
            // For a task, the runtime only reports that the streams have closed.
            (_, Peer::Task(Some(process))) => process.await_exit_code().await,
            (Some(ExecResult::CriError(_)) | None, Peer::Command(_)) | (_, Peer::Task(None)) => {
                None
            }
        };
        let ended = SessionOutput::Ended(code.map(Exit::Code));
        let _gone = output.send(ended).await;
    }
}

impl Reader {
    /// The next frame; `None` at the end of the connection. Cancel-safe.
    async fn next(&mut self) -> io::Result<Option<Received>> {
        let frame = self.incoming.next().await?;
        Ok(frame.map(|frame| self.read(frame)))
    }

    fn read(&mut self, frame: Frame) -> Received {
        if let Frame::Data {
            stream,
            is_last: true,
            ..
        } = &frame
            && *stream != self.errors
        {
            self.open = self.open.saturating_sub(1);
        }
        match frame {
            Frame::Data { stream, bytes, .. } if stream == self.errors => {
                self.error_bytes.extend(bytes);
                Received::Nothing
            }
            Frame::Data { bytes, .. } if bytes.is_empty() => Received::Nothing,
            Frame::Data { stream, bytes, .. } if stream == self.stdout => {
                Received::Output(SessionOutput::Stdout(bytes))
            }
            Frame::Data { bytes, .. } => Received::Output(SessionOutput::Stderr(bytes)),
            Frame::Ping(ping) => Received::Ping(ping),
            Frame::Reset(_) | Frame::GoAway => Received::Nothing,
        }
    }

    /// Parses the `Status` object on the error stream, once it is complete.
    fn verdict(&self) -> Option<ExecResult> {
        let status: serde_json::Value = serde_json::from_slice(&self.error_bytes).ok()?;
        if status.get("status")? == "Success" {
            return Some(ExecResult::Exit(0));
        }
        let causes = status
            .get("details")
            .and_then(|details| details.get("causes"));
        let causes = causes
            .and_then(serde_json::Value::as_array)
            .into_iter()
            .flatten();
        let mut codes =
            causes.filter(|cause| cause.get("reason").is_some_and(|it| it == "ExitCode"));
        let code = codes
            .next()
            .and_then(|cause| cause.get("message")?.as_str()?.parse().ok());
        Some(match code {
            Some(code) => ExecResult::Exit(code),
            None => {
                let message = status.get("message").and_then(serde_json::Value::as_str);
                ExecResult::CriError(message.unwrap_or("the command did not start").to_owned())
            }
        })
    }

    /// Forwards output until the result is known; `None` if it never will be.
    async fn relay(
        &mut self,
        output: &mpsc::Sender<SessionOutput>,
        pings: mpsc::Sender<Bytes>,
        peer: &Peer,
    ) -> Option<ExecResult> {
        let process = peer.process();
        let waits = matches!(peer, Peer::Command(_));
        let mut received_at = Instant::now();
        loop {
            if let Some(verdict) = self.verdict() {
                return Some(verdict);
            }
            let received = match timeout(EXIT_POLL, self.next()).await {
                Ok(received) => received,
                // Only the runtime can end a task's own streams.
                Err(_) if !waits || process.is_some_and(HeldProcess::is_alive) => {
                    received_at = Instant::now();
                    continue;
                }
                Err(_) => {
                    let code = process
                        .and_then(HeldProcess::exit_code)
                        .map(ExecResult::Exit);
                    let is_late = received_at.elapsed() > DRAIN_TIMEOUT;
                    match (code, self.open) {
                        (Some(code), 0) => return Some(code),
                        (Some(code), _) if is_late => return Some(code),
                        // It exited before it was found, and a child keeps its output open.
                        (None, _) if is_late => return None,
                        // The runtime reports the exit when the output ends.
                        (Some(_) | None, _) => continue,
                    }
                }
            };
            received_at = Instant::now();
            match received {
                Ok(Some(Received::Output(piece))) => {
                    for piece in cut(piece) {
                        if waits {
                            // The caller handles a disconnected client.
                            let _gone = output.send(piece).await;
                        } else {
                            let _missed = output.try_send(piece);
                        }
                    }
                }
                Ok(Some(Received::Ping(ping))) => {
                    // The peer repeats an unanswered ping.
                    let _missed = pings.try_send(ping);
                }
                Ok(Some(Received::Nothing)) => {}
                Ok(None) | Err(_) => return None,
            }
        }
    }
}

impl Writer {
    async fn resize(&mut self, size: WindowSize) -> io::Result<()> {
        let text = format!("{{\"Width\":{},\"Height\":{}}}\n", size.columns, size.rows);
        match self.sizes {
            Some(stream) => self.outgoing.send(stream, text.as_bytes(), false).await,
            None => Ok(()),
        }
    }

    /// Forwards input and ping replies until a write fails.
    async fn relay(
        mut self,
        mut input: mpsc::Receiver<SessionInput>,
        mut pings: mpsc::Receiver<Bytes>,
        process: Option<&HeldProcess>,
    ) {
        let mut has_input = true;
        loop {
            let written = tokio::select! {
                Some(ping) = pings.recv() => self.outgoing.answer(&ping).await,
                wanted = input.recv(), if has_input => {
                    has_input = wanted.is_some();
                    self.forward_input(wanted, process).await
                }
                else => return,
            };
            if written.is_err() {
                return;
            }
        }
    }

    async fn forward_input(
        &mut self,
        wanted: Option<SessionInput>,
        process: Option<&HeldProcess>,
    ) -> io::Result<()> {
        match (wanted, self.stdin) {
            (Some(SessionInput::Stdin(bytes)), Some(stdin)) => {
                self.is_mid_line = bytes.last().is_some_and(|last| !b"\r\n".contains(last));
                self.outgoing.send(stdin, &bytes, false).await
            }
            (Some(SessionInput::EndOfStdin) | None, Some(stdin)) if !self.has_endless_input => {
                self.stdin = None;
                if self.sizes.is_some() {
                    // A terminal's EOF is Ctrl-D, which in mid-line only flushes the line. Closing
                    // the stream would end the session and lose unread output.
                    let times = if self.is_mid_line { 2 } else { 1 };
                    let keys = [END_OF_TRANSMISSION].repeat(times);
                    return self.outgoing.send(stdin, &keys, false).await;
                }
                self.outgoing.send(stdin, &[], true).await
            }
            (Some(SessionInput::Resize(size)), _) => self.resize(size).await,
            (Some(SessionInput::Signal(signal)), _) => {
                let signal = Signal::from_named_raw(signal.into());
                if let (Some(process), Some(signal)) = (process, signal) {
                    process.signal(signal);
                }
                Ok(())
            }
            (Some(SessionInput::Stdin(_) | SessionInput::EndOfStdin) | None, _) => Ok(()),
        }
    }
}

/// Splits output into chunks of the maximum size.
fn cut(output: SessionOutput) -> Vec<SessionOutput> {
    let (mut bytes, make): (Bytes, fn(Bytes) -> SessionOutput) = match output {
        SessionOutput::Stdout(bytes) => (bytes, SessionOutput::Stdout),
        SessionOutput::Stderr(bytes) => (bytes, SessionOutput::Stderr),
        ended @ SessionOutput::Ended(_) => return vec![ended],
    };
    let mut pieces = Vec::new();
    while !bytes.is_empty() {
        let length = bytes.len().min(MAX_CHUNK_BYTES);
        pieces.push(make(bytes.split_to(length)));
    }
    pieces
}

/// Connects from inside the network namespace of the process `member`.
async fn connect_from(
    member: u32,
    addresses: Vec<SocketAddr>,
) -> io::Result<tokio::net::TcpStream> {
    let (sender, receiver) = oneshot::channel();
    // A network namespace is per thread, so use a throwaway thread.
    let connect = move || {
        let connected = std::fs::File::open(format!("/proc/{member}/ns/net")).and_then(|network| {
            let kind = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(network.as_fd(), kind)?;
            let mut last = io::Error::other("no process of the task listens on it");
            for address in &addresses {
                match std::net::TcpStream::connect_timeout(address, CONNECT_TIMEOUT) {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last = error,
                }
            }
            Err(last)
        });
        let _cancelled = sender.send(connected);
    };
    std::thread::Builder::new()
        .name("connect".to_owned())
        .spawn(connect)?;
    let stream = receiver.await.map_err(io::Error::other)??;
    stream.set_nonblocking(true)?;
    let stream = tokio::net::TcpStream::from_std(stream)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
