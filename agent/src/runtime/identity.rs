//! Identifies processes by their start time.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::path::Path;

use rustix::process::Signal;

use super::handle::ProcessHandle;

/// Fields of `/proc/<pid>/stat`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessStat {
    /// Its short name.
    pub command: String,
    /// One letter.
    pub state: char,
    /// Its parent.
    pub parent: u32,
    /// Its session.
    pub session: u32,
    /// When it started, in clock ticks since boot.
    pub start_ticks: u64,
}

impl ProcessStat {
    /// Reads it below `procfs`; `None` when there is no such process.
    #[must_use]
    pub fn read(procfs: &Path, pid: u32) -> Option<Self> {
        Self::parse(&std::fs::read_to_string(procfs.join(format!("{pid}/stat"))).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // The name stands in parentheses and may hold blanks and parentheses itself.
        let (before, after) = text.rsplit_once(')')?;
        let command = before.split_once('(')?.1.to_owned();
        let fields: Vec<&str> = after.split_whitespace().collect();
        // Field 3 of proc(5) is the first here.
        let number = |field: usize| fields.get(field.checked_sub(3)?)?.parse::<u64>().ok();
        Some(Self {
            command,
            state: fields.first()?.chars().next()?,
            parent: u32::try_from(number(4)?).ok()?,
            session: u32::try_from(number(6)?).ok()?,
            start_ticks: number(22)?,
        })
    }
}

/// A handle on process `pid` if it is still the one that started at `start_ticks`.
///
/// The handle is opened before the comparison, so the pid cannot be reused in between.
///
/// # Errors
/// The kernel refuses the handle for another reason than that there is no such process.
pub fn open_same(procfs: &Path, pid: u32, start_ticks: u64) -> io::Result<Option<ProcessHandle>> {
    let Some(handle) = ProcessHandle::open(pid)? else {
        return Ok(None);
    };
    let same = ProcessStat::read(procfs, pid).is_some_and(|stat| stat.start_ticks == start_ticks);
    Ok(same.then_some(handle))
}

/// Sends `signal` once to each process that `list` names now, oldest first: a shell has its signal
/// before it sees its child exit, and what a handler starts is left alone.
pub(crate) fn signal_all(list: impl Fn() -> BTreeSet<u32>, signal: Signal) {
    let procfs = Path::new("/proc");
    let started = |pid| Some((ProcessStat::read(procfs, pid)?.start_ticks, pid));
    let by_age: BTreeSet<(u64, u32)> = list().into_iter().filter_map(started).collect();
    // An id that was reused before its start time was read is not on a second list.
    let members = list();
    for (start_ticks, pid) in by_age.into_iter().filter(|(_, pid)| members.contains(pid)) {
        if let Ok(Some(handle)) = open_same(procfs, pid, start_ticks) {
            handle.signal(signal);
        }
    }
}

pub(crate) fn all_pids(procfs: &Path) -> Vec<u32> {
    let Ok(entries) = std::fs::read_dir(procfs) else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect()
}

/// Those of `parent` and its children that wait for a file system or a driver. Waits that any user
/// can cause, such as for a FIFO, are interruptible and do not count.
pub(crate) fn blocked(procfs: &Path, parent: u32) -> Vec<super::StuckProcess> {
    /// FUSE waits here, interruptibly until the first signal.
    const FUSE_WAIT: &str = "request_wait_answer";
    let is_child =
        |pid: &u32| ProcessStat::read(procfs, *pid).is_some_and(|it| it.parent == parent);
    let family = all_pids(procfs)
        .into_iter()
        .filter(is_child)
        .chain([parent]);
    family
        .filter_map(|pid| describe(procfs, pid))
        .filter(|it| it.state == "D" || it.wait_channel == FUSE_WAIT)
        .collect()
}

/// Describes a process that does not exit: its state, name and wait channel.
pub(crate) fn describe(procfs: &Path, pid: u32) -> Option<super::StuckProcess> {
    let stat = ProcessStat::read(procfs, pid)?;
    let channel = std::fs::read_to_string(procfs.join(format!("{pid}/wchan")));
    let mut wait_channel = String::new();
    // "0" means that it does not wait.
    for letter in channel
        .unwrap_or_default()
        .trim()
        .chars()
        .filter(|letter| *letter != '0')
        .take(64)
    {
        let _infallible = wait_channel.write_char(letter);
    }
    Some(super::StuckProcess {
        pid,
        state: stat.state.to_string(),
        wait_channel,
        command: stat.command,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_misleading_command_name() {
        let text = "7 (a) b (c) R 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4711 0 0";

        let stat = ProcessStat::parse(text).expect("a stat line");

        assert_eq!(stat.command, "a) b (c");
        assert_eq!(
            (stat.state, stat.parent, stat.session, stat.start_ticks),
            ('R', 1, 7, 4711)
        );
    }

    #[test]
    fn start_time_identifies_process() {
        let procfs = Path::new("/proc");
        let own = std::process::id();
        let stat = ProcessStat::read(procfs, own).expect("we are alive");

        let same = open_same(procfs, own, stat.start_ticks).expect("a handle");
        let other = open_same(procfs, own, stat.start_ticks + 1).expect("a handle");

        assert!(same.is_some());
        assert!(other.is_none(), "another start time is another process");
    }
}
