//! The processes of one container, by its control group: for signals, which the container runtime
//! cannot send, and for a look whether any is left while it is away.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_model::Exit;
use rustix::process::{Pid, Signal, kill_process_group, pidfd_send_signal};
use tokio::time::{Instant, sleep};

use crate::isolate::Nest;
use crate::runtime::identity::{self, ProcessStat, exit_of, open_same};

const PROCFS: &str = "/proc";
/// Between the end of a process's streams and its own.
const MOMENT: Duration = Duration::from_secs(1);
/// How container runtimes write that a signal was the end: this and the signal's number.
pub(super) const BY_SIGNAL: u8 = 128;

/// One process, which no other can be mistaken for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pid: u32,
    start_ticks: u64,
}

impl Process {
    /// Whether it is what was asked for, no longer the container runtime's own program that
    /// prepares it. Neither once it has ended.
    pub(super) fn is_set_up(&self) -> bool {
        let stat = ProcessStat::read(Path::new(PROCFS), self.pid);
        let same = stat.filter(|stat| stat.start_ticks == self.start_ticks);
        same.is_some_and(|stat| !stat.command.contains(":["))
    }

    /// Holds on to it, if it is still there.
    pub(super) fn hold(self) -> Option<Held> {
        let handle = open_same(Path::new(PROCFS), self.pid, self.start_ticks).ok()??;
        let process = self;
        Some(Held { process, handle })
    }

    /// Sends a signal to it and to whatever it started that did not leave its group, if it is still
    /// there.
    pub(super) fn signal(&self, signal: Signal) {
        let same = open_same(Path::new(PROCFS), self.pid, self.start_ticks);
        let Ok(Some(handle)) = same else {
            return;
        };
        // A container runtime makes each command the first of a group of its own.
        let group = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if group.is_none_or(|group| kill_process_group(group, signal).is_err()) {
            let _gone = pidfd_send_signal(&handle, signal);
        }
    }
}

/// A process of which the kernel tells how it ended, whatever becomes of the container runtime.
#[derive(Debug)]
pub(super) struct Held {
    process: Process,
    handle: OwnedFd,
}

impl Held {
    pub(super) fn is_there(&self) -> bool {
        let Process { pid, start_ticks } = self.process;
        !matches!(open_same(Path::new(PROCFS), pid, start_ticks), Ok(None))
    }

    /// See [`Process::is_set_up`].
    pub(super) fn is_set_up(&self) -> bool {
        self.process.is_set_up()
    }

    /// See [`Process::signal`].
    pub(super) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Its exit code, if it ends within a moment.
    pub(super) async fn last_word(&self) -> Option<u8> {
        let until = Instant::now() + MOMENT;
        loop {
            let code = self.exit_code();
            if code.is_some() || Instant::now() > until {
                return code;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Its exit code as container runtimes write it, once it is known; see [`exit_of`].
    pub(super) fn exit_code(&self) -> Option<u8> {
        match exit_of(&self.handle)? {
            Exit::Code(code) => Some(code),
            Exit::Signal(signal) => signal.checked_add(BY_SIGNAL),
        }
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Processes {
    list: Option<PathBuf>,
    /// They are numbered together with those of others.
    are_shared: bool,
}

impl Processes {
    /// Those of a container in a nest, which may see processes beside its own.
    pub(super) fn of(nest: &Nest, container: &str, are_shared: bool) -> Self {
        let own = nest.leaf.owned_v1();
        let nest = nest.leaf.v2.as_deref().or(own.first().copied());
        Self {
            list: nest.map(|nest| nest.join(container).join("cgroup.procs")),
            are_shared,
        }
    }

    /// The main one among these: number 1 of its own numbering, else the oldest.
    fn main_of(&self, pids: &[u32]) -> Option<u32> {
        if !self.are_shared {
            return pids.iter().copied().find(|pid| is_main(*pid));
        }
        let born = |pid: &u32| ProcessStat::read(Path::new(PROCFS), *pid).map(|it| it.start_ticks);
        let all = pids.iter().filter_map(|pid| Some((born(pid)?, *pid)));
        all.min().map(|(_, pid)| pid)
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        let path = self.list.as_deref();
        let content = path.and_then(|path| std::fs::read_to_string(path).ok());
        let content = content.unwrap_or_default();
        content.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Signals the main process: the first one of the container's own numbering.
    pub(super) fn signal(&self, signal: Signal) {
        for pid in self.pids() {
            // The handle first: what is looked at afterwards is then what is signalled.
            let Ok(Some(handle)) = identity::open(pid) else {
                continue;
            };
            if self.main_of(&self.pids()) == Some(pid) {
                let _gone = pidfd_send_signal(&handle, signal);
            }
        }
    }

    /// Signals every process but the main one.
    pub(super) fn signal_others(&self, signal: Signal) {
        if let Some(main) = self.main_of(&self.pids()) {
            let others = || self.pids().into_iter().filter(|pid| *pid != main).collect();
            identity::signal_all(others, signal);
        }
    }

    /// The main process, held on to.
    pub(super) fn main(&self) -> Option<Held> {
        let pid = self.main_of(&self.pids())?;
        let start_ticks = ProcessStat::read(Path::new(PROCFS), pid)?.start_ticks;
        Process { pid, start_ticks }.hold()
    }

    /// The commands that were begun beside the main process, from their set-up on: their parent is
    /// in no container, and each is the first of a session, unlike what one has left behind.
    pub(super) fn commands(&self) -> Vec<Process> {
        let pids = self.pids();
        let main = self.main_of(&pids);
        let others = pids.iter().filter(|pid| Some(**pid) != main);
        let commands = others.filter_map(|pid| {
            let stat = ProcessStat::read(Path::new(PROCFS), *pid)?;
            let is_command = !pids.contains(&stat.parent) && stat.session == *pid;
            is_command.then_some(Process {
                pid: *pid,
                start_ticks: stat.start_ticks,
            })
        });
        commands.collect()
    }

    /// Ends those commands by force.
    pub(super) fn end_commands(&self) {
        // Before there is a main process, what is here is about to become it.
        if self.main_of(&self.pids()).is_some() {
            let commands = self.commands();
            commands
                .iter()
                .for_each(|command| command.signal(Signal::KILL));
        }
    }
}

fn is_main(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("{PROCFS}/{pid}/status"));
    let status = status.unwrap_or_default();
    let mut numbers = status
        .lines()
        .filter_map(|line| line.strip_prefix("NSpid:"));
    let last = numbers.next().and_then(|all| all.split_whitespace().last());
    last == Some("1")
}
