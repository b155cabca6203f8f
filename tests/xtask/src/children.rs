//! Waits for xtask's child processes, and finds those that they leave behind.
//!
//! As a subreaper, xtask becomes the parent of each descendant whose own parent has ended. That
//! identifies them even with another user, session or environment, and never includes a stranger.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

const POLL: Duration = Duration::from_millis(20);

/// Bounds the wait for a killed process, which may be frozen or in uninterruptible sleep.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    pub(crate) parent: Pid,
    pub(crate) group: Option<Pid>,
}

impl Process {
    /// Every process of this machine that has a parent.
    pub(crate) fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|it| Self::read(&it)).collect()
    }

    fn read(entry: &fs::DirEntry) -> Option<Self> {
        let parse = |text: &str| Pid::from_raw(text.parse::<u32>().ok()?.cast_signed());
        let pid = parse(entry.file_name().to_str()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
        let (parent, group) = (parse(fields.next()?)?, parse(fields.next()?));
        Some(Self { pid, parent, group })
    }

    fn describe(&self) -> String {
        let pid = self.pid.as_raw_pid();
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let command = String::from_utf8_lossy(&command).replace(['\0', '\n'], " ");
        format!("process {pid}: {:.200}", command.trim_end())
    }
}

/// Waits for `child`, which must be the only one that xtask has started. Meanwhile it reaps adopted
/// processes as init would, since tests wait for those to disappear.
pub(crate) fn wait_for(child: &Child) -> io::Result<ExitStatus> {
    loop {
        if let Some((pid, status)) = retry_on_intr(|| wait(WaitOptions::empty()))?
            && pid == Pid::from_child(child)
        {
            return Ok(ExitStatus::from_raw(status.as_raw()));
        }
    }
}

/// Calls `run`, then kills and describes its processes that still exist after `grace`.
pub(crate) fn without_orphans<T>(
    grace: Duration,
    run: impl FnOnce() -> T,
) -> io::Result<(T, Vec<String>)> {
    set_child_subreaper(Some(getpid()))?;
    let result = run();
    let kill_at = Instant::now() + grace;
    let (mut killed, mut orphans) = (BTreeSet::new(), Vec::new());
    while has_live_children() && Instant::now() < kill_at + KILL_TIMEOUT {
        // The children of each killed process are adopted in turn.
        for child in Process::all().iter().filter(|it| it.parent == getpid()) {
            if Instant::now() >= kill_at && killed.insert(child.pid.as_raw_pid()) {
                orphans.push(child.describe());
                let _of_another_user = kill_process(child.pid, Signal::KILL);
            }
        }
        thread::sleep(POLL);
    }
    set_child_subreaper(None)?;
    Ok((result, orphans))
}

/// Reaps those that have ended.
fn has_live_children() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_no_children) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::process::{self, command};

    /// Starts a process that shares neither parent, session nor variables with this one.
    fn start_daemon() -> Pid {
        let script = "setsid env -i sleep 600 >/dev/null 2>&1 & echo $!";
        let pid = process::output(command("sh").args(["-c", script])).expect("a shell");
        Pid::from_raw(pid.trim().parse().expect("a number")).expect("a pid")
    }

    #[test]
    fn kills_only_its_own_orphans() {
        let stranger = start_daemon();
        let (own, orphans) = without_orphans(Duration::ZERO, start_daemon).expect("a subreaper");
        kill_process(stranger, Signal::KILL).expect("it still runs");
        let own = own.as_raw_pid();
        assert!(!Path::new(&format!("/proc/{own}")).exists());
        assert_eq!(orphans.len(), 1, "{orphans:?}");
        assert!(orphans[0].starts_with(&format!("process {own}: ")));
    }

    #[test]
    fn reaps_orphans_during_the_run() {
        let script = "pid=$(sleep 600 >/dev/null & echo $!); kill $pid
            timeout 60 tail -f -s 0.01 --pid $pid /dev/null && exit 7";
        let run = || process::run(command("sh").args(["-c", script]));
        let (result, orphans) = without_orphans(Duration::ZERO, run).expect("a subreaper");
        let error = result.expect_err("the script's exit code");
        assert_eq!(error.downcast_ref().and_then(ExitStatus::code), Some(7));
        assert_eq!(orphans, [""; 0]);
    }
}
