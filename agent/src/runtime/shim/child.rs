//! Sets up a task's process between fork and exec: cgroups, limits, namespaces, user and streams.
//!
//! Unless [`Child::allocates`], this code may run in the shim's own memory and be killed at any
//! instruction. It must therefore not allocate, take a lock or panic.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, IoSlice, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use mete_common::tmpdir;
use mete_model::task::Redirect;
use mete_proto::exec::{ERROR, OUTPUT, START_NOTICE, open_output};
use mete_proto::internal::v1::{
    LaunchFailure, ShimGo, ShimSessionEvent, ShimSpec, ShimWindow, shim_session_event,
};
use prost::Message;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Gid, Resource, Rlimit, Signal, Uid};
use rustix::pty::OpenptFlags;
use rustix::thread::{
    CapabilitySet, move_into_link_name_space, remove_capability_from_bounding_set,
};

use super::init::Namespaces;
use super::plan::{Plan, Program};
use super::system;
use crate::runtime::view::scratch::check_output;
use crate::runtime::{frame, spawn, stage};

/// First byte of the child's report: ready, waits at the gate.
pub(super) const READY: u8 = b'R';
/// First byte of the child's report: errno (little-endian) follows, then the stage, the subject and
/// a message, separated by NUL.
pub(super) const FAILED: u8 = b'F';

#[derive(Clone, Copy, Debug)]
pub(super) enum Streams<Fd = OwnedFd> {
    /// Pipes. Without one for stdin, that is empty.
    Pipes {
        stdin: Option<Fd>,
        stdout: Fd,
        stderr: Fd,
    },
    /// A terminal that the child creates, in the command's namespaces and as its user. The master
    /// side is sent over `to`.
    Terminal { size: ShimWindow, to: Fd },
}

/// The child's ends of its pipes and sockets.
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) streams: Streams,
    /// With `None`, it starts at once.
    pub(super) gate: Option<OwnedFd>,
    pub(super) report: OwnedFd,
}

/// A process to start. It has its own copy of the descriptors, which it knows by number.
#[derive(Clone, Debug)]
pub(super) struct Child {
    plan: Arc<Plan>,
    streams: Streams<RawFd>,
    /// The reading end, and the shim's end, which would keep the gate from closing.
    gate: Option<(RawFd, RawFd)>,
    report: RawFd,
    /// `None` if the run uses those of the host.
    pub(super) namespaces: Option<Namespaces<RawFd>>,
}

/// One of the descriptors that a child inherits.
#[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
pub(super) fn borrow(number: RawFd) -> BorrowedFd<'static> {
    // SAFETY: the shim keeps these open until the child exists, and the child while it uses them.
    unsafe { BorrowedFd::borrow_raw(number) }
}

struct Failed<'a> {
    stage: &'static str,
    /// A path or name; may be empty.
    subject: &'a [u8],
    error: io::Error,
}

fn at<E: Into<io::Error>>(stage: &'static str) -> impl FnOnce(E) -> Failed<'static> {
    move |error| Failed {
        stage,
        subject: &[],
        error: error.into(),
    }
}

impl Child {
    pub(super) fn new(
        plan: Plan,
        ends: &Ends,
        shims_gate: Option<&OwnedFd>,
        namespaces: Option<&Namespaces>,
    ) -> Self {
        let raw = OwnedFd::as_raw_fd;
        let streams = match &ends.streams {
            Streams::Pipes {
                stdin,
                stdout,
                stderr,
            } => Streams::Pipes {
                stdin: stdin.as_ref().map(raw),
                stdout: raw(stdout),
                stderr: raw(stderr),
            },
            Streams::Terminal { size, to } => Streams::Terminal {
                size: *size,
                to: raw(to),
            },
        };
        Self {
            plan: Arc::new(plan),
            streams,
            gate: ends.gate.as_ref().map(raw).zip(shims_gate.map(raw)),
            report: raw(&ends.report),
            namespaces: namespaces.map(Namespaces::as_raw),
        }
    }

    /// Whether it needs its own memory: for a terminal, output files or variables from the gate.
    pub(super) fn allocates(&self) -> bool {
        let spec = &self.plan.spec;
        matches!(self.streams, Streams::Terminal { .. })
            || spec.redirect_stdout
            || spec.redirect_stderr
            || [OUTPUT, ERROR]
                .into_iter()
                .any(|it| spec.environment.contains_key(it))
            || !spec.go_at_once
    }

    /// Executes the command, or reports why that failed.
    pub(super) fn become_command(&self, in_cgroup: bool) -> ! {
        let Failed {
            stage,
            subject,
            error,
        } = match self.prepare(in_cgroup).and_then(|()| self.wait_for_go()) {
            Ok(go) => at(stage::EXECVE)(self.execute(go)),
            Err(failed) => failed,
        };
        let errno = error.raw_os_error().unwrap_or(0).to_le_bytes();
        // Only a child that may allocate has errors with a message.
        let message = error.get_ref().map(ToString::to_string).unwrap_or_default();
        let parts: [&[u8]; 7] = [
            &[FAILED],
            &errno,
            stage.as_bytes(),
            &[0],
            subject,
            &[0],
            message.as_bytes(),
        ];
        let _shim_gone = rustix::io::writev(borrow(self.report), &parts.map(IoSlice::new));
        spawn::exit_now(127)
    }

    fn prepare(&self, in_cgroup: bool) -> Result<(), Failed<'_>> {
        let (plan, spec) = (&*self.plan, &self.plan.spec);
        rustix::process::setsid().map_err(at("call setsid"))?;
        system::reset_signals().map_err(at("reset signals"))?;
        if let Streams::Pipes {
            stdin,
            stdout,
            stderr,
        } = self.streams
        {
            connect(stdin.map(borrow), borrow(stdout), borrow(stderr))
                .map_err(at("connect the output"))?;
        }
        system::normal_scheduling().map_err(at("set the scheduling policy"))?;
        for path in plan
            .v1_tasks
            .iter()
            .chain(plan.v2_procs.iter().filter(|_| !in_cgroup))
        {
            write(path, "0").map_err(|error| Failed {
                stage: "enter cgroup",
                subject: path.as_bytes(),
                error,
            })?;
        }
        if let Some(path) = &plan.resctrl_tasks {
            write(path, "0").map_err(at("join the resctrl group"))?;
        }
        // Only root may lower it; what could not be lowered is not worth a failed launch.
        let _refused = write(c"/proc/self/oom_score_adj", &plan.oom_score);
        limits(spec)?;
        if let Some(cpus) = &plan.affinity {
            rustix::thread::sched_setaffinity(None, cpus).map_err(at("set the CPU affinity"))?;
        }
        for namespace in self.namespaces.iter().flat_map(|it| [it.ipc, it.mount]) {
            move_into_link_name_space(borrow(namespace), None)
                .map_err(at("enter the task's namespaces"))?;
        }
        rustix::process::umask(plan.umask);
        let _refused = rustix::process::setpriority_process(None, 0);
        if let Some(user) = &spec.user {
            system::become_user(
                Uid::from_raw(user.uid),
                Gid::from_raw(user.gid),
                &plan.groups,
            )
            .map_err(at("switch to the task's user"))?;
        }
        if let Streams::Terminal { size, to } = self.streams {
            terminal(size, borrow(to)).map_err(at("create a terminal"))?;
        }
        if !spec.allow_setuid {
            rustix::thread::set_no_new_privs(true).map_err(at("set no_new_privs"))?;
        }
        let mut entered = rustix::process::chdir(plan.working_directory.as_c_str());
        // The job's directory may be gone. Any other command could do harm in the wrong one.
        if entered.is_err()
            && spec
                .command
                .get(1)
                .is_some_and(|it| it == crate::runtime::SSH_SERVER)
        {
            entered = rustix::process::chdir(c"/");
        }
        entered.map_err(|error| Failed {
            subject: spec.working_directory.as_bytes(),
            ..at(stage::CHDIR)(error)
        })?;
        // As the task's user, and before the gate: no member of a gang truncates what another wrote.
        redirect(spec).map_err(at(stage::OPEN_OUTPUT))?;
        // After the change of user, which would clear it.
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .map_err(at("set the parent-death signal"))?;
        if self.namespaces.is_none() && std::os::unix::process::parent_id() != plan.shim_pid {
            // The shim died before the signal was set. Inside a PID namespace the shim has no pid,
            // and its death closes the gate instead.
            spawn::exit_now(127);
        }
        spawn::close_on_exec_from(3);
        rustix::io::write(borrow(self.report), &[READY])
            .map(drop)
            .map_err(at("report"))
    }

    /// Blocks until the gate opens, and exits if it closes instead. Returns the variables that
    /// came through the gate, if any can.
    #[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
    fn wait_for_go(&self) -> Result<Option<ShimGo>, Failed<'static>> {
        const STAGE: &str = "wait for the start signal";
        let (Some((gate, shims_end)), spec) = (self.gate, &self.plan.spec) else {
            return Ok(None);
        };
        // SAFETY: this process does not use its copy.
        unsafe { rustix::io::close(shims_end) };
        if rustix::io::read(borrow(gate), &mut [0]).map_err(at(STAGE))? == 0 {
            spawn::exit_now(0);
        }
        if spec.go_at_once {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        // SAFETY: nothing else in this process uses or closes it. A duplicate could exceed `nofile`.
        let mut gate = unsafe { File::from_raw_fd(gate) };
        gate.read_to_end(&mut bytes).map_err(at(STAGE))?;
        ShimGo::decode(bytes.as_slice())
            .map(Some)
            .map_err(at(STAGE))
    }

    /// Creates `TMPDIR`. If that is unusable, returns the program with the default instead.
    fn tmpdir_fallback(&self) -> Option<&Program> {
        let (path, fallback) = self.plan.tmpdir.as_ref()?;
        if tmpdir::ensure(path) {
            return None;
        }
        if self.gate.is_some() {
            tmpdir::warn(rustix::stdio::stderr(), path);
        }
        Some(fallback)
    }

    /// Executes the command, with any variables that the plan could not know.
    fn execute(&self, go: Option<ShimGo>) -> io::Error {
        let fallback = self.tmpdir_fallback();
        let spec = &self.plan.spec;
        // Only the task's own command has a gate.
        if let Some(notice) = spec
            .environment
            .get(START_NOTICE)
            .filter(|_| self.gate.is_some())
        {
            let line = [notice.as_bytes(), b"\n"].map(io::IoSlice::new);
            let _only_advice = rustix::io::writev(rustix::stdio::stderr(), &line);
        }
        let is_script = spec.redirect_stdout
            && spec
                .environment
                .contains_key(super::batch_script::PROPAGATE);
        if go.is_none() && !is_script {
            return fallback.unwrap_or(&self.plan.program).execute();
        }
        let mut environment = spec.environment.clone();
        if fallback.is_some() {
            tmpdir::reset(&mut environment);
        }
        environment.extend(go.unwrap_or_default().environment);
        if is_script {
            environment.insert("SLURM_TASK_PID".to_owned(), std::process::id().to_string());
        }
        let error = match Program::new(&spec.command, &environment) {
            Ok(program) => program.execute(),
            Err(error) => error,
        };
        if let Some(interpreter) = spec.command.first().filter(|_| is_script) {
            super::batch_script::report_exec_failure(interpreter, &error);
        }
        error
    }
}

fn write(path: &CStr, value: &str) -> io::Result<()> {
    let file = rustix::fs::open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, value.as_bytes())?;
    Ok(())
}

/// Makes these the command's input, output and error output.
fn connect<Fd: AsFd>(stdin: Option<Fd>, stdout: Fd, stderr: Fd) -> io::Result<()> {
    if let Some(stdin) = stdin {
        rustix::stdio::dup2_stdin(stdin)?;
    }
    rustix::stdio::dup2_stdout(stdout)?;
    Ok(rustix::stdio::dup2_stderr(stderr)?)
}

/// Replaces stdout and stderr with files, if the spec asks for that.
fn redirect(spec: &ShimSpec) -> io::Result<()> {
    let redirect = Redirect::new(
        spec.redirect_stdout,
        spec.redirect_stderr,
        spec.redirect_append,
    );
    if redirect.stdout {
        super::batch_script::prepare(&spec.environment)?;
    }
    let (stdout, stderr) = open_output(redirect, |name| spec.environment.get(name))?;
    check_output(spec)?;
    stdout.map(rustix::stdio::dup2_stdout).transpose()?;
    stderr.map(rustix::stdio::dup2_stderr).transpose()?;
    Ok(())
}

/// Creates a controlling terminal and sends its master side over `to`.
fn terminal(size: ShimWindow, to: BorrowedFd<'_>) -> io::Result<()> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let other_end = rustix::pty::openpt(flags)?;
    rustix::pty::unlockpt(&other_end)?;
    let own = rustix::pty::ioctl_tiocgptpeer(&other_end, flags)?;
    let number = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
    let size = rustix::termios::Winsize {
        ws_row: number(size.rows),
        ws_col: number(size.columns),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    rustix::termios::tcsetwinsize(&own, size)?;
    rustix::process::ioctl_tiocsctty(&own)?;
    connect(Some(&own), &own, &own)?;
    let event = ShimSessionEvent {
        what: Some(shim_session_event::What::Input(true)),
    };
    // A few bytes into an empty socket: they go at once or not at all.
    frame::send_with(to, &frame::encode(&event)?, &[other_end.as_fd()]).map(drop)
}

/// Decodes the failure in a child's report, if it has one.
pub(super) fn failure(reported: &[u8], command: &[String]) -> Option<LaunchFailure> {
    let (&FAILED, rest) = reported.split_first()? else {
        return None;
    };
    let number = rest.get(..4).and_then(|bytes| bytes.try_into().ok());
    let text = rest.get(4..).unwrap_or_default();
    let mut parts = text
        .splitn(3, |byte| *byte == 0)
        .map(String::from_utf8_lossy);
    let stage = parts.next().unwrap_or_default().into_owned();
    let subject = parts.next().unwrap_or_default();
    let errno = number.map_or(0, i32::from_le_bytes);
    let text = match errno {
        0 => parts.next().unwrap_or_default().into_owned(),
        errno => io::Error::from_raw_os_error(errno).to_string(),
    };
    let text = match command.first() {
        Some(program) if stage == stage::EXECVE => format!("'{program}': {text}"),
        Some(_) | None if subject.is_empty() => text,
        Some(_) | None
            if errno == libc::ENOENT
                && stage == stage::CHDIR
                && stage::is_unmounted(std::path::Path::new(&*subject)) =>
        {
            format!("{subject}: {text}{}", stage::UNMOUNTED)
        }
        Some(_) | None => format!("{subject}: {text}"),
    };
    Some(LaunchFailure { stage, errno, text })
}

fn limits(spec: &ShimSpec) -> Result<(), Failed<'_>> {
    for limit in &spec.limits {
        let Some(resource) = resource(&limit.name) else {
            // The plan accepts only one other name, that of the disk quota.
            drop_quota_override().map_err(at("drop CAP_SYS_RESOURCE"))?;
            continue;
        };
        let unlimited = |value: u64| (value != u64::MAX).then_some(value);
        let mut wanted = Rlimit {
            current: unlimited(limit.soft),
            maximum: unlimited(limit.hard),
        };
        if rustix::process::setrlimit(resource, wanted).is_err() {
            // Only root can raise a hard limit, so clamp to the current one.
            let own = rustix::process::getrlimit(resource);
            let lower = |one: Option<u64>, other: Option<u64>| match (one, other) {
                (Some(one), Some(other)) => Some(one.min(other)),
                (one, other) => one.or(other),
            };
            wanted.maximum = lower(wanted.maximum, own.maximum);
            wanted.current = lower(wanted.current, wanted.maximum);
            rustix::process::setrlimit(resource, wanted)
                .map_err(io::Error::from)
                .map_err(|error| Failed {
                    stage: "set a resource limit",
                    subject: limit.name.as_bytes(),
                    error,
                })?;
        }
    }
    Ok(())
}

/// Drops `CAP_SYS_RESOURCE`, with which even a root task could exceed its disk quota.
fn drop_quota_override() -> io::Result<()> {
    let all_limits = CapabilitySet::SYS_RESOURCE;
    match remove_capability_from_bounding_set(all_limits) {
        // A process that may not drop the capability does not have it.
        Ok(()) | Err(rustix::io::Errno::PERM) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

pub(crate) fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "cpu" => Resource::Cpu,
        "fsize" => Resource::Fsize,
        "data" => Resource::Data,
        "stack" => Resource::Stack,
        "core" => Resource::Core,
        "nproc" => Resource::Nproc,
        "nofile" => Resource::Nofile,
        "memlock" => Resource::Memlock,
        "as" => Resource::As,
        "locks" => Resource::Locks,
        "sigpending" => Resource::Sigpending,
        "msgqueue" => Resource::Msgqueue,
        "nice" => Resource::Nice,
        "rtprio" => Resource::Rtprio,
        "rttime" => Resource::Rttime,
        _ => return None,
    })
}
