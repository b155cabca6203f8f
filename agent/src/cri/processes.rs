//! Finds and signals a container's processes through its cgroup. CRI cannot send signals, and this
//! also works while the runtime is unavailable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_model::Exit;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{Instant, sleep};

use crate::cgroup::PodCgroup;
use crate::runtime::handle::ProcessHandle;
use crate::runtime::identity::{self, ProcessStat, open_same};

const PROCFS: &str = "/proc";
/// How long a process may take to exit after its streams have closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Runtimes report death by a signal as this plus the signal's number.
pub(super) const SIGNAL_EXIT_BASE: u8 = 128;

/// A process, identified by pid and start time to survive pid reuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pid: u32,
    start_ticks: u64,
}

impl Process {
    /// Whether it is alive and has executed its command, rather than still being `runc:[…]`.
    pub(super) fn is_set_up(&self) -> bool {
        let stat = ProcessStat::read(Path::new(PROCFS), self.pid);
        let same = stat.filter(|stat| stat.start_ticks == self.start_ticks);
        same.is_some_and(|stat| !stat.command.contains(":["))
    }

    /// Opens a handle, if the process still exists.
    pub(super) fn hold(self) -> Option<HeldProcess> {
        let handle = open_same(Path::new(PROCFS), self.pid, self.start_ticks).ok()??;
        let process = self;
        Some(HeldProcess { process, handle })
    }

    /// Signals its process group, if the process still exists.
    pub(super) fn signal(&self, signal: Signal) {
        let same = open_same(Path::new(PROCFS), self.pid, self.start_ticks);
        let Ok(Some(handle)) = same else {
            return;
        };
        // A container runtime makes each command a process group leader.
        let group = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if group.is_none_or(|group| kill_process_group(group, signal).is_err()) {
            handle.signal(signal);
        }
    }
}

/// A handle, which gives the exit status independently of the runtime.
#[derive(Debug)]
pub(super) struct HeldProcess {
    process: Process,
    handle: ProcessHandle,
}

impl HeldProcess {
    pub(super) fn is_alive(&self) -> bool {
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
    pub(super) async fn await_exit_code(&self) -> Option<u8> {
        let until = Instant::now() + EXIT_TIMEOUT;
        loop {
            let code = self.exit_code();
            if code.is_some() || Instant::now() > until {
                return code;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Its exit code as container runtimes write it, once it is known; see [`ProcessHandle::exit`].
    pub(super) fn exit_code(&self) -> Option<u8> {
        match self.handle.exit()? {
            Exit::Code(code) => Some(code),
            Exit::Signal(signal) => signal.checked_add(SIGNAL_EXIT_BASE),
        }
    }
}

/// The processes in one container's cgroup.
#[derive(Clone, Debug)]
pub(super) struct Processes {
    list: Option<PathBuf>,
    /// The container shares its PID namespace.
    are_shared: bool,
}

impl Processes {
    pub(super) fn of(pod_cgroup: &PodCgroup, container: &str, are_shared: bool) -> Self {
        let (own, container) = (
            pod_cgroup.cgroup.owned_v1(),
            pod_cgroup.container(container),
        );
        let pod_cgroup = pod_cgroup.cgroup.v2.as_deref().or(own.first().copied());
        Self {
            list: pod_cgroup.map(|pod_cgroup| pod_cgroup.join(container).join("cgroup.procs")),
            are_shared,
        }
    }

    /// The main process: PID 1 of the container's namespace, or the oldest in a shared one.
    fn main_of(&self, pids: &[u32]) -> Option<u32> {
        if !self.are_shared {
            return pids.iter().copied().find(|pid| is_main(*pid));
        }
        let start_time =
            |pid: &u32| ProcessStat::read(Path::new(PROCFS), *pid).map(|it| it.start_ticks);
        let all = pids.iter().filter_map(|pid| Some((start_time(pid)?, *pid)));
        all.min().map(|(_, pid)| pid)
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        let path = self.list.as_deref();
        let content = path.and_then(|path| std::fs::read_to_string(path).ok());
        let content = content.unwrap_or_default();
        content.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Signals the main process.
    pub(super) fn signal(&self, signal: Signal) {
        for pid in self.pids() {
            // Open the handle before the check, so that a reused pid is never signalled.
            let Ok(Some(handle)) = ProcessHandle::open(pid) else {
                continue;
            };
            if self.main_of(&self.pids()) == Some(pid) {
                handle.signal(signal);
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

    pub(super) fn main(&self) -> Option<HeldProcess> {
        let pid = self.main_of(&self.pids())?;
        let start_ticks = ProcessStat::read(Path::new(PROCFS), pid)?.start_ticks;
        Process { pid, start_ticks }.hold()
    }

    /// The processes started by exec. They are session leaders whose parent is outside the
    /// container, which sets them apart from orphans.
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

    /// Kills the processes started by exec.
    pub(super) fn end_commands(&self) {
        // Until a main process exists, any process here is about to become it.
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
