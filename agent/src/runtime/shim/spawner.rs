//! Starts a run's main process with vfork, which copies no page tables and causes no page faults.
//!
//! vfork suspends its caller until the child executes, and the child may hang on a network file
//! system before that. A second thread therefore makes the call, while the shim's event loop keeps
//! enforcing stops. The thread never exits, because that would send the parent-death signal. It
//! frees no memory, so it holds none of the allocator's locks when the main thread forks.

use std::io;
use std::os::fd::{AsFd, RawFd};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, Thread};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, open};
use rustix::thread::{futex, move_into_link_name_space};

use super::child::{Child, borrow};
use crate::runtime::spawn::{SHARES_MEMORY, Stack, clone_sharing_memory};

/// Values of [`PID`] that are no process id.
const REQUESTED: u32 = 0;
const NONE: u32 = u32::MAX;

/// The kernel stores the child's id here, after it has copied the descriptors.
static PID: AtomicU32 = AtomicU32::new(NONE);
/// The child and its v2 cgroup. Locked until the child has executed or exited.
static REQUEST: Mutex<Option<(Child, Option<RawFd>)>> = Mutex::new(None);

/// In this debugging mode, a task's user can trace the child before it executes the command.
pub(super) static CHILD_IS_TRACEABLE: LazyLock<bool> = LazyLock::new(|| {
    !std::fs::read_to_string("/proc/sys/fs/suid_dumpable").is_ok_and(|mode| mode.trim() != "1")
});

static THREAD: LazyLock<Option<Thread>> = LazyLock::new(|| {
    if !SHARES_MEMORY || *CHILD_IS_TRACEABLE {
        return None;
    }
    let stack = Stack::new().ok()?;
    let handle = thread::Builder::new().spawn(move || serve(stack)).ok()?;
    Some(handle.thread().clone())
});

/// Starts the child and returns its id, after which the caller may close the child's descriptors.
/// `None` if the caller has to fork instead.
pub(super) fn spawn(child: &Child, cgroup: Option<RawFd>) -> Option<u32> {
    if child.allocates() {
        return None;
    }
    let thread = THREAD.as_ref()?;
    *REQUEST.lock() = Some((child.clone(), cgroup));
    PID.store(REQUESTED, Ordering::SeqCst);
    thread.unpark();
    while PID.load(Ordering::SeqCst) == REQUESTED {
        let _changed = futex::wait(&PID, futex::Flags::PRIVATE, REQUESTED, None);
    }
    Some(PID.load(Ordering::SeqCst)).filter(|pid| *pid != NONE)
}

fn wake_caller() {
    let _none_waits = futex::wake(&PID, futex::Flags::PRIVATE, 1);
}

fn serve(stack: Stack) {
    let mut has_joined = false;
    loop {
        while PID.load(Ordering::SeqCst) != REQUESTED {
            thread::park();
        }
        if let Some((child, cgroup)) = &*REQUEST.lock()
            && join_pids(child, &mut has_joined)
                .and_then(|()| vfork(child, *cgroup, stack))
                .is_err()
        {
            PID.store(NONE, Ordering::SeqCst);
        }
        // The child may have been killed before it could.
        wake_caller();
    }
}

/// Selects the PID namespace of this thread's next child. An earlier run's may still be selected.
fn join_pids(child: &Child, has_joined: &mut bool) -> io::Result<()> {
    if let Some(namespaces) = child.namespaces {
        move_into_link_name_space(borrow(namespaces.pid), None)?;
    } else if *has_joined {
        let own = open(c"/proc/self/ns/pid", OFlags::CLOEXEC, Mode::empty())?;
        move_into_link_name_space(own.as_fd(), None)?;
    }
    *has_joined = child.namespaces.is_some();
    Ok(())
}

#[expect(unsafe_code, reason = "clone has no safe wrapper")]
fn vfork(child: &Child, cgroup: Option<RawFd>, stack: Stack) -> io::Result<()> {
    extern "C" fn main(child: &Child) -> ! {
        wake_caller();
        child.become_command(true)
    }

    // SAFETY: the child does not allocate, and this thread is suspended while the child uses its
    // thread-local storage, the stack and the request.
    unsafe {
        clone_sharing_memory(
            libc::CLONE_VFORK,
            cgroup.map(borrow),
            stack,
            &PID,
            main,
            child,
        )
    }
}
