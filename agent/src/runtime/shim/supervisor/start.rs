//! Creates a run's main process, with its namespaces, log, pipes and cgroups.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use mete_proto::internal::v1::{ShimSpec, ShimWindow};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::Pid;
use rustix::thread::move_into_link_name_space;

use super::super::child::{Child, Ends, Streams};
use super::super::init::Blank;
use super::super::log::LogWriter;
use super::super::plan::Plan;
use super::super::spawner;
use super::super::steps::Steps;
use super::Supervisor;
use crate::cgroup::TaskCgroup;
use crate::runtime::frame;
use crate::runtime::records::cgroup_from_wire;
use crate::runtime::spawn::{Forked, fork_into};

/// A stage and its error.
type Failed = (String, io::Error);

const DEFAULT_WINDOW: ShimWindow = ShimWindow {
    columns: 80,
    rows: 24,
};

fn at(stage: &'static str) -> impl FnOnce(io::Error) -> Failed {
    move |error| (stage.to_owned(), error)
}

fn run_cgroup(spec: &ShimSpec) -> TaskCgroup {
    spec.cgroups
        .as_ref()
        .map(cgroup_from_wire)
        .unwrap_or_default()
}

/// The shim's ends of the child's pipes and sockets.
struct ShimEnds {
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
    terminal_socket: Option<OwnedFd>,
    gate: OwnedFd,
    report: OwnedFd,
}

impl Supervisor {
    pub(super) fn make_child(&mut self, blank: Option<Blank>) -> Result<(), Failed> {
        self.open_view(blank)?;
        self.steps =
            Steps::open(&self.spec, &run_cgroup(&self.spec)).map_err(at("prepare job steps"))?;
        let limit = self
            .spec
            .log_file_bytes
            .saturating_mul(self.spec.log_files.into());
        let log = LogWriter::open(self.spec.log_directory.as_ref(), limit);
        self.log = Some(log.map_err(at("open the log"))?);
        let (own, ends) = self.ends().map_err(at("create a pipe"))?;
        self.main = Some(self.start_command(self.spec.clone(), &ends, Some(&own.gate))?);
        self.stdin = own.stdin.map(File::from);
        self.stdout = own.stdout.map(File::from);
        self.stderr = own.stderr.map(File::from);
        self.terminal_socket = own.terminal_socket;
        self.gate = Some(File::from(own.gate));
        self.report = Some(File::from(own.report));
        Ok(())
    }

    /// Creates the run's namespaces, if its spec asks for them.
    fn open_view(&mut self, blank: Option<Blank>) -> Result<(), Failed> {
        let Some(view) = &self.spec.view else {
            return Ok(());
        };
        let blank = blank.filter(|it| it.suits(view));
        let blank = blank.map_or_else(|| Blank::new(view), Ok);
        let init = blank.and_then(|it| it.fill(view));
        let init = init.map_err(at("set up the task's namespaces"))?;
        if let Some(process) = &init.process {
            self.processes.exclude(process.pid());
        }
        self.init = Some(init);
        Ok(())
    }

    fn ends(&self) -> io::Result<(ShimEnds, Ends)> {
        let (report, child_report) = pipe()?;
        let (child_gate, gate) = pipe()?;
        rustix::io::ioctl_fionbio(&report, true)?;
        let mut own = ShimEnds {
            stdin: None,
            stdout: None,
            stderr: None,
            terminal_socket: None,
            gate,
            report,
        };
        let streams = if self.spec.terminal {
            let (terminal_socket, to) = std::os::unix::net::UnixStream::pair()?;
            terminal_socket.set_nonblocking(true)?;
            own.terminal_socket = Some(terminal_socket.into());
            let to = to.into();
            Streams::Terminal {
                size: DEFAULT_WINDOW,
                to,
            }
        } else {
            self.pipes(&mut own)?
        };
        let ends = Ends {
            streams,
            gate: Some(child_gate),
            report: child_report,
        };
        Ok((own, ends))
    }

    fn pipes(&self, own: &mut ShimEnds) -> io::Result<Streams> {
        let (stdout, child_stdout) = pipe()?;
        let (stderr, child_stderr) = pipe()?;
        self.chown_to_user([&child_stdout, &child_stderr])?;
        for reading in [&stdout, &stderr] {
            rustix::io::ioctl_fionbio(reading, true)?;
            if rustix::process::geteuid().is_root() {
                // For bursts. Other users have a small allowance of pipe space between them all.
                let _smaller = rustix::pipe::fcntl_setpipe_size(reading, 1 << 20);
            }
        }
        (own.stdout, own.stderr) = (Some(stdout), Some(stderr));
        let mut child_stdin = None;
        if self.spec.stdin {
            let (peer_end, stdin) = pipe()?;
            self.chown_to_user([&peer_end])?;
            rustix::io::ioctl_fionbio(&stdin, true)?;
            (child_stdin, own.stdin) = (Some(peer_end), Some(stdin));
        }
        Ok(Streams::Pipes {
            stdin: child_stdin,
            stdout: child_stdout,
            stderr: child_stderr,
        })
    }

    /// Gives the pipes to the task's user, so that it can reopen them as `/dev/stdout` and
    /// `/dev/stderr`.
    pub(super) fn chown_to_user<const N: usize>(&self, ends: [&OwnedFd; N]) -> io::Result<()> {
        let Some(user) = &self.spec.user else {
            return Ok(());
        };
        for end in ends {
            std::os::unix::fs::fchown(end, Some(user.uid), Some(user.gid))?;
        }
        Ok(())
    }

    /// Receives the master side of the child's terminal, if it has one.
    pub(super) fn take_terminal(&mut self) {
        let Some(terminal_socket) = self.terminal_socket.take() else {
            return;
        };
        let (mut bytes, mut descriptors) = ([0_u8; 64], VecDeque::new());
        let received = frame::receive(&terminal_socket, &mut bytes, &mut descriptors);
        let terminal = descriptors.pop_front().map(File::from);
        let own = terminal.ok_or_else(|| {
            let nothing = || {
                io::Error::other("the child process did not send its pseudo-terminal descriptor")
            };
            received.err().unwrap_or_else(nothing)
        });
        let own = own.and_then(|terminal| {
            rustix::io::ioctl_fionbio(&terminal, true)?;
            Ok((terminal.try_clone()?, terminal))
        });
        match own {
            Ok((input, output)) => {
                self.stdin = self.spec.stdin.then_some(input);
                self.stdout = Some(output);
            }
            Err(error) => {
                self.fail("create a terminal", &error);
                self.gate = None;
                self.go = None;
            }
        }
    }

    /// Starts a child in the run's cgroups and namespaces. Only the main process has a `gate`.
    pub(super) fn start_command(
        &self,
        spec: ShimSpec,
        ends: &Ends,
        gate: Option<&OwnedFd>,
    ) -> Result<Pid, Failed> {
        let cgroup = match &self.steps {
            Some(steps) => steps.main.clone(),
            None => run_cgroup(&spec),
        };
        let v2 = cgroup
            .v2
            .as_ref()
            .map(File::open)
            .transpose()
            .map_err(at("open cgroup"))?;
        let namespaces = self.init.as_ref().map(|init| &init.namespaces);
        let child = Child::new(Plan::new(spec, &cgroup)?, ends, gate, namespaces);
        // An exec command joins running processes. If they cause it to be killed for lack of
        // memory, the kernel also kills every process that shares its memory.
        let pid = match gate.and_then(|_| spawner::spawn(&child, v2.as_ref().map(File::as_raw_fd)))
        {
            Some(pid) => Ok(pid),
            None => fork(&child, v2.as_ref(), namespaces.map(|it| &it.pid)),
        };
        let invalid = || io::Error::other("the kernel returned an invalid pid");
        pid.and_then(|pid| Pid::from_raw(pid.cast_signed()).ok_or_else(invalid))
            .map_err(at("create a process"))
    }
}

#[expect(unsafe_code, reason = "clone has no safe wrapper")]
fn fork(child: &Child, cgroup: Option<&File>, pid_namespace: Option<&File>) -> io::Result<u32> {
    let join = |namespace: &File| move_into_link_name_space(namespace.as_fd(), None);
    let own = pid_namespace
        .map(|_| File::open("/proc/self/ns/pid"))
        .transpose()?;
    pid_namespace.map(join).transpose()?;
    // SAFETY: the only other thread, the spawner's, holds no lock that the copy needs.
    let pid = unsafe { fork_into(cgroup.map(AsFd::as_fd)) }.map(|side| match side {
        Forked::Child { in_cgroup } => child.become_command(in_cgroup),
        Forked::Parent { pid } => pid,
    });
    // Otherwise the shim could not create the next run's PID namespace.
    own.as_ref().map(join).transpose()?;
    pid
}

/// A pipe that no command inherits: reading end, writing end.
pub(super) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(pipe_with(PipeFlags::CLOEXEC)?)
}
