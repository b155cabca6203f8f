//! Runs `mete` on a pseudo-terminal, types to it and reads its screen.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::pty::OpenptFlags;
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};

use super::daemon::program;
use super::{METE, Site, until};

/// A command that runs on a pseudo-terminal.
pub(crate) struct Pty {
    pub(crate) screen: File,
    /// Stays open, so that its modes can be read after the command exits.
    terminal: OwnedFd,
    before: Termios,
    pub(crate) child: Child,
    buffer: String,
}

fn modes(terminal: &Termios) -> String {
    format!("{terminal:?}")
}

impl Pty {
    pub(crate) fn spawn(site: &Site, args: &[&str]) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let screen = rustix::pty::openpt(flags).expect("a terminal");
        rustix::pty::unlockpt(&screen).expect("a terminal");
        let terminal = rustix::pty::ioctl_tiocgptpeer(&screen, flags).expect("a terminal");
        tcsetwinsize(&screen, size(70, 20)).expect("a terminal");
        let before = tcgetattr(&terminal).expect("a terminal");
        let end = || Stdio::from(terminal.try_clone().expect("a copy"));
        let mut command: Command = program(site, "setsid");
        command.args(["--ctty", "--wait", METE]).args(args);
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn();
        Self {
            screen: File::from(screen),
            terminal,
            before,
            child: child.expect("setsid of util-linux"),
            buffer: String::new(),
        }
    }

    pub(crate) fn send(&mut self, text: &str) {
        self.screen.write_all(text.as_bytes()).expect("open");
    }

    /// Reads until `text` appears, and returns the output before it. Later output stays buffered.
    pub(crate) fn read_until(&mut self, text: &str) -> String {
        let mut bytes = [0; 4096];
        let started = Instant::now();
        loop {
            if let Some((before, after)) = self.buffer.split_once(text) {
                let (before, after) = (before.to_owned(), after.to_owned());
                self.buffer = after;
                return before;
            }
            let poll = rustix::event::PollFd::new(&self.screen, rustix::event::PollFlags::IN);
            let timeout = rustix::event::Timespec {
                tv_sec: 60,
                tv_nsec: 0,
            };
            let ready = rustix::event::poll(&mut [poll], Some(&timeout)).expect("it polls");
            let is_in_time = ready > 0 && started.elapsed().as_secs() < 60;
            assert!(is_in_time, "{text:?} is not shown, but {:?}", self.buffer);
            let read = self.screen.read(&mut bytes).expect("open");
            self.buffer += &String::from_utf8_lossy(&bytes[..read]);
        }
    }

    /// Waits for the exit code, and asserts that the terminal modes were restored.
    pub(crate) fn wait(mut self) -> Option<i32> {
        let status = until("the command to end", || {
            let ended = self.child.try_wait().expect("our child");
            ended.ok_or_else(|| self.buffer.clone())
        });
        let after = tcgetattr(&self.terminal).expect("a terminal");
        assert_eq!(modes(&after), modes(&self.before), "left as it was");
        status.code()
    }
}

pub(crate) fn size(columns: u16, rows: u16) -> Winsize {
    Winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}
