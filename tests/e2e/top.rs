//! The interactive view of `mete top`, on a real terminal.

use rustix::process::{Pid, Signal, kill_process};

use crate::support::Site;
use crate::support::terminal::Pty;

const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?1049l";

#[test]
fn restores_terminal_on_exit() {
    let site = Site::dev(&[]);
    let mut pty = Pty::spawn(&site, &["top"]);
    pty.read_until("Roles");
    pty.send("n");
    pty.read_until("MEMORY");
    pty.send("x");
    pty.read_until(LEAVE_ALTERNATE_SCREEN);
    assert_eq!(pty.wait(), Some(0));

    for signal in [Signal::TERM, Signal::HUP, Signal::QUIT] {
        let mut pty = Pty::spawn(&site, &["top"]);
        pty.read_until("Roles");
        kill_process(Pid::from_child(&pty.child), signal).expect("our child");
        pty.read_until(LEAVE_ALTERNATE_SCREEN);
        assert_eq!(pty.wait(), Some(0));
    }
}

#[test]
fn marks_stale_data() {
    let mut site = Site::dev(&[]);
    let mut pty = Pty::spawn(&site, &["top"]);
    pty.read_until("Roles");
    site.kill("dev");
    pty.read_until("DATE,");
    pty.send("x");
    assert_eq!(pty.wait(), Some(0));
}
