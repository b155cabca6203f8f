//! Handles the agent's session requests in the shim: exec, attach, time limit changes and freezing.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use mete_model::Code;
use mete_proto::internal::v1::{
    ShimExec, ShimRefusal, ShimSession, ShimSpec, ShimStarted, shim_session, shim_session_event,
};

use super::super::child::{Ends, Streams};
use super::super::control::Connection;
use super::super::sessions::{Command, event, refusal};
use super::start::pipe;
use super::{Stage, Supervisor};
use crate::runtime::frame;
use crate::runtime::leftovers::RUN_VARIABLE;
use crate::runtime::session::{END_OF_TRANSMISSION, SessionError};

fn failed(what: &str) -> impl FnOnce(io::Error) -> ShimRefusal {
    move |error| refusal(Code::PrepareFailed, format!("cannot {what}: {error}"))
}

impl Supervisor {
    /// Opens the requested session, or sends a refusal on its control socket.
    pub(super) fn open_session(&mut self, session: ShimSession, descriptors: Vec<OwnedFd>) {
        let mut descriptors = descriptors.into_iter();
        let line = descriptors.next().map(UnixStream::from);
        let Some(Ok(mut line)) = line.map(Connection::new) else {
            return;
        };
        let streams = [descriptors.next(), descriptors.next(), descriptors.next()];
        let refused = match session.what {
            Some(shim_session::What::TimeLimitMs(_) | shim_session::What::Freeze(_))
                if self.ending.stop_asked =>
            {
                let no = SessionError::stopping(self.ending.time_limit);
                Some(refusal(no.code, no.detail))
            }
            Some(shim_session::What::TimeLimitMs(_) | shim_session::What::Freeze(_)) => {
                self.closed_to_sessions()
            }
            Some(shim_session::What::Exec(_)) if self.frozen.is_some() => Some(refusal(
                Code::Suspended,
                "the task is suspended for other work; try again when it has resumed",
            )),
            Some(shim_session::What::Steps(_)) => None,
            Some(_) | None => self.closed_to_sessions().or_else(|| self.sessions.full()),
        };
        let opened = match (refused, session.what) {
            (Some(refusal), _) => Err(refusal),
            (None, Some(shim_session::What::Exec(exec))) => self.exec(exec, streams, &line),
            (None, Some(shim_session::What::Attach(_))) => {
                if let [Some(stdout), Some(stderr), None] = streams {
                    return self.attach(line, stdout, stderr);
                }
                Err(refusal(
                    Code::Busy,
                    "the session's file descriptors were lost; try again",
                ))
            }
            (None, Some(shim_session::What::TimeLimitMs(limit_ms))) => {
                self.set_time_limit(limit_ms);
                self.publish_deadline();
                let at_ms = self.ending.started_ms;
                return line.send(&event(shim_session_event::What::Started(ShimStarted {
                    at_ms,
                })));
            }
            (None, Some(shim_session::What::Freeze(request))) => match self.freeze(request) {
                Ok(()) => {
                    return line.send(&event(shim_session_event::What::Started(
                        ShimStarted::default(),
                    )));
                }
                Err(error) => Err(refusal(Code::Internal, error.to_string())),
            },
            (None, Some(shim_session::What::Steps(_))) => return self.report_steps(line),
            (None, None) => {
                let text = "the task was started by an older release, which does not support this \
                            kind of session";
                Err(refusal(Code::Unsupported, text))
            }
        };
        match opened {
            Ok(mut command) => {
                command.line = Some(line);
                self.sessions.add(command);
            }
            Err(refusal) => line.send(&event(shim_session_event::What::Refused(refusal))),
        }
    }

    fn closed_to_sessions(&self) -> Option<ShimRefusal> {
        match self.stage {
            Stage::Setup | Stage::Gated | Stage::Opening => Some(refusal(
                Code::Busy,
                "the task is not running yet; try again later",
            )),
            Stage::Running => None,
            Stage::Clearing => Some(refusal(
                Code::AlreadyTerminal,
                "the task's main command has exited",
            )),
        }
    }

    /// Starts a command in the run's cgroups and namespaces.
    fn exec(
        &mut self,
        exec: ShimExec,
        streams: [Option<OwnedFd>; 3],
        line: &Connection,
    ) -> Result<Command, ShimRefusal> {
        let mut spec = ShimSpec {
            command: exec.command,
            redirect_stdout: false,
            redirect_stderr: false,
            ..self.spec.clone()
        };
        spec.environment.extend(exec.environment);
        // This variable identifies the run's processes.
        let mark = (RUN_VARIABLE.to_owned(), self.spec.run.clone());
        spec.environment.extend([mark]);
        let streams = match (exec.terminal, streams) {
            (Some(size), _) => {
                let term = spec.environment.entry("TERM".to_owned());
                term.or_insert_with(|| "xterm".to_owned());
                let to = line
                    .stream
                    .try_clone()
                    .map_err(failed("create a terminal"))?;
                let to = OwnedFd::from(to);
                Streams::Terminal { size, to }
            }
            (None, [Some(stdin), Some(stdout), Some(stderr)]) => {
                let ends = [&stdin, &stdout, &stderr];
                self.chown_to_user(ends).map_err(failed("create a pipe"))?;
                let stdin = Some(stdin);
                Streams::Pipes {
                    stdin,
                    stdout,
                    stderr,
                }
            }
            (None, _) => {
                return Err(refusal(
                    Code::Busy,
                    "the session's file descriptors were lost; try again",
                ));
            }
        };
        let (report, peer_end) = pipe().map_err(failed("create a pipe"))?;
        rustix::io::ioctl_fionbio(&report, true)
            .map_err(io::Error::from)
            .map_err(failed("create a pipe"))?;
        let ends = Ends {
            streams,
            gate: None,
            report: peer_end,
        };
        let arguments = spec.command.clone();
        let pid = self
            .start_command(spec, &ends, None)
            .map_err(|(stage, error)| failed(&stage)(error))?;
        Ok(Command {
            pid,
            line: None,
            report: Some(File::from(report)),
            reported: Vec::new(),
            arguments,
            force_at: None,
            with_run: false,
        })
    }

    fn attach(&mut self, line: Connection, stdout: OwnedFd, stderr: OwnedFd) {
        if let Some(stdin) = &self.stdin {
            let input = event(shim_session_event::What::Input(true));
            let sent = frame::encode(&input)
                .and_then(|bytes| frame::send_with(&line.stream, &bytes, &[stdin.as_fd()]));
            if sent.is_err() {
                // The client has disconnected.
                return;
            }
        }
        self.sessions.attach(line, stdout, stderr);
    }

    /// Polls the sessions and applies the attached clients' requests to the task.
    pub(super) fn poll_sessions(&mut self) {
        let requests = self.sessions.step();
        for signal in requests.signals {
            self.signal_main(signal);
        }
        if requests.end_of_input && !self.spec.terminal {
            self.stdin = None;
        } else if requests.end_of_input
            && let Some(terminal) = &mut self.stdin
        {
            // If the terminal's buffer is full, the client can send end of input again.
            let _full = io::Write::write(terminal, &[END_OF_TRANSMISSION]);
        }
    }
}
