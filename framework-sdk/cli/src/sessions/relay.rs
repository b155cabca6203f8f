//! Relays an exec or attach session between the local terminal and the agent.

use std::future::pending;
use std::io::Write;

use mete_model::{Code, Exit};
use mete_sdk::node::{Session, SessionEvent, SessionInput};
use tokio::sync::mpsc;

use super::refused;
use super::terminal::{self, Raw, SignalEvent, Signals};
use crate::error::{CliError, Outcome, exit};
use crate::logs::Source;
use crate::output::{out_bytes, reader_is_gone};

/// Ctrl-].
const DETACH_KEY: u8 = 0x1d;

/// How to relay a session.
#[derive(Clone, Copy, Debug, Default)]
pub struct RelayOptions {
    /// Forward stdin.
    pub input: bool,
    /// Put the local terminal in raw mode, because the remote side has a terminal.
    pub raw: bool,
    /// Ctrl-] detaches.
    pub may_leave: bool,
    /// Output goes to stderr: stdout is for something else.
    pub to_stderr: bool,
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEnd {
    /// The remote side ended; `None` if its exit status is unknown.
    Ended(Option<Exit>),
    /// The user pressed the detach key.
    Left,
    /// This process received this signal.
    Signal(u8),
}

/// Relays a session until it ends.
///
/// # Errors
/// The connection broke, or the output cannot be written.
pub async fn relay(
    source: &Source,
    session: Session,
    options: RelayOptions,
) -> Outcome<SessionEnd> {
    let Session {
        input, mut output, ..
    } = session;
    // Install the handlers first, so that no signal can leave the terminal in raw mode.
    let mut signals = Signals::listen().map_err(|error| {
        CliError::new(
            Code::Internal,
            format!("cannot install signal handlers: {error}"),
        )
    })?;
    let _raw_mode = options.raw.then(Raw::begin).flatten();
    let stdin = options.input.then(terminal::input);
    let feeding = feed(stdin, input.clone(), options.may_leave);
    tokio::pin!(feeding);
    loop {
        tokio::select! {
            event = output.next() => match event.map_err(|error| broken(source, &error))? {
                Some(SessionEvent::Stdout(bytes)) if !options.to_stderr => {
                    out_bytes(&bytes)?;
                    if reader_is_gone() {
                        return Ok(SessionEnd::Signal(SIGPIPE));
                    }
                }
                Some(SessionEvent::Stdout(bytes) | SessionEvent::Stderr(bytes)) => {
                    // A failed write to stderr cannot be reported.
                    let _ = std::io::stderr().lock().write_all(&bytes);
                }
                Some(SessionEvent::Ended { exit, .. }) => return Ok(SessionEnd::Ended(exit)),
                None => return Ok(SessionEnd::Ended(None)),
            },
            happened = signals.next() => match happened {
                SignalEvent::Resized if options.raw => {
                    // Resizing fails only if the session has ended.
                    let _closed = input.resize(terminal::size()).await;
                }
                SignalEvent::Resized => {}
                SignalEvent::Ended(number) => return Ok(SessionEnd::Signal(number)),
            },
            () = &mut feeding => return Ok(SessionEnd::Left),
        }
    }
}

/// Reported when stdout is closed.
const SIGPIPE: u8 = 13;

/// Forwards input. Returns only when the detach key is pressed.
pub async fn feed(stdin: Option<mpsc::Receiver<Vec<u8>>>, input: SessionInput, may_leave: bool) {
    let Some(mut stdin) = stdin else {
        return pending().await;
    };
    while let Some(bytes) = stdin.recv().await {
        let left = bytes
            .iter()
            .position(|byte| may_leave && *byte == DETACH_KEY);
        let forwarded = bytes.get(..left.unwrap_or(bytes.len()));
        if input.stdin(forwarded.unwrap_or_default()).await.is_err() {
            return pending().await;
        }
        if left.is_some() {
            return;
        }
    }
    let _closed = input.end_stdin().await;
    pending().await
}

fn broken(source: &Source, error: &mete_sdk::Error) -> CliError {
    refused(source, error).detail("the session ended because its connection was lost")
}

/// The exit code that a shell would report.
pub fn code(exit: Exit) -> u8 {
    match exit {
        Exit::Code(code) => code,
        Exit::Signal(signal) => exit::SIGNAL_BASE.saturating_add(signal.min(127)),
    }
}
