//! System calls of the shim that no crate wraps safely.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::FromRawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Gid, Pid, Uid};

/// Signals that the shim takes from a descriptor instead of a handler.
const HANDLED: [libc::c_int; 4] = [libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

/// The descriptor through which signals come; reading it never blocks.
#[derive(Debug)]
pub(crate) struct Signals {
    pub(crate) file: File,
}

impl Signals {
    /// Blocks exactly these signals and opens the descriptor: the agent starts a shim with all of
    /// them blocked.
    #[expect(unsafe_code, reason = "no safe wrapper of signalfd exists")]
    pub(crate) fn open() -> io::Result<Self> {
        // SAFETY: the set is initialised before use and lives across the calls; the descriptor is
        // new and owned by nothing else.
        unsafe {
            let mut set: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut set);
            for signal in HANDLED {
                libc::sigaddset(&raw mut set, signal);
            }
            if libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) != 0 {
                return Err(io::Error::last_os_error());
            }
            let number = libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC);
            if number < 0 {
                return Err(io::Error::last_os_error());
            }
            Ok(Self {
                file: File::from_raw_fd(number),
            })
        }
    }

    /// Drains the pending signals, and returns the pid of a process that requests a stop.
    pub(crate) fn take(&mut self) -> Option<u32> {
        let mut stop = None;
        let mut bytes = [0_u8; size_of::<libc::signalfd_siginfo>()];
        while self
            .file
            .read(&mut bytes)
            .is_ok_and(|read| read == bytes.len())
        {
            // The signal's number is the first field.
            let number = bytes
                .first_chunk::<4>()
                .map(|bytes| u32::from_ne_bytes(*bytes));
            // SIGHUP is ignored, because a closing terminal does not concern the run.
            let stops = [libc::SIGTERM, libc::SIGINT]
                .iter()
                .any(|signal| u32::try_from(*signal).ok() == number);
            if stops {
                let sender = bytes.get(std::mem::offset_of!(libc::signalfd_siginfo, ssi_pid)..);
                stop = sender
                    .and_then(|it| it.first_chunk())
                    .map(|it| u32::from_ne_bytes(*it));
            }
        }
        stop
    }
}

/// For the init process: lets the kernel reap all children.
#[expect(unsafe_code, reason = "no safe wrapper of signal dispositions exists")]
pub(super) fn ignore_children() {
    // SAFETY: no handler of ours is involved; an ignored SIGCHLD leaves no zombies.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
}

/// In the child: every signal as a fresh program expects it.
#[expect(unsafe_code, reason = "no safe wrapper of signal dispositions exists")]
pub(crate) fn reset_signals() -> io::Result<()> {
    // A zeroed kernel `sigaction` (handler, flags, restorer and mask), large enough for every
    // architecture.
    let default = [0_u64; 8];
    for signal in 1..=64 {
        // SAFETY: the default disposition takes no pointer of ours. Not through the C library,
        // which hides two signals of its own that the agent may have been started with ignored.
        // SIGKILL and SIGSTOP are refused, which is what is wanted.
        unsafe {
            let none: *const u64 = std::ptr::null();
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                none,
                8_usize,
            )
        };
    }
    // SAFETY: the set is initialised before use and lives across the call.
    let set = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut())
    };
    if set == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// In the child: the normal policy. A real-time process cannot enter a v1 cpu cgroup.
#[expect(unsafe_code, reason = "no safe wrapper of sched_setscheduler exists")]
pub(super) fn normal_scheduling() -> io::Result<()> {
    // SAFETY: the parameter lives across the call.
    let set = unsafe {
        let parameter: libc::sched_param = std::mem::zeroed();
        libc::sched_setscheduler(0, libc::SCHED_OTHER, &raw const parameter)
    };
    if set == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// In a child with one thread: becomes a user, with a session keyring of its own as after a login.
/// Every user who inherited the agent's could read the keys that the others add to it.
#[expect(unsafe_code, reason = "no safe wrapper of keyctl exists")]
pub(crate) fn become_user(uid: Uid, gid: Gid, groups: &[Gid]) -> io::Result<()> {
    let keyctl = |operation: u32, [first, second]: [i32; 2]| {
        let [first, second] = [first, second].map(libc::c_long::from);
        // SAFETY: the only pointer that these operations get is null.
        match unsafe { libc::syscall(libc::SYS_keyctl, operation, first, second) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    };
    // Root makes it, because a user may own only 200 keys.
    if let Err(error) = keyctl(libc::KEYCTL_JOIN_SESSION_KEYRING, [0, 0])
        // Where the call is missing or filtered, the user cannot reach any key either.
        && !matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM))
    {
        return Err(error);
    }
    rustix::thread::set_thread_groups(groups)?;
    rustix::thread::set_thread_res_gid(gid, gid, gid)?;
    rustix::thread::set_thread_res_uid(uid, uid, uid)?;
    // A process may read the keys in its user's keyring only through this link.
    let keyrings = [libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING];
    let _unavailable = keyctl(libc::KEYCTL_LINK, keyrings);
    Ok(())
}

/// The total CPU time and the largest resident memory of a run's reaped processes.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) cpu_ns: u64,
    pub(super) memory_bytes: u64,
}

/// Reaps a child that has exited, if there is one, and adds its usage to `total`.
#[expect(unsafe_code, reason = "no safe wrapper of wait4 exists")]
pub(super) fn reap(total: &mut Usage) -> Option<(Pid, ExitStatus)> {
    let mut status = 0;
    // SAFETY: the structure is plain data and lives across the call.
    let (pid, usage) = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        let pid = libc::wait4(-1, &raw mut status, libc::WNOHANG, &raw mut usage);
        (Pid::from_raw(pid.max(0))?, usage)
    };
    let nanos = |time: libc::timeval| {
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let micros = u64::try_from(time.tv_usec).unwrap_or(0);
        seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(micros.saturating_mul(1000))
    };
    let cpu = nanos(usage.ru_utime).saturating_add(nanos(usage.ru_stime));
    let memory_kib = u64::try_from(usage.ru_maxrss).unwrap_or(0);
    total.cpu_ns = total.cpu_ns.saturating_add(cpu);
    total.memory_bytes = total.memory_bytes.max(memory_kib.saturating_mul(1024));
    Some((pid, ExitStatus::from_raw(status)))
}

/// The descriptor that the agent gave this shim at its start, if it is open and a socket.
#[expect(
    unsafe_code,
    reason = "an inherited descriptor is only a number until it is owned"
)]
pub(crate) fn inherited_connection() -> Option<std::os::unix::net::UnixStream> {
    const CONNECTION: libc::c_int = 3;
    // SAFETY: asks for the kind of a descriptor; a number that is not open is refused.
    let (known, kind) = unsafe {
        let mut kind: libc::c_int = 0;
        let mut size = libc::socklen_t::try_from(size_of::<libc::c_int>()).ok()?;
        let known = libc::getsockopt(
            CONNECTION,
            libc::SOL_SOCKET,
            libc::SO_DOMAIN,
            (&raw mut kind).cast(),
            &raw mut size,
        );
        (known, kind)
    };
    if known != 0 || kind != libc::AF_UNIX {
        return None;
    }
    // SAFETY: the agent opened it for us before execve and nothing here owns it yet: this is called
    // once, before any other descriptor is made.
    Some(unsafe { std::os::unix::net::UnixStream::from_raw_fd(CONNECTION) })
}

/// Descriptor 4, which the agent passed to this process to keep open.
#[expect(unsafe_code, reason = "an inherited descriptor is only a number")]
pub(crate) fn inherited_descriptor() -> Option<std::os::fd::BorrowedFd<'static>> {
    const INHERITED: libc::c_int = 4;
    // SAFETY: a number that is not open is refused, and nothing in this process closes that one.
    unsafe {
        let is_open = libc::fcntl(INHERITED, libc::F_GETFD) >= 0;
        is_open.then(|| std::os::fd::BorrowedFd::borrow_raw(INHERITED))
    }
}
