//! The shim's bookkeeping of exec commands and attached clients.
//!
//! An exec command exchanges data directly with the agent, and the shim only supervises it.
//! Attached clients get a copy of the task's output and lose what they read too slowly, so they
//! never block the task.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use mete_model::Code;
use mete_proto::internal::v1::{
    ShimRefusal, ShimSessionEnd, ShimSessionEvent, ShimSessionRequest, ShimStarted,
    shim_session_end, shim_session_event, shim_session_request,
};
use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::child;
use super::control::Connection;
use super::ending::MainEnd;
use crate::runtime::logs::Stream;
use crate::runtime::records::now_ms;
use crate::runtime::stage;

const MAX_SESSIONS: usize = 256;
/// A command whose session is over gets this long between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// The bytes of recent terminal output that a new client gets: enough for a screen.
const SCROLLBACK_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Command {
    pub(super) pid: Pid,
    /// The control socket; `None` once the session is over and the command is being stopped.
    pub(super) line: Option<Connection>,
    /// Closed by the execve.
    pub(super) report: Option<File>,
    pub(super) reported: Vec<u8>,
    pub(super) arguments: Vec<String>,
    pub(super) force_at: Option<Instant>,
    /// The run's end ended it.
    pub(super) with_run: bool,
}

#[derive(Debug)]
struct AttachedClient {
    line: Connection,
    stdout: File,
    stderr: File,
    /// Bytes dropped since the last notice to the client.
    missed: u64,
    is_disconnected: bool,
}

#[derive(Debug, Default)]
pub(super) struct ClientRequests {
    pub(super) signals: Vec<u32>,
    pub(super) end_of_input: bool,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    commands: Vec<Command>,
    clients: Vec<AttachedClient>,
    /// What the task's terminal showed last.
    recent: VecDeque<u8>,
    spared: Option<Pid>,
}

pub(super) fn event(what: shim_session_event::What) -> ShimSessionEvent {
    ShimSessionEvent { what: Some(what) }
}

pub(super) fn refusal(code: Code, text: impl Into<String>) -> ShimRefusal {
    ShimRefusal {
        code: code.as_str().to_owned(),
        text: text.into(),
        failure: None,
    }
}

fn end(how: Option<MainEnd>) -> ShimSessionEvent {
    let how = how.map(|how| match how {
        MainEnd::Code(code) => shim_session_end::How::Code(code),
        MainEnd::Signal(signal) => shim_session_end::How::Signal(signal),
    });
    event(shim_session_event::What::Ended(ShimSessionEnd { how }))
}

fn started() -> ShimSessionEvent {
    let at_ms = now_ms();
    event(shim_session_event::What::Started(ShimStarted { at_ms }))
}

impl Command {
    /// Signals the command's process group.
    fn signal(&self, signal: Signal) {
        // It has not been reaped, so its pid cannot have been reused.
        if kill_process_group(self.pid, signal).is_err() {
            // It was just forked and has no process group yet.
            let _gone = kill_process(self.pid, signal);
        }
    }

    fn send_event(&mut self, event: &ShimSessionEvent) {
        if let Some(line) = &mut self.line {
            line.send(event);
        }
    }

    /// Reads whether `execve` succeeded.
    fn read_report(&mut self) {
        let Some(report) = &mut self.report else {
            return;
        };
        let mut bytes = [0_u8; 512];
        loop {
            match report.read(&mut bytes) {
                Ok(0) => break,
                Ok(read) => {
                    let read = bytes.get(..read).unwrap_or_default();
                    self.reported.extend(read);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_would_block) => return,
            }
        }
        self.report = None;
        let is_ready = self.reported.first() == Some(&child::READY);
        let rest = self.reported.get(usize::from(is_ready)..);
        match child::failure(rest.unwrap_or_default(), &self.arguments) {
            Some(failure) => {
                let is_task_error = matches!(failure.stage.as_str(), stage::EXECVE | stage::CHDIR);
                let code = if is_task_error {
                    Code::ExecFailed
                } else {
                    Code::PrepareFailed
                };
                let text = format!("{} failed: {}", failure.stage, failure.text);
                self.refuse(ShimRefusal {
                    failure: is_task_error.then_some(failure),
                    ..refusal(code, text)
                });
            }
            None if is_ready => self.send_event(&started()),
            // Its exit status follows shortly.
            None => {}
        }
    }

    fn refuse(&mut self, refusal: ShimRefusal) {
        self.send_event(&event(shim_session_event::What::Refused(refusal)));
        self.line = None;
    }

    fn read_line(&mut self) {
        let mut requests: Vec<ShimSessionRequest> = Vec::new();
        if let Some(line) = &mut self.line {
            line.read(&mut requests);
            line.write();
        }
        for request in requests {
            if let Some(shim_session_request::What::Signal(number)) = request.what
                && let Some(signal) = named(number)
            {
                self.signal(signal);
            }
        }
        if self.line.as_ref().is_some_and(Connection::is_closed) {
            // The client has disconnected.
            self.line = None;
            self.signal(Signal::TERM);
            self.force_at = Some(Instant::now() + GRACE);
        }
    }
}

fn named(number: u32) -> Option<Signal> {
    i32::try_from(number).ok().and_then(Signal::from_named_raw)
}

impl AttachedClient {
    /// Writes as much as fits without blocking.
    fn forward_output(&mut self, stream: Stream, bytes: &[u8]) {
        let mut file = match stream {
            Stream::Stdout => &self.stdout,
            Stream::Stderr => &self.stderr,
        };
        if self.missed > 0 {
            let text = format!("\r\n[mete: {} bytes skipped; see the log]\r\n", self.missed);
            // Short enough for a pipe to take it whole or not at all.
            if file.write(text.as_bytes()).is_err() {
                self.missed += size(bytes);
                return;
            }
            self.missed = 0;
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            match file.write(rest) {
                Ok(written) => rest = rest.get(written..).unwrap_or_default(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.missed += size(rest);
                    return;
                }
                Err(_) => {
                    self.is_disconnected = true;
                    return;
                }
            }
        }
    }
}

fn size(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

impl Sessions {
    /// The refusal for a new session, if the limit is reached.
    pub(super) fn full(&self) -> Option<ShimRefusal> {
        let now = self.commands.len() + self.clients.len();
        (now >= MAX_SESSIONS).then(|| {
            let text = format!("the task has reached its limit of {now} sessions; close one");
            refusal(Code::Busy, text)
        })
    }

    pub(super) fn add(&mut self, command: Command) {
        self.commands.push(command);
    }

    /// Attaches a client. With a terminal it also gets the recent output.
    pub(super) fn attach(&mut self, mut line: Connection, stdout: OwnedFd, stderr: OwnedFd) {
        line.send(&started());
        let mut client = AttachedClient {
            line,
            stdout: File::from(stdout),
            stderr: File::from(stderr),
            missed: 0,
            is_disconnected: false,
        };
        let recent = self.recent.make_contiguous();
        client.forward_output(Stream::Stdout, recent);
        self.clients.push(client);
    }

    /// Forwards task output to the attached clients.
    pub(super) fn forward_output(&mut self, stream: Stream, bytes: &[u8], is_terminal: bool) {
        for client in &mut self.clients {
            client.forward_output(stream, bytes);
        }
        if is_terminal {
            self.recent.extend(bytes);
            let excess = self.recent.len().saturating_sub(SCROLLBACK_BYTES);
            self.recent.drain(..excess);
        }
    }

    /// Polls every session once.
    pub(super) fn step(&mut self) -> ClientRequests {
        let now = Instant::now();
        for command in &mut self.commands {
            command.read_report();
            command.read_line();
            if command.force_at.is_some_and(|at| at <= now) {
                command.force_at = None;
                command.signal(Signal::KILL);
            }
        }
        let mut collected = ClientRequests::default();
        for client in &mut self.clients {
            let mut requests: Vec<ShimSessionRequest> = Vec::new();
            client.line.read(&mut requests);
            client.line.write();
            for request in requests {
                match request.what {
                    Some(shim_session_request::What::Signal(number)) => {
                        collected.signals.push(number);
                    }
                    Some(shim_session_request::What::EndOfInput(_)) => {
                        collected.end_of_input = true
                    }
                    None => {}
                }
            }
        }
        self.clients
            .retain(|client| !client.is_disconnected && !client.line.is_closed());
        collected
    }

    /// Handles the exit of a child other than the run's main process.
    pub(super) fn ended(&mut self, pid: Pid, how: Option<MainEnd>) {
        let Some(at) = self.commands.iter().position(|one| one.pid == pid) else {
            return;
        };
        let mut command = self.commands.swap_remove(at);
        // Its report may still be in the pipe.
        command.read_report();
        if command.reported.first() != Some(&child::READY) {
            let how = how.map_or_else(String::new, |end| format!(": {end}"));
            let text = format!("the process exited before it could execute the command{how}");
            command.refuse(refusal(Code::PrepareFailed, text));
        }
        let how = how.filter(|_| !command.with_run);
        command.send_event(&end(how));
    }

    /// Lets a command finish even if the main process exits first, like any leftover process.
    pub(super) fn spare(&mut self, pid: u32) {
        self.spared = Pid::from_raw(pid.cast_signed());
    }

    /// The run is being stopped, and its commands with it.
    pub(super) fn stop_commands(&mut self) {
        for command in &mut self.commands {
            command.with_run = true;
        }
    }

    /// Kills the exec commands, because the run's main process has exited.
    pub(super) fn end_commands(&mut self) {
        for command in self
            .commands
            .iter_mut()
            .filter(|it| Some(it.pid) != self.spared)
        {
            command.with_run = true;
            command.signal(Signal::KILL);
        }
    }

    pub(super) fn end(&mut self, how: Option<MainEnd>) {
        for mut client in self.clients.drain(..) {
            client.line.send(&end(how));
        }
    }

    /// The next timer deadline.
    pub(super) fn next(&self) -> Option<Instant> {
        let times = self.commands.iter().filter_map(|command| command.force_at);
        times.min()
    }

    pub(super) fn watched(&self) -> Vec<PollFd<'_>> {
        let mut watched = Vec::new();
        for command in &self.commands {
            if let Some(report) = &command.report {
                watched.push(PollFd::new(report, PollFlags::IN));
            }
        }
        let commands = self.commands.iter().filter_map(|one| one.line.as_ref());
        let clients = self.clients.iter().map(|one| &one.line);
        watched.extend(commands.chain(clients).map(Connection::watched));
        watched
    }
}
