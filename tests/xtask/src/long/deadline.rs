//! Stops a step at a deadline the way Ctrl-C would, so that the test runners clean up.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_process};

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
        let mut interrupted = BTreeMap::new();
        let mut wait = deadline.saturating_duration_since(Instant::now());
        while ended.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
            wait = POLL;
            let group = process_group();
            for child in children(&group, getpid().as_raw_pid()) {
                let since = *interrupted.entry(child).or_insert_with(|| {
                    // Only once: a second signal would abort its clean-up.
                    signal_tree(&group, child, Signal::INT);
                    Instant::now()
                });
                if since.elapsed() > GRACE {
                    signal_tree(&group, child, Signal::KILL);
                }
            }
        }
        interrupted.is_empty()
    });
    let result = step();
    drop(running);
    watchdog.join().is_ok_and(|it| it).then_some(result)
}

/// The id and parent of each process in this group. Signalling the whole group would also hit
/// whatever started xtask.
fn process_group() -> Vec<(i32, i32)> {
    let member = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
        let mut number = || fields.next()?.parse::<i32>().ok();
        let (parent, group) = (number()?, number()?);
        (group == getpgrp().as_raw_pid()).then_some((pid, parent))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(member).collect()
}

fn children(group: &[(i32, i32)], parent: i32) -> impl Iterator<Item = i32> {
    group.iter().filter(move |it| it.1 == parent).map(|it| it.0)
}

fn signal_tree(group: &[(i32, i32)], pid: i32, signal: Signal) {
    let _already_ended = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
    children(group, pid).for_each(|child| signal_tree(group, child, signal));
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
