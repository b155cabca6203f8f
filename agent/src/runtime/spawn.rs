//! Creates processes with `clone3`, directly in a cgroup and with a pidfd.
//!
//! `CLONE_INTO_CGROUP` costs a fraction of moving a process afterwards. The agent is large and
//! multi-threaded, so its child shares its memory, as with vfork, and may only make system calls
//! until it executes. A shim's children share its memory too, where they can.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::atomic::AtomicU32;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

/// Which side of the fork this is.
#[derive(Debug)]
pub enum Forked {
    /// The parent.
    Parent {
        /// Process id of the child.
        pid: u32,
        /// Handle on the child.
        handle: OwnedFd,
        /// Whether the child started in the requested cgroup.
        in_cgroup: bool,
    },
    /// The child.
    Child {
        /// Whether this process started in the requested cgroup.
        in_cgroup: bool,
    },
}

/// Makes a child process, in the v2 cgroup directory `cgroup` if one is given and the kernel can.
///
/// # Errors
/// The kernel refuses: too many processes, no memory.
///
/// # Safety
/// In the child of a process with several threads, only async-signal-safe things may be done until
/// execve or _exit: no allocation, no locks, no panic. A process with one thread is free.
#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
pub unsafe fn fork_into(cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    if let Some(directory) = cgroup {
        // SAFETY: the caller's promise is passed on.
        match unsafe { clone3(0, Some(directory)) } {
            // Kernels before 5.7 know the call but not the cgroup.
            Err(error) if matches!(error.raw_os_error(), Some(libc::E2BIG | libc::EINVAL)) => {}
            other => return other,
        }
    }
    // SAFETY: the caller's promise is passed on.
    unsafe { clone3(0, None) }
}

/// Forks with `CLONE_PARENT`, so that the new process is a sibling of this one.
///
/// # Errors
/// As for [`fork_into`].
///
/// # Safety
/// As for [`fork_into`].
#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
pub unsafe fn fork_sibling(cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    // SAFETY: the caller's promise is passed on.
    match unsafe { clone3(libc::CLONE_PARENT, cgroup) } {
        // Kernels before 5.7 know the call but not the cgroup.
        Err(error)
            if cgroup.is_some()
                && matches!(error.raw_os_error(), Some(libc::E2BIG | libc::EINVAL)) =>
        {
            // SAFETY: the caller's promise is passed on.
            unsafe { clone3(libc::CLONE_PARENT, None) }
        }
        other => other,
    }
}

/// The clone flags for a run's namespaces.
pub(crate) const NAMESPACES: libc::c_int =
    libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWIPC;

#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
unsafe fn clone3(flags: libc::c_int, cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    let mut handle: RawFd = -1;
    // SAFETY: all-zero is the neutral value of this plain C structure.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = u64::try_from(libc::CLONE_PIDFD | flags).unwrap_or(0);
    arguments.pidfd = (&raw mut handle) as u64;
    // The parent of a sibling hears of its end as it does of this process's.
    if flags & libc::CLONE_PARENT == 0 {
        arguments.exit_signal = u64::try_from(libc::SIGCHLD).unwrap_or(0);
    }
    let mut size = 64_usize;
    if let Some(directory) = cgroup {
        arguments.flags |= INTO_CGROUP;
        arguments.cgroup = u64::try_from(directory.as_raw_fd()).unwrap_or(0);
        size = size_of::<libc::clone_args>();
    }
    let in_cgroup = cgroup.is_some();
    // SAFETY: the arguments live across the call, no new stack is asked for, so this returns twice
    // like fork(2); the caller keeps to what its child may do.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut arguments, size) };
    match pid {
        0 => Ok(Forked::Child { in_cgroup }),
        pid if pid > 0 => {
            // SAFETY: the kernel has just given us this descriptor.
            let handle = unsafe { OwnedFd::from_raw_fd(handle) };
            let pid = u32::try_from(pid).map_err(io::Error::other)?;
            Ok(Forked::Parent {
                pid,
                handle,
                in_cgroup,
            })
        }
        _ => Err(io::Error::last_os_error()),
    }
}

const INTO_CGROUP: u64 = 0x2_0000_0000;

/// What a detached program starts with: its descriptors are 0 to 4 and no others.
#[derive(Debug)]
pub struct Detached<'a> {
    /// The program.
    pub program: &'a Path,
    /// argv, the program's name first.
    pub arguments: &'a [CString],
    /// Descriptor 2: where it may complain. 0 and 1 are `/dev/null`.
    pub errors: &'a File,
    /// Descriptor 3.
    pub connection: BorrowedFd<'a>,
    /// Descriptor 4: kept open for its lock.
    pub lock: BorrowedFd<'a>,
    /// The cgroup in which it starts.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// On a failed execve the child writes this length, which no frame has, and the errno, into its
/// connection.
pub const EXEC_FAILED: u32 = u32::MAX;

/// Asks the program for an allocator that touches few pages, because each forked shim
/// pays for every page again.
const SMALL_HEAP: &CStr = c"METE_SMALL_HEAP=1";

/// Everything that the child of [`detached`] needs, prepared before the fork.
struct ExecArgs<'a> {
    program: &'a CStr,
    argv: &'a [*const libc::c_char],
    environment: &'a [*const libc::c_char],
    sources: [RawFd; 5],
    /// This process.
    parent: u32,
}

/// Starts a program in its own session, with a minimal environment and all signals blocked.
///
/// # Errors
/// The process cannot be made. A failure of execve itself comes through the connection.
#[expect(
    unsafe_code,
    reason = "between fork and execve only raw system calls are allowed"
)]
pub fn detached(start: &Detached<'_>) -> io::Result<(u32, OwnedFd)> {
    use std::os::unix::ffi::OsStrExt;

    let program = CString::new(start.program.as_os_str().as_bytes())?;
    let mut argv: Vec<*const libc::c_char> = start
        .arguments
        .iter()
        .map(|argument| argument.as_ptr())
        .collect();
    argv.push(std::ptr::null());
    let environment = [SMALL_HEAP.as_ptr(), std::ptr::null()];
    // Above the targets, so that no dup2 below overwrites a later source.
    let null = File::options().read(true).write(true).open("/dev/null")?;
    let null = rustix::io::fcntl_dupfd_cloexec(&null, 10)?;
    let errors = rustix::io::fcntl_dupfd_cloexec(start.errors, 10)?;
    let connection = rustix::io::fcntl_dupfd_cloexec(start.connection, 10)?;
    let lock = rustix::io::fcntl_dupfd_cloexec(start.lock, 10)?;
    let sources = [
        null.as_raw_fd(),
        null.as_raw_fd(),
        errors.as_raw_fd(),
        connection.as_raw_fd(),
        lock.as_raw_fd(),
    ];
    let exec = ExecArgs {
        program: &program,
        argv: &argv,
        environment: &environment,
        sources,
        parent: std::process::id(),
    };
    // A signal handler of this process must not run in a child that shares its memory.
    let before = block_signals()?;
    // SAFETY: the child does nothing but system calls on values made before its birth.
    let born = unsafe { born(start.cgroup, &exec) };
    restore_signals(&before);
    born
}

#[expect(unsafe_code, reason = "no safe wrapper of signal masks exists")]
fn block_signals() -> io::Result<libc::sigset_t> {
    // SAFETY: the sets are plain data, initialised before use, and live across the calls.
    unsafe {
        let (mut all, mut before): (libc::sigset_t, libc::sigset_t) =
            (std::mem::zeroed(), std::mem::zeroed());
        libc::sigfillset(&raw mut all);
        match libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, &raw mut before) {
            0 => Ok(before),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }
}

#[expect(unsafe_code, reason = "no safe wrapper of signal masks exists")]
fn restore_signals(before: &libc::sigset_t) {
    // SAFETY: the set came from the same call; it cannot be refused.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before, std::ptr::null_mut()) };
}

/// Starts the child of [`detached`] like vfork, so the cost does not depend on the agent's size.
///
/// # Safety
/// As for [`fork_into`]; all signals are blocked.
#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
unsafe fn born(cgroup: Option<BorrowedFd<'_>>, exec: &ExecArgs<'_>) -> io::Result<(u32, OwnedFd)> {
    extern "C" fn child(exec: &ExecArgs<'_>) -> ! {
        // SAFETY: this is the child; everything it is given outlives its execve.
        unsafe { become_program(exec) }
    }

    // `u128` has the alignment of a stack.
    let mut memory: Vec<u128> = Vec::with_capacity(Stack::SIZE / size_of::<u128>());
    let (stack, pid) = (Stack(memory.as_mut_ptr() as u64), AtomicU32::new(0));
    // SAFETY: the caller's promise is passed on, and this thread waits while the stack is in use.
    let vfork = |cgroup| unsafe {
        clone_sharing_memory(libc::CLONE_VFORK, cgroup, stack, &pid, child, exec)
    };
    match vfork(cgroup) {
        // Kernels before 5.7 know the call but not the cgroup.
        Err(error) if matches!(error.raw_os_error(), Some(libc::E2BIG | libc::EINVAL)) => {
            vfork(None)?
        }
        other => other?,
    }
    let pid = pid.into_inner();
    Ok((pid, open_child(pid)?))
}

/// Opens a pidfd for a child that has not been reaped. Kills the child if that fails.
pub(crate) fn open_child(pid: u32) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?;
    pidfd_open(pid, PidfdFlags::empty()).map_err(|errno| {
        let _gone = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        let _gone = rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::empty());
        errno.into()
    })
}

/// The lowest address of a stack for [`clone_sharing_memory`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stack(u64);

impl Stack {
    const SIZE: usize = 256 << 10;

    /// Maps a stack with a guard page, for the rest of this process's life.
    #[expect(unsafe_code, reason = "mmap has no safe wrapper")]
    pub(crate) fn new() -> io::Result<Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_STACK;
        // SAFETY: only the new mapping is affected.
        unsafe {
            let at = libc::mmap(std::ptr::null_mut(), Self::SIZE, access, flags, -1, 0);
            if at == libc::MAP_FAILED || libc::mprotect(at, 1, libc::PROT_NONE) != 0 {
                return Err(io::Error::last_os_error());
            }
            Ok(Self(at as u64))
        }
    }
}

/// Whether [`clone_sharing_memory`] has its assembly for this architecture. Otherwise it forks.
pub(crate) const SHARES_MEMORY: bool = cfg!(target_arch = "x86_64");

#[cfg(not(target_arch = "x86_64"))]
#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
pub(crate) unsafe fn clone_sharing_memory<T>(
    flags: libc::c_int,
    cgroup: Option<BorrowedFd<'_>>,
    Stack(_unused): Stack,
    pid: &AtomicU32,
    main: extern "C" fn(&T) -> !,
    argument: &T,
) -> io::Result<()> {
    // SAFETY: the caller's promise is passed on.
    match unsafe { clone3(flags, cgroup)? } {
        Forked::Child { .. } => main(argument),
        Forked::Parent { pid: child, .. } => pid.store(child, std::sync::atomic::Ordering::SeqCst),
    }
    Ok(())
}

/// Runs `main` in a child process that shares this one's memory. The child's id is stored in `pid`
/// before the child runs.
///
/// # Safety
/// The child has the calling thread's thread-local storage, so only one of them may use libc at a
/// time. The stack and the argument must be reserved for as long as the child uses them.
#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "no safe wrapper of clone3 exists")]
pub(crate) unsafe fn clone_sharing_memory<T>(
    flags: libc::c_int,
    cgroup: Option<BorrowedFd<'_>>,
    stack: Stack,
    pid: &AtomicU32,
    main: extern "C" fn(&T) -> !,
    argument: &T,
) -> io::Result<()> {
    // SAFETY: all-zero is the neutral value of this plain C structure.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags =
        u64::try_from(flags | libc::CLONE_VM | libc::CLONE_PARENT_SETTID).unwrap_or(0);
    arguments.parent_tid = pid.as_ptr() as u64;
    arguments.exit_signal = u64::try_from(libc::SIGCHLD).unwrap_or(0);
    arguments.stack = stack.0;
    arguments.stack_size = Stack::SIZE as u64;
    let mut size = 64_usize;
    if let Some(directory) = cgroup {
        arguments.flags |= INTO_CGROUP;
        arguments.cgroup = u64::try_from(directory.as_raw_fd()).unwrap_or(0);
        size = size_of::<libc::clone_args>();
    }
    let result: libc::c_long;
    // SAFETY: the kernel keeps the child's registers but for the result and the stack pointer,
    // which then points to the end of a stack that nobody else uses; the child calls a function
    // that never returns. Here the call is an ordinary one that clobbers what is named.
    unsafe {
        std::arch::asm!(
            "syscall",
            "test rax, rax",
            "jnz 2f",
            "xor ebp, ebp",
            "mov rdi, r12",
            "call r13",
            "ud2",
            "2:",
            inlateout("rax") libc::SYS_clone3 => result,
            in("rdi") &raw mut arguments,
            in("rsi") size,
            in("r12") argument,
            in("r13") main,
            out("rcx") _,
            out("r11") _,
        );
    }
    if result < 0 {
        let errno = i32::try_from(-result).unwrap_or(libc::EIO);
        return Err(io::Error::from_raw_os_error(errno));
    }
    Ok(())
}

/// The child's part of [`detached`].
#[expect(
    unsafe_code,
    reason = "between fork and execve only raw system calls are allowed"
)]
unsafe fn become_program(exec: &ExecArgs<'_>) -> ! {
    let ExecArgs {
        program,
        argv,
        environment,
        sources,
        parent,
    } = exec;
    // SAFETY: each is an async-signal-safe system call; the pointers are NUL-terminated strings and
    // NULL-terminated arrays that the caller keeps alive; on failure the process ends here.
    unsafe {
        // Until its descriptors are closed it has the parent's locks, and must not outlive it.
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        if u32::try_from(libc::getppid()) != Ok(*parent) {
            libc::_exit(127);
        }
        libc::setsid();
        for (target, source) in (0..).zip(sources) {
            if libc::dup2(*source, target) < 0 {
                libc::_exit(127);
            }
        }
        close_from(5);
        libc::prctl(libc::PR_SET_PDEATHSIG, 0);
        libc::chdir(c"/".as_ptr());
        libc::execve(program.as_ptr(), argv.as_ptr(), environment.as_ptr());
        let errno = *libc::__errno_location();
        let mut told = [0_u8; 8];
        let (length, number) = told.split_at_mut(4);
        length.copy_from_slice(&EXEC_FAILED.to_be_bytes());
        number.copy_from_slice(&errno.to_be_bytes());
        libc::write(3, told.as_ptr().cast(), told.len());
        libc::_exit(127)
    }
}

/// Closes every descriptor from `first` on. Async-signal-safe.
#[expect(unsafe_code, reason = "no safe wrapper of close_range exists")]
pub(crate) fn close_from(first: libc::c_uint) {
    // SAFETY: closing descriptors of this process, right before it executes something else.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, 0_u32) };
    if closed != 0 {
        // Before kernel 5.9: one by one, as far as descriptors may reach here.
        for number in first..65_536 {
            // SAFETY: as above.
            unsafe { libc::close(libc::c_int::try_from(number).unwrap_or(-1)) };
        }
    }
}

/// Tests whether `CLONE_INTO_CGROUP` works for `directory`, with a child that exits at once.
///
/// # Errors
/// No process can be made at all.
#[expect(unsafe_code, reason = "tries the very call that starts use")]
pub(crate) fn can_clone_into(directory: &File) -> io::Result<bool> {
    // SAFETY: the child leaves at once, with a system call and nothing else.
    match unsafe { fork_into(Some(directory.as_fd()))? } {
        Forked::Child { .. } => leave(0),
        Forked::Parent {
            handle, in_cgroup, ..
        } => {
            let options = rustix::process::WaitIdOptions::EXITED;
            rustix::process::waitid(rustix::process::WaitId::PidFd(handle.as_fd()), options)?;
            Ok(in_cgroup)
        }
    }
}

/// Tests whether this user can give tasks their own namespaces, with a child that exits at once.
///
/// # Errors
/// What was refused.
#[expect(unsafe_code, reason = "tries the very calls that starts use")]
pub(crate) fn can_create_namespaces() -> io::Result<()> {
    // SAFETY: the child makes system calls with constant strings and leaves.
    match unsafe { clone3(NAMESPACES, None)? } {
        // Nothing is allocated for constant strings; the mounts are the child's own.
        Forked::Child { .. } => leave(try_view().err().map_or(0, rustix::io::Errno::raw_os_error)),
        Forked::Parent { handle, .. } => {
            let options = rustix::process::WaitIdOptions::EXITED;
            let id = rustix::process::WaitId::PidFd(handle.as_fd());
            let ended = rustix::process::waitid(id, options)?;
            match ended.and_then(|ended| ended.exit_status()) {
                Some(0) => Ok(()),
                Some(errno) => Err(io::Error::from_raw_os_error(errno)),
                None => Err(io::ErrorKind::Interrupted.into()),
            }
        }
    }
}

/// Tries every operation that a task's namespaces need. Runs in new namespaces.
fn try_view() -> rustix::io::Result<()> {
    let quiet = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change(c"/", quiet)?;
    // Root of a user namespace may mount, and make no device nodes.
    mount(c"tmpfs", c"/proc", c"tmpfs", MountFlags::NOSUID, None)?;
    let (mode, null) = (Mode::from_raw_mode(0o600), rustix::fs::makedev(1, 3));
    mknodat(CWD, c"/proc/null", FileType::CharacterDevice, mode, null)?;
    mount(c"proc", c"/proc", c"proc", MountFlags::NODEV, None)?;
    // Views are joined by the handle of a process, which kernels before 5.8 do not take.
    let own = pidfd_open(rustix::process::getpid(), PidfdFlags::empty())?;
    let ipc = ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION;
    move_into_thread_name_spaces(own.as_fd(), ipc)
}

/// Marks every descriptor from `first` on as closed by the next execve.
#[expect(unsafe_code, reason = "no safe wrapper of close_range exists")]
pub(crate) fn close_on_exec_from(first: libc::c_uint) {
    // SAFETY: only a flag of this process's own descriptors changes.
    let marked = unsafe {
        libc::syscall(
            libc::SYS_close_range,
            first,
            libc::c_uint::MAX,
            libc::CLOSE_RANGE_CLOEXEC,
        )
    };
    if marked == 0 {
        return;
    }
    for number in first..65_536 {
        let number = libc::c_int::try_from(number).unwrap_or(-1);
        // SAFETY: as above; a number that is not open is refused with EBADF.
        unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

/// Ends this process at once, without running anything of the parent's that was copied into it.
#[expect(unsafe_code, reason = "std has no _exit")]
pub(crate) fn leave(code: i32) -> ! {
    // SAFETY: ends the process; nothing of it is used afterwards.
    unsafe { libc::_exit(code) }
}
