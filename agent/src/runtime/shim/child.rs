//! Sets up a task's process between fork and exec: cgroups, limits, namespaces, user and streams.
//! Runs in a fork of the single-threaded shim.

use std::collections::BTreeMap;
use std::ffi::{CString, NulError};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use mete_proto::exec::Redirect;
use mete_proto::internal::v1::{
    LaunchFailure, ShimGo, ShimSessionEvent, ShimSpec, ShimWindow, shim_session_event,
};
use prost::Message;
use rustix::process::{Gid, Resource, Rlimit, Signal, Uid};
use rustix::pty::OpenptFlags;
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use super::init::Namespaces;
use super::system;
use crate::cgroup::{Isolation, TaskCgroup, resctrl};
use crate::runtime::launch::DISK;
use crate::runtime::{frame, spawn};

/// First byte of the child's report: ready, waits at the gate.
pub(super) const READY: u8 = b'R';
/// First byte of the child's report: errno (little-endian) and the stage follow.
pub(super) const FAILED: u8 = b'F';

#[derive(Debug)]
pub(super) enum Streams {
    /// Pipes; an input that is not there is empty.
    Pipes {
        stdin: Option<OwnedFd>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    /// A terminal that the child makes: where it sees the machine as the command does, and as the
    /// command's user. Its other end goes to `to`.
    Terminal { size: ShimWindow, to: OwnedFd },
}

/// The child's ends of its pipes and sockets.
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) streams: Streams,
    /// None: it begins at once.
    pub(super) gate: Option<OwnedFd>,
    pub(super) report: OwnedFd,
    /// The run's namespaces, if it has its own.
    pub(super) namespaces: Option<Namespaces>,
}

/// A stage and what went wrong in it.
type Failed = (String, io::Error);

fn at(stage: impl Into<String>) -> impl FnOnce(io::Error) -> Failed {
    let stage = stage.into();
    move |error| (stage, error)
}

/// Executes the command, or reports why that failed. Never returns.
pub(super) fn become_command(
    spec: &ShimSpec,
    cgroup: &TaskCgroup,
    in_cgroup: bool,
    shim_pid: u32,
    ends: Ends,
) -> ! {
    let mut report = File::from(ends.report);
    let outcome = prepare(
        spec,
        cgroup,
        in_cgroup,
        shim_pid,
        &ends.streams,
        ends.namespaces,
    )
    .and_then(|()| report.write_all(&[READY]).map_err(at("report")))
    .and_then(|()| match ends.gate {
        Some(gate) => wait_for_go(File::from(gate)).map_err(at("wait for the start signal")),
        None => Ok(Some(ShimGo::default())),
    })
    .and_then(|go| match go {
        Some(go) => execute(spec, &go.environment),
        // The gate was closed: stopped before it started.
        None => spawn::leave(0),
    });
    if let Err((stage, error)) = outcome {
        let mut bytes = vec![FAILED];
        bytes.extend(error.raw_os_error().unwrap_or(0).to_le_bytes());
        bytes.extend(stage.as_bytes());
        bytes.push(0);
        bytes.extend(error.to_string().as_bytes());
        // If the shim is gone, so is this process in a moment.
        let _shim_gone = report.write_all(&bytes);
    }
    spawn::leave(127)
}

fn prepare(
    spec: &ShimSpec,
    cgroup: &TaskCgroup,
    in_cgroup: bool,
    shim_pid: u32,
    streams: &Streams,
    namespaces: Option<Namespaces>,
) -> Result<(), Failed> {
    rustix::process::setsid()
        .map_err(io::Error::from)
        .map_err(at("call setsid"))?;
    system::reset_signals().map_err(at("reset signals"))?;
    if let Streams::Pipes {
        stdin,
        stdout,
        stderr,
    } = streams
    {
        connect(stdin.as_ref(), stdout, stderr).map_err(at("connect the output"))?;
    }
    system::normal_scheduling().map_err(at("set the scheduling policy"))?;
    enter(cgroup, in_cgroup)?;
    if !spec.cache_group.is_empty() {
        resctrl::enter(spec.cache_group.as_ref()).map_err(at("join the resctrl group"))?;
    }
    limits(spec)?;
    // Only root may lower it; what could not be lowered is not worth a failed launch.
    let _refused = std::fs::write(
        "/proc/self/oom_score_adj",
        spec.oom_score_adjust.to_string(),
    );
    affinity(&spec.cores)?;
    let has_view = namespaces.is_some();
    if let Some(namespaces) = namespaces {
        namespaces.enter()?;
    }
    let umask = spec.environment.get(mete_client::security::UMASK_VARIABLE);
    let umask = umask.and_then(|it| u32::from_str_radix(it, 8).ok());
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(umask.unwrap_or(0o022)));
    let _refused = rustix::process::setpriority_process(None, 0);
    identity(spec)?;
    if let Streams::Terminal { size, to } = streams {
        terminal(*size, to).map_err(at("create a terminal"))?;
    }
    rustix::thread::set_no_new_privs(true)
        .map_err(io::Error::from)
        .map_err(at("set no_new_privs"))?;
    std::env::set_current_dir(&spec.working_directory).map_err(at("change directory"))?;
    // As the task's user, and before the gate: no member of a gang truncates what another wrote.
    redirect(spec).map_err(at("open the output file"))?;
    // After the change of user, which would clear it.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(io::Error::from)
        .map_err(at("set the parent-death signal"))?;
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get());
    let parent = parent.and_then(|pid| u32::try_from(pid).ok());
    if parent != Some(shim_pid) && !has_view {
        // The shim died before the signal was set. Inside a PID namespace the shim has no pid, and
        // its death closes the gate instead.
        spawn::leave(127);
    }
    spawn::close_on_exec_from(3);
    Ok(())
}

/// Makes these the command's input, output and error output.
fn connect(stdin: Option<&OwnedFd>, stdout: &OwnedFd, stderr: &OwnedFd) -> io::Result<()> {
    if let Some(stdin) = stdin {
        rustix::stdio::dup2_stdin(stdin)?;
    }
    rustix::stdio::dup2_stdout(stdout)?;
    Ok(rustix::stdio::dup2_stderr(stderr)?)
}

/// Replaces stdout and stderr with files, if the spec asks for that.
fn redirect(spec: &ShimSpec) -> io::Result<()> {
    let redirect = Redirect {
        stdout: spec.redirect_stdout,
        stderr: spec.redirect_stderr,
        append: spec.redirect_append,
    };
    let (stdout, stderr) = redirect.open(|name| spec.environment.get(name))?;
    stdout.map(rustix::stdio::dup2_stdout).transpose()?;
    stderr.map(rustix::stdio::dup2_stderr).transpose()?;
    Ok(())
}

/// Creates a controlling terminal and sends its master side over `to`.
fn terminal(size: ShimWindow, to: &OwnedFd) -> io::Result<()> {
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
        .splitn(2, |byte| *byte == 0)
        .map(String::from_utf8_lossy);
    let stage = parts.next().unwrap_or_default().into_owned();
    let text = parts.next().unwrap_or_default();
    let text = match command.first() {
        Some(program) if stage == "execve" => format!("'{program}': {text}"),
        Some(_) | None => text.into_owned(),
    };
    let errno = number.map_or(0, i32::from_le_bytes);
    Some(LaunchFailure { stage, errno, text })
}

fn enter(cgroup: &TaskCgroup, in_cgroup: bool) -> Result<(), Failed> {
    let isolation = Isolation::detached();
    let failed = |error: crate::cgroup::IsolateError| {
        (
            "enter cgroup".to_owned(),
            io::Error::other(error.to_string()),
        )
    };
    isolation.enter_v1(cgroup).map_err(failed)?;
    if in_cgroup {
        Ok(())
    } else {
        isolation.enter_v2(cgroup).map_err(failed)
    }
}

fn limits(spec: &ShimSpec) -> Result<(), Failed> {
    for limit in &spec.limits {
        if limit.name == DISK {
            heed_disk_limit().map_err(at("drop CAP_SYS_RESOURCE"))?;
            continue;
        }
        let stage = format!("set limit {}", limit.name);
        let Some(resource) = resource(&limit.name) else {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "unknown resource limit");
            return Err((stage, error));
        };
        let unlimited = |value: u64| (value != u64::MAX).then_some(value);
        let mut wanted = Rlimit {
            current: unlimited(limit.soft),
            maximum: unlimited(limit.hard),
        };
        if rustix::process::setrlimit(resource, wanted).is_err() {
            // Only root can raise a hard limit, so clamp to the current one.
            let own = rustix::process::getrlimit(resource);
            let least = |one: Option<u64>, other: Option<u64>| match (one, other) {
                (Some(one), Some(other)) => Some(one.min(other)),
                (one, other) => one.or(other),
            };
            wanted.maximum = least(wanted.maximum, own.maximum);
            wanted.current = least(wanted.current, wanted.maximum);
            rustix::process::setrlimit(resource, wanted)
                .map_err(io::Error::from)
                .map_err(at(stage))?;
        }
    }
    Ok(())
}

/// Drops `CAP_SYS_RESOURCE`, with which even a root task could exceed its disk quota.
fn heed_disk_limit() -> io::Result<()> {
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

fn affinity(cores: &[u32]) -> Result<(), Failed> {
    if cores.is_empty() {
        return Ok(());
    }
    let mut set = rustix::thread::CpuSet::new();
    for core in cores {
        let core = usize::try_from(*core).unwrap_or(usize::MAX);
        if core >= rustix::thread::CpuSet::MAX_CPU {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "no such CPU");
            return Err(("set the CPU affinity".to_owned(), error));
        }
        set.set(core);
    }
    rustix::thread::sched_setaffinity(None, &set)
        .map_err(io::Error::from)
        .map_err(at("set the CPU affinity"))
}

fn identity(spec: &ShimSpec) -> Result<(), Failed> {
    let Some(user) = &spec.user else {
        return Ok(());
    };
    let groups: Vec<Gid> = user
        .groups
        .iter()
        .map(|group| Gid::from_raw(*group))
        .collect();
    let gid = Gid::from_raw(user.gid);
    let uid = Uid::from_raw(user.uid);
    // One thread, so the thread's ids are the process's.
    rustix::thread::set_thread_groups(&groups)
        .and_then(|()| rustix::thread::set_thread_res_gid(gid, gid, gid))
        .and_then(|()| rustix::thread::set_thread_res_uid(uid, uid, uid))
        .map_err(io::Error::from)
        .map_err(at("switch to the task's user"))
}

/// Blocks until the gate opens. `None`: it was closed instead.
fn wait_for_go(mut gate: File) -> io::Result<Option<ShimGo>> {
    let mut bytes = Vec::new();
    gate.read_to_end(&mut bytes)?;
    // The first byte tells "open with nothing to say" from "closed".
    match bytes.split_first() {
        Some((_, message)) => ShimGo::decode(message)
            .map(Some)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)),
        None => Ok(None),
    }
}

#[expect(
    unsafe_code,
    reason = "std's exec would search with this process's own PATH"
)]
fn execute<'a>(spec: &'a ShimSpec, added: &'a BTreeMap<String, String>) -> Result<(), Failed> {
    let mut environment: BTreeMap<&str, &str> = BTreeMap::new();
    for (name, value) in spec.environment.iter().chain(added) {
        environment.insert(name, value);
    }
    let invalid = |_: NulError| {
        let error = io::Error::new(
            io::ErrorKind::InvalidInput,
            "an argument or variable contains a NUL byte",
        );
        ("execve".to_owned(), error)
    };
    let arguments: Vec<CString> = spec
        .command
        .iter()
        .map(|argument| CString::new(argument.as_str()))
        .collect::<Result<_, _>>()
        .map_err(invalid)?;
    let variables: Vec<CString> = environment
        .iter()
        .map(|(name, value)| CString::new(format!("{name}={value}")))
        .collect::<Result<_, _>>()
        .map_err(invalid)?;
    let pointers = |strings: &[CString]| {
        let mut pointers: Vec<*const libc::c_char> =
            strings.iter().map(|string| string.as_ptr()).collect();
        pointers.push(std::ptr::null());
        pointers
    };
    let (argv, envp) = (pointers(&arguments), pointers(&variables));
    let name = spec.command.first().map(String::as_str).unwrap_or_default();
    let path = environment.get("PATH").copied().unwrap_or_default();
    let mut told: Option<io::Error> = None;
    for candidate in candidates(name, path) {
        let program = CString::new(candidate.as_str()).map_err(invalid)?;
        // SAFETY: NUL-terminated strings in NULL-terminated arrays that outlive the call.
        unsafe { libc::execve(program.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::ENOTDIR) if told.is_some() => {}
            // A directory of the path that may not be read says nothing of the command.
            Some(libc::EACCES) if !Path::new(&candidate).exists() => {}
            // A file that is there and may not be executed says more than one that is not.
            Some(libc::ENOENT | libc::ENOTDIR | libc::EACCES) => told = Some(error),
            _ => return Err(("execve".to_owned(), error)),
        }
    }
    let error = told.unwrap_or_else(|| io::Error::from_raw_os_error(libc::ENOENT));
    Err(("execve".to_owned(), error))
}

/// Where a command may be: itself if it names a place, else in each directory of the path.
fn candidates(name: &str, path: &str) -> Vec<String> {
    if name.contains('/') {
        return vec![name.to_owned()];
    }
    path.split(':')
        .filter(|folder| !folder.is_empty() && !name.is_empty())
        .map(|folder| Path::new(folder).join(name).to_string_lossy().into_owned())
        .collect()
}
