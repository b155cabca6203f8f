//! Stops a step at a deadline the way Ctrl-C would, so that the test runners clean up.

use std::collections::HashMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_process};

use crate::children::Process;

const POLL: Duration = Duration::from_millis(100);

/// The time to clean up. It also bounds a program that ignores SIGINT, as background jobs do.
const GRACE: Duration = Duration::from_secs(60);

/// Runs `step`, and from `deadline` on interrupts every program that it starts. Returns `None` if
/// there was one to interrupt.
pub(super) fn run_until<T>(deadline: Option<Instant>, step: impl FnOnce() -> T) -> Option<T> {
    let Some(deadline) = deadline else {
        return Some(step());
    };
    let (running, ended) = mpsc::sync_channel::<()>(0);
    let watchdog = thread::spawn(move || {
        let mut interrupted = HashMap::new();
        let mut wait = deadline.saturating_duration_since(Instant::now());
        while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
            wait = POLL;
            let processes = Process::all();
            for child in children_in_group(&processes, getpid()) {
                let since = *interrupted.entry(child).or_insert_with(|| {
                    // Only once: a second signal would abort its clean-up.
                    signal_tree(&processes, child, Signal::INT);
                    Instant::now()
                });
                if since.elapsed() > GRACE {
                    signal_tree(&processes, child, Signal::KILL);
                }
            }
        }
        interrupted.is_empty()
    });
    let result = step();
    drop(running);
    watchdog.join().is_ok_and(|it| it).then_some(result)
}

/// The children of a process that are in this group. Signalling the whole group would also hit
/// whatever started xtask.
fn children_in_group(processes: &[Process], parent: Pid) -> impl Iterator<Item = Pid> {
    let is_child = move |it: &&Process| it.parent == parent && it.group == Some(getpgrp());
    processes.iter().filter(is_child).map(|it| it.pid)
}

fn signal_tree(processes: &[Process], pid: Pid, signal: Signal) {
    let _already_ended = kill_process(pid, signal);
    children_in_group(processes, pid).for_each(|child| signal_tree(processes, child, signal));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn interrupts_each_program_of_a_late_step() {
        // The shell waits for its child, so this ends only if that is interrupted too.
        let forever = || {
            let mut shell = Command::new("env");
            shell.args([
                "--default-signal=INT",
                "sh",
                "-c",
                "tail -f /dev/null; true",
            ]);
            assert!(!shell.status().expect("a shell").success());
        };
        let soon = Instant::now() + POLL * 5;
        assert_eq!(run_until(Some(soon), forever), None);
        let late = Instant::now() + Duration::from_secs(3600);
        assert_eq!(run_until(Some(late), || 7), Some(7));
    }
}
