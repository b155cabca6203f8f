//! Creates processes, directly in their v2 cgroup where the kernel can.
//!
//! `CLONE_INTO_CGROUP` costs a fraction of moving a process afterwards. Only that needs `clone3`;
//! everything else uses `clone`, which old kernels and containers also allow.
//!
//! The agent is large and multi-threaded, so its child shares its memory, as with vfork, and may
//! only make system calls until it executes. A shim's children share its memory too, where they can.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::path::Path;
use std::sync::atomic::AtomicU32;

use rustix::fs::{CWD, FileType, Mode, OFlags, RawDir, mknodat, open, openat};
use rustix::io::retry_on_intr;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_change,
    move_mount, open_tree,
};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use rustix::thread::move_into_link_name_space;

use super::handle::ProcessHandle;

/// Which side of the fork this is.
#[derive(Debug)]
pub enum Forked {
    /// The parent.
    Parent {
        /// Process id of the child.
        pid: u32,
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
#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
pub unsafe fn fork_into(cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    // SAFETY: the caller's promise is passed on.
    with_cgroup_fallback(cgroup, |cgroup| unsafe { fork(0, cgroup) })
}

/// Forks with `CLONE_PARENT`, so that the new process is a sibling of this one. A child that
/// could not start in `cgroup` moves there.
///
/// # Errors
/// As for [`fork_into`].
///
/// # Safety
/// As for [`fork_into`].
#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
pub unsafe fn fork_sibling(cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    // SAFETY: the caller's promise is passed on.
    let side = with_cgroup_fallback(cgroup, |cgroup| unsafe { fork(libc::CLONE_PARENT, cgroup) })?;
    if let (Forked::Child { in_cgroup: false }, Some(cgroup)) = (&side, cgroup) {
        enter_cgroup(cgroup);
    }
    Ok(side)
}

/// Calls `create` with the cgroup, and again without it if `CLONE_INTO_CGROUP` is unavailable.
fn with_cgroup_fallback<'a, T>(
    cgroup: Option<BorrowedFd<'a>>,
    create: impl Fn(Option<BorrowedFd<'a>>) -> io::Result<T>,
) -> io::Result<T> {
    create(cgroup).or_else(|error| match error.raw_os_error() {
        // The first two come from seccomp or Linux before 5.3, the others from Linux before 5.7.
        Some(libc::ENOSYS | libc::EPERM | libc::E2BIG | libc::EINVAL) if cgroup.is_some() => {
            create(None)
        }
        _ => Err(error),
    })
}

/// Moves this helper process to a v2 cgroup, if it may. Async-signal-safe.
fn enter_cgroup(cgroup: BorrowedFd<'_>) {
    let procs = openat(
        cgroup,
        c"cgroup.procs",
        OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let _stays_with_the_agent = procs.and_then(|procs| rustix::io::write(procs, b"0"));
}

/// The clone flags for a run's namespaces.
pub(crate) const NAMESPACES: libc::c_int =
    libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWIPC;

#[expect(unsafe_code, reason = "libc has no constructor for this structure")]
fn clone_arguments(flags: libc::c_int, cgroup: Option<BorrowedFd<'_>>) -> libc::clone_args {
    // SAFETY: all-zero is the neutral value of this plain C structure.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = flags.cast_unsigned().into();
    // A sibling inherits this process's exit signal.
    if flags & libc::CLONE_PARENT == 0 {
        arguments.exit_signal = libc::SIGCHLD.cast_unsigned().into();
    }
    if let Some(directory) = cgroup {
        arguments.flags |= INTO_CGROUP;
        arguments.cgroup = directory.as_raw_fd().cast_unsigned().into();
    }
    arguments
}

/// The number and parameters of the system call for `arguments`, to which they may point.
fn clone_call(arguments: &libc::clone_args) -> (libc::c_long, [u64; 3]) {
    if arguments.flags & INTO_CGROUP != 0 {
        let address = std::ptr::from_ref(arguments) as u64;
        return (
            libc::SYS_clone3,
            [address, size_of_val(arguments) as u64, 0],
        );
    }
    // x86-64 and aarch64 differ only in the order of the later parameters.
    let flags = arguments.flags | arguments.exit_signal;
    let stack_top = arguments.stack + arguments.stack_size;
    (libc::SYS_clone, [flags, stack_top, arguments.parent_tid])
}

#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
unsafe fn fork(flags: libc::c_int, cgroup: Option<BorrowedFd<'_>>) -> io::Result<Forked> {
    let arguments = clone_arguments(flags, cgroup);
    let (number, [first, second, third]) = clone_call(&arguments);
    // SAFETY: the arguments live across the call, no new stack is asked for, so this returns twice
    // like fork(2); the caller keeps to what its child may do.
    let result = unsafe { libc::syscall(number, first, second, third, 0_u64, 0_u64) };
    match u32::try_from(result) {
        Ok(0) => Ok(Forked::Child {
            in_cgroup: cgroup.is_some(),
        }),
        Ok(pid) => Ok(Forked::Parent { pid }),
        Err(_negative) => Err(io::Error::last_os_error()),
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
    /// Stderr. Stdin and stdout are `/dev/null`.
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
    /// The cgroup to enter, if the child does not start in it.
    move_to: Option<BorrowedFd<'a>>,
}

/// Starts a program in its own session, with a minimal environment and all signals blocked.
///
/// # Errors
/// The process cannot be made. A failure of execve itself comes through the connection.
#[expect(
    unsafe_code,
    reason = "between fork and execve only raw system calls are allowed"
)]
pub fn detached(start: &Detached<'_>) -> io::Result<ProcessHandle> {
    use std::os::unix::ffi::OsStrExt;

    extern "C" fn child(exec: &ExecArgs<'_>) -> ! {
        // SAFETY: this is the child; everything it is given outlives its execve.
        unsafe { become_program(exec) }
    }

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
    with_cgroup_fallback(start.cgroup, |cgroup| {
        let exec = ExecArgs {
            program: &program,
            argv: &argv,
            environment: &environment,
            sources,
            parent: std::process::id(),
            move_to: start.cgroup.filter(|_| cgroup.is_none()),
        };
        // SAFETY: the child only makes system calls, on values that were prepared here.
        unsafe { vfork(cgroup, child, &exec) }
    })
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

/// Runs `main` in a child with all signals blocked, and waits until it has executed or exited.
///
/// # Safety
/// As for [`fork_into`].
#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
unsafe fn vfork<T>(
    cgroup: Option<BorrowedFd<'_>>,
    main: extern "C" fn(&T) -> !,
    argument: &T,
) -> io::Result<ProcessHandle> {
    // `u128` has the alignment of a stack.
    let mut memory: Vec<u128> = Vec::with_capacity(Stack::SIZE / size_of::<u128>());
    let (stack, pid) = (Stack(memory.as_mut_ptr() as u64), AtomicU32::new(0));
    // A signal handler of this process must not run in a child that shares its memory.
    let before = block_signals()?;
    // SAFETY: the caller's promise is passed on, and this thread waits while the stack is in use.
    let created =
        unsafe { clone_sharing_memory(libc::CLONE_VFORK, cgroup, stack, &pid, main, argument) };
    restore_signals(&before);
    created.and_then(|()| ProcessHandle::of_child(pid.into_inner()))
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
#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
pub(crate) unsafe fn clone_sharing_memory<T>(
    flags: libc::c_int,
    cgroup: Option<BorrowedFd<'_>>,
    Stack(_unused): Stack,
    pid: &AtomicU32,
    main: extern "C" fn(&T) -> !,
    argument: &T,
) -> io::Result<()> {
    // SAFETY: the caller's promise is passed on.
    match unsafe { fork(flags, cgroup)? } {
        Forked::Child { .. } => main(argument),
        Forked::Parent { pid: child } => pid.store(child, std::sync::atomic::Ordering::SeqCst),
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
#[expect(unsafe_code, reason = "no safe wrapper of clone exists")]
pub(crate) unsafe fn clone_sharing_memory<T>(
    flags: libc::c_int,
    cgroup: Option<BorrowedFd<'_>>,
    stack: Stack,
    pid: &AtomicU32,
    main: extern "C" fn(&T) -> !,
    argument: &T,
) -> io::Result<()> {
    let mut arguments = clone_arguments(flags | libc::CLONE_VM | libc::CLONE_PARENT_SETTID, cgroup);
    arguments.parent_tid = pid.as_ptr() as u64;
    arguments.stack = stack.0;
    arguments.stack_size = Stack::SIZE as u64;
    let (number, [first, second, third]) = clone_call(&arguments);
    let result: libc::c_long;
    // SAFETY: the kernel keeps the child's registers but for the result and the stack pointer,
    // which then points to the end of a stack that nothing else uses; the child calls a function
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
            inlateout("rax") number => result,
            in("rdi") first,
            in("rsi") second,
            in("rdx") third,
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
        move_to,
    } = exec;
    // SAFETY: each is an async-signal-safe system call; the pointers are NUL-terminated strings and
    // NULL-terminated arrays that the caller keeps alive; on failure the process ends here.
    unsafe {
        // Until its descriptors are closed it has the parent's locks, and must not outlive it.
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        if u32::try_from(libc::getppid()) != Ok(*parent) {
            libc::_exit(127);
        }
        if let Some(cgroup) = move_to {
            enter_cgroup(*cgroup);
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
        let mut report = [0_u8; 8];
        let (length, number) = report.split_at_mut(4);
        length.copy_from_slice(&EXEC_FAILED.to_be_bytes());
        number.copy_from_slice(&errno.to_be_bytes());
        libc::write(3, report.as_ptr().cast(), report.len());
        libc::_exit(127)
    }
}

/// Closes every descriptor from `first` on. Async-signal-safe.
#[expect(unsafe_code, reason = "no safe wrapper of close_range exists")]
pub(crate) fn close_from(first: libc::c_uint) {
    // SAFETY: closing descriptors of this process, right before it executes something else.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, 0_u32) };
    if closed != 0 {
        // SAFETY: as above.
        for_each_descriptor(first, |number| unsafe {
            libc::close(number);
        });
    }
}

/// Visits the descriptors from `first` on, for kernels without `close_range`. Async-signal-safe.
fn for_each_descriptor(first: libc::c_uint, visit: impl Fn(RawFd)) {
    let first = first.cast_signed();
    let Ok(directory) = open(
        c"/proc/self/fd",
        OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    ) else {
        // A task's `nofile` limit may leave no descriptor for the listing.
        return (first..65_536).for_each(visit);
    };
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut entries = RawDir::new(&directory, &mut buffer);
    while let Some(Ok(entry)) = entries.next() {
        if let Ok(Ok(number)) = entry.file_name().to_str().map(str::parse::<RawFd>)
            && number >= first
            && number != directory.as_raw_fd()
        {
            visit(number);
        }
    }
}

/// The optional kernel features with which a process was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Features {
    pub(crate) pidfd: bool,
    pub(crate) clone_into_cgroup: bool,
}

/// Starts a child that exits at once, in the v2 cgroup `cgroup` if that exists.
///
/// # Errors
/// No process can be started.
#[expect(unsafe_code, reason = "tries the very call that starts use")]
pub(crate) fn probe(cgroup: Option<&Path>) -> io::Result<Features> {
    extern "C" fn child(code: &i32) -> ! {
        exit_now(*code)
    }

    let cgroup = cgroup.and_then(|path| File::open(path).ok());
    with_cgroup_fallback(cgroup.as_ref().map(AsFd::as_fd), |cgroup| {
        // SAFETY: the child makes one system call.
        let process = unsafe { vfork(cgroup, child, &0)? };
        process.kill_and_reap();
        Ok(Features {
            pidfd: process.is_pidfd(),
            clone_into_cgroup: cgroup.is_some(),
        })
    })
    .map_err(|error| io::Error::new(error.kind(), format!("cannot start a process: {error}")))
}

/// Tests whether this user can give tasks their own namespaces, with a child that exits at once.
///
/// # Errors
/// What was refused.
#[expect(unsafe_code, reason = "tries the very calls that starts use")]
pub(crate) fn can_create_namespaces() -> io::Result<()> {
    // SAFETY: the child makes system calls with constant strings and leaves.
    match unsafe { fork(NAMESPACES, None)? } {
        // Nothing is allocated for constant strings; the mounts are the child's own.
        Forked::Child { .. } => {
            exit_now(try_view().err().map_or(0, rustix::io::Errno::raw_os_error))
        }
        Forked::Parent { pid } => {
            let pid = Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::InvalidData)?;
            let ended = retry_on_intr(|| waitid(WaitId::Pid(pid), WaitIdOptions::EXITED))?;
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
    let tree = open_tree(CWD, c"/proc", OpenTreeFlags::OPEN_TREE_CLONE)?;
    move_mount(
        tree,
        c"",
        CWD,
        c"/proc",
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?;
    mount(c"proc", c"/proc", c"proc", MountFlags::NODEV, None)?;
    match open(
        c"/proc/sys/kernel/ns_last_pid",
        OFlags::WRONLY,
        Mode::empty(),
    )
    .and_then(|file| rustix::io::write(file, b"2"))
    {
        // Without the file, tasks use the host's pids.
        Ok(_) | Err(rustix::io::Errno::NOENT) => {}
        Err(errno) => return Err(errno),
    }
    let own = open(c"/proc/self/ns/ipc", OFlags::RDONLY, Mode::empty())?;
    move_into_link_name_space(own.as_fd(), None)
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
    if marked != 0 {
        // SAFETY: as above; a number that is not open is refused with EBADF.
        for_each_descriptor(first, |number| unsafe {
            libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC);
        });
    }
}

/// Calls `_exit`, which skips the parent's destructors and exit handlers.
#[expect(unsafe_code, reason = "std has no _exit")]
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: ends the process; nothing of it is used afterwards.
    unsafe { libc::_exit(code) }
}
