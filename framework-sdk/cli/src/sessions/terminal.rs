//! The local terminal: window size, raw mode, signals and a stdin reader thread.

use std::io::{Read, Stdin, Stdout, stderr, stdin, stdout};
use std::os::fd::AsFd;

use mete_sdk::node::WindowSize;
use rustix::termios::{OptionalActions, Termios, isatty, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// The size to assume without a terminal.
const DEFAULT_SIZE: WindowSize = WindowSize {
    columns: 80,
    rows: 24,
};

/// Chunks read from stdin but not yet sent.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Maximum chunk size in bytes.
const MAX_CHUNK_BYTES: usize = 64 << 10;

/// The terminal's size, or the default.
pub fn size() -> WindowSize {
    let of = |one: &dyn AsFd| tcgetwinsize(one.as_fd()).ok();
    let (out, read, err): (Stdout, Stdin, _) = (stdout(), stdin(), stderr());
    let found = of(&out).or_else(|| of(&read)).or_else(|| of(&err));
    match found {
        Some(size) if size.ws_col > 0 && size.ws_row > 0 => WindowSize {
            columns: size.ws_col,
            rows: size.ws_row,
        },
        Some(_) | None => DEFAULT_SIZE,
    }
}

/// Returns whether stdin is a terminal.
pub fn is_typed() -> bool {
    isatty(stdin())
}

/// Keeps the terminal in raw mode until dropped.
#[derive(Debug)]
pub struct Raw(Termios);

impl Raw {
    /// `None` if stdin is not a terminal.
    pub fn begin() -> Option<Self> {
        let before = tcgetattr(stdin()).ok()?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(stdin(), OptionalActions::Now, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _gone = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// Handlers for resize and termination signals.
pub(super) struct Signals {
    resized: Signal,
    ended: [Signal; 3],
}

/// A received signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalEvent {
    /// The terminal was resized.
    Resized,
    /// A termination signal, by number.
    Ended(u8),
}

impl Signals {
    /// Installs the handlers, replacing the signals' default actions.
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            resized: signal(SignalKind::window_change())?,
            ended: [
                signal(SignalKind::interrupt())?,
                signal(SignalKind::terminate())?,
                signal(SignalKind::hangup())?,
            ],
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> SignalEvent {
        let [interrupt, terminate, hangup] = &mut self.ended;
        let number = tokio::select! {
            _ = self.resized.recv() => return SignalEvent::Resized,
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hangup.recv() => SignalKind::hangup(),
        };
        SignalEvent::Ended(u8::try_from(number.as_raw_value()).unwrap_or(u8::MAX))
    }
}

/// Reads stdin on a detached thread, because a terminal read cannot be cancelled and must not delay
/// the exit.
pub fn input() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    std::thread::spawn(move || {
        let mut stdin = stdin().lock();
        let mut bytes = vec![0; MAX_CHUNK_BYTES];
        loop {
            let read = match stdin.read(&mut bytes) {
                Ok(read @ 1..) => read,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                Ok(_) | Err(_) => return,
            };
            let chunk = bytes.get(..read).unwrap_or_default().to_vec();
            if sender.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    receiver
}
