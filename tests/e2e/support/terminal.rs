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
pub(crate) struct Typed {
    pub(crate) screen: File,
    /// Kept open, so that its modes can be looked at when the command is gone.
    terminal: OwnedFd,
    before: Termios,
    pub(crate) child: Child,
    seen: String,
}

fn modes(terminal: &Termios) -> String {
    format!("{terminal:?}")
}

impl Typed {
    pub(crate) fn at(site: &Site, args: &[&str]) -> Self {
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
            seen: String::new(),
        }
    }

    pub(crate) fn types(&mut self, text: &str) {
        self.screen.write_all(text.as_bytes()).expect("open");
    }

    /// Reads until this is shown. Gives what came before it; what comes after it is kept.
    pub(crate) fn shows(&mut self, text: &str) -> String {
        let mut bytes = [0; 4096];
        let began = Instant::now();
        loop {
            if let Some((before, after)) = self.seen.split_once(text) {
                let (before, after) = (before.to_owned(), after.to_owned());
                self.seen = after;
                return before;
            }
            let poll = rustix::event::PollFd::new(&self.screen, rustix::event::PollFlags::IN);
            let most = rustix::event::Timespec {
                tv_sec: 60,
                tv_nsec: 0,
            };
            let ready = rustix::event::poll(&mut [poll], Some(&most)).expect("it polls");
            let is_in_time = ready > 0 && began.elapsed().as_secs() < 60;
            assert!(is_in_time, "{text:?} is not shown, but {:?}", self.seen);
            let read = self.screen.read(&mut bytes).expect("open");
            self.seen += &String::from_utf8_lossy(&bytes[..read]);
        }
    }

    /// Its exit code, once it is gone and the terminal is as it was.
    pub(crate) fn ends(mut self) -> Option<i32> {
        let status = until("the command to end", || {
            let ended = self.child.try_wait().expect("our child");
            ended.ok_or_else(|| self.seen.clone())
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
