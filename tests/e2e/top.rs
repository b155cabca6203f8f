//! The interactive view of `mete top`, on a real terminal.

use rustix::process::{Pid, Signal, kill_process};

use crate::support::Site;
use crate::support::terminal::Typed;

const LEAVE_ALTERNATE_SCREEN: &str = "\u{1b}[?1049l";

#[test]
fn top_restores_the_terminal_after_a_key_or_a_signal() {
    let site = Site::dev(&[]);
    let mut typed = Typed::at(&site, &["top"]);
    typed.shows("Roles");
    typed.types("n");
    typed.shows("MEMORY");
    typed.types("x");
    typed.shows(LEAVE_ALTERNATE_SCREEN);
    assert_eq!(typed.ends(), Some(0));

    for signal in [Signal::TERM, Signal::HUP, Signal::QUIT] {
        let mut typed = Typed::at(&site, &["top"]);
        typed.shows("Roles");
        kill_process(Pid::from_child(&typed.child), signal).expect("our child");
        typed.shows(LEAVE_ALTERNATE_SCREEN);
        assert_eq!(typed.ends(), Some(0));
    }
}

#[test]
fn top_marks_its_data_as_old_when_the_master_is_gone() {
    let mut site = Site::dev(&[]);
    let mut typed = Typed::at(&site, &["top"]);
    typed.shows("Roles");
    site.kill("dev");
    typed.shows("DATE,");
    typed.types("x");
    assert_eq!(typed.ends(), Some(0));
}
