//! The init process (PID 1) of a run's namespaces: mounts `/dev`, `/tmp` and `/proc`, then reaps
//! orphans. When it exits, the kernel kills every process of the run. If the run uses the host's
//! pids, it ends once it has mounted.
//!
//! It stays outside the run's cgroup, so its mounts are not charged to the task and the task's
//! limits cannot kill it. The command is the shim's own child and joins the namespaces, so the shim
//! gets its exit status straight from the kernel.
//!
//! It shares the shim's memory, which saves a fork. The shim sleeps while the init process mounts,
//! and afterwards the init process touches only its own stack.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU32;

use mete_proto::internal::v1::{ShimMount, ShimView};
use rustix::event::{PollFd, PollFlags, pause, poll};
use rustix::fs::{CWD, FileType, Mode};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_change,
    mount_remount, move_mount, open_tree,
};
use rustix::process::Signal;

use super::child::borrow;
use super::mount_points::MountPoints;
use super::system;
use crate::runtime::handle::ProcessHandle;
use crate::runtime::spawn::{self, NAMESPACES, Stack, clone_sharing_memory};
use crate::runtime::view::pids;

/// The byte that reports success. Any other report is an error message.
const READY: u8 = b'V';

#[derive(Debug)]
pub(super) struct NamespaceInit {
    /// `None` without a PID namespace.
    pub(super) process: Option<ProcessHandle>,
    pub(super) namespaces: Namespaces,
}

/// The files in `/proc/PID/ns` through which commands join a run. A pidfd would need Linux 5.8.
#[derive(Clone, Copy, Debug)]
pub(super) struct Namespaces<Fd = File> {
    pub(super) pid: Fd,
    pub(super) mount: Fd,
    pub(super) ipc: Fd,
}

impl Namespaces {
    fn open(pid: u32, view: &ShimView) -> io::Result<Self> {
        let open = |name: &str| File::open(format!("/proc/{pid}/ns/{name}"));
        Ok(Self {
            pid: open("pid")?,
            mount: open("mnt")?,
            ipc: match view.shared_ipc.as_str() {
                "" => open("ipc")?,
                shared => File::open(shared)?,
            },
        })
    }

    pub(super) fn as_raw(&self) -> Namespaces<RawFd> {
        Namespaces {
            pid: self.pid.as_raw_fd(),
            mount: self.mount.as_raw_fd(),
            ipc: self.ipc.as_raw_fd(),
        }
    }
}

/// A stage and its error.
type Failed = (String, io::Error);

fn at<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Failed {
    let what = what.into();
    move |error| (what, error.into())
}

impl NamespaceInit {
    /// Starts the init process and waits for its mounts. The previous one must have ended.
    #[expect(unsafe_code, reason = "clone has no safe wrapper")]
    pub(super) fn start(view: &ShimView) -> io::Result<Self> {
        static STACK: LazyLock<Option<Stack>> = LazyLock::new(|| Stack::new().ok());
        let stack = STACK.ok_or(io::ErrorKind::OutOfMemory)?;
        let (report, peer_end) = super::supervisor::pipe()?;
        let (pid, arguments) = (AtomicU32::new(0), (view, peer_end.as_raw_fd()));
        let mut flags = NAMESPACES;
        if view.host_pids {
            flags &= !libc::CLONE_NEWPID;
        }
        if view.host_ipc {
            flags &= !libc::CLONE_NEWIPC;
        }
        // SAFETY: until the child closes the pipe, this thread uses neither the heap nor its
        // thread-local storage, and the arguments live. A shim has one init process at a time.
        unsafe { clone_sharing_memory(flags, None, stack, &pid, main, &arguments)? };
        // SAFETY: it is owned here. Dropping it would call libc, which the child is using.
        unsafe { rustix::io::close(peer_end.into_raw_fd()) };
        let mut closed = [PollFd::new(&report, PollFlags::empty())];
        while poll(&mut closed, None) != Ok(1) {}

        let (pid, mut text) = (pid.into_inner(), [0_u8; libc::PIPE_BUF]);
        let (Ok(length @ 1..), Ok(process)) = (
            File::from(report).read(&mut text),
            ProcessHandle::of_child(pid),
        ) else {
            // It may have been killed in the middle of an allocation.
            super::log_error("the init process exited without reporting an error");
            spawn::exit_now(1);
        };
        let namespaces = match text.get(..length).unwrap_or_default() {
            [READY] => Namespaces::open(pid, view),
            text => Err(io::Error::other(String::from_utf8_lossy(text))),
        };
        let namespaces = namespaces.inspect_err(|_| process.kill_and_reap())?;
        if view.host_pids {
            process.kill_and_reap();
        }
        Ok(Self {
            process: (!view.host_pids).then_some(process),
            namespaces,
        })
    }

    /// Kills it and waits. The kernel first ends every other process in its PID namespace.
    pub(super) fn end(self) {
        drop(self.namespaces);
        if let Some(process) = self.process {
            process.kill_and_reap();
        }
    }
}

#[expect(unsafe_code, reason = "closes a descriptor that nothing owns")]
extern "C" fn main(&(view, report): &(&ShimView, RawFd)) -> ! {
    let bound = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if bound
        .and_then(|()| rustix::stdio::dup2_stdin(borrow(report)))
        .is_err()
    {
        spawn::exit_now(1);
    }
    // Holding the shim's pipes, sockets or lock would keep others waiting.
    spawn::close_from(1);
    system::ignore_children();
    let mut text = [0_u8; libc::PIPE_BUF];
    let mut rest = text.as_mut_slice();
    let _truncated = match make(view) {
        Ok(()) => rest.write_all(&[READY]),
        Err((what, error)) => write!(rest, "{what}: {error}"),
    };
    let length = libc::PIPE_BUF - rest.len();
    // This fails if the shim died before the parent-death signal was set.
    if rustix::io::write(borrow(0), text.get(..length).unwrap_or_default()).is_err() {
        spawn::exit_now(1);
    }
    // SAFETY: it is not used again. The shim resumes now, so libc must not be called any more.
    unsafe { rustix::io::close(0) };
    loop {
        pause();
    }
}

/// Sets up all mounts. Sources are cloned before anything is mounted over them.
fn make(view: &ShimView) -> Result<(), Failed> {
    rustix::process::umask(Mode::empty());
    // The host's later mounts propagate in, but none propagate out.
    let quiet = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", quiet).map_err(at("set the mount propagation"))?;
    let mounts: Vec<(&ShimMount, OwnedFd)> = view
        .mounts
        .iter()
        .map(|mount| Ok((mount, clone_mount(&mount.host, mount.no_follow)?)))
        .collect::<Result<_, Failed>>()?;
    let numbers: Vec<(&ShimMount, FileType, u64)> = view
        .nodes
        .iter()
        .map(|node| {
            let found = std::fs::metadata(&node.host).map_err(at(&node.host))?;
            let is_block = found.file_type().is_block_device();
            let kind = if is_block {
                FileType::BlockDevice
            } else {
                FileType::CharacterDevice
            };
            Ok((node, kind, found.rdev()))
        })
        .collect::<Result<_, Failed>>()?;
    if !view.tmp.is_empty() {
        put(&clone_mount(&view.tmp, false)?, "/tmp")?;
    }
    make_dev(view)?;
    for (node, kind, number) in numbers {
        make_node(view, node, kind, number)?;
    }
    let mut mount_points = MountPoints::default();
    for (mount, tree) in &mounts {
        let mode = rustix::fs::fstat(tree).map_err(at(&mount.host))?.st_mode;
        mount_points
            .create(mount.task.as_ref(), FileType::from_raw_mode(mode).is_dir())
            .map_err(at(format!("create the mount point {}", mount.task)))?;
        put(tree, &mount.task)?;
        if mount.read_only {
            let flags = MountFlags::BIND | MountFlags::RDONLY;
            mount_remount(&*mount.task, flags, "").map_err(at(&mount.task))?;
        }
    }
    mount_points
        .seal()
        .map_err(at("make the mount points read-only"))?;
    if view.host_pids {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("proc", "/proc", "proc", flags, None).map_err(at("mount /proc"))?;
    view.pid_offset
        .map_or(Ok(()), pids::start_at)
        .map_err(at("set the first pid"))
}

/// Clones the mount tree at `path`, so that it survives being mounted over.
fn clone_mount(path: &str, no_follow: bool) -> Result<OwnedFd, Failed> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    flags.set(OpenTreeFlags::AT_SYMLINK_NOFOLLOW, no_follow);
    open_tree(CWD, path, flags).map_err(at(path))
}

fn put(tree: &OwnedFd, path: &str) -> Result<(), Failed> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    move_mount(tree, "", CWD, path, flags).map_err(at(path))
}

/// Creates the standard device nodes, `/dev/pts` and `/dev/shm`.
fn make_dev(view: &ShimView) -> Result<(), Failed> {
    const NODES: [(&str, u32, u32); 6] = [
        ("/dev/null", 1, 3),
        ("/dev/zero", 1, 5),
        ("/dev/full", 1, 7),
        ("/dev/random", 1, 8),
        ("/dev/urandom", 1, 9),
        ("/dev/tty", 5, 0),
    ];
    // The host's syslog socket.
    let log = std::fs::read_link("/dev/log").ok();
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    mount("tmpfs", "/dev", "tmpfs", flags, c"mode=755").map_err(at("mount /dev"))?;
    for (path, major, minor) in NODES {
        let number = rustix::fs::makedev(major, minor);
        node(path, FileType::CharacterDevice, number)?;
    }
    for path in ["/dev/pts", "/dev/shm"] {
        std::fs::create_dir(path).map_err(at(path))?;
    }
    // sshd needs terminals of the group `tty`, as on the host. A user namespace may lack that group.
    let terminals = |options| mount("devpts", "/dev/pts", "devpts", flags, options);
    terminals(c"newinstance,ptmxmode=0666,mode=0620,gid=5")
        .or_else(|_| terminals(c"newinstance,ptmxmode=0666,mode=0620"))
        .map_err(at("mount /dev/pts"))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("tmpfs", "/dev/shm", "tmpfs", flags, c"mode=1777").map_err(at("mount /dev/shm"))?;
    for (name, to) in [
        ("/dev/ptmx", "pts/ptmx"),
        ("/dev/fd", "/proc/self/fd"),
        ("/dev/stdin", "/proc/self/fd/0"),
        ("/dev/stdout", "/proc/self/fd/1"),
        ("/dev/stderr", "/proc/self/fd/2"),
    ] {
        symlink(to, name).map_err(at(name))?;
    }
    if let Some(log) = log {
        symlink(log, "/dev/log").map_err(at("/dev/log"))?;
    }
    make_pages(view)
}

/// Mounts a hugetlbfs for each granted page size, and links the smallest at `/dev/hugepages`.
fn make_pages(view: &ShimView) -> Result<(), Failed> {
    for (index, (size, count)) in view.pages.iter().enumerate() {
        let name = format!("hugepages-{}kB", size / 1024);
        let path = format!("/dev/{name}");
        std::fs::create_dir(&path).map_err(at(&path))?;
        let (uid, gid) = (view.uid, view.gid);
        let bytes = size.saturating_mul(*count);
        let options = format!("pagesize={size},size={bytes},uid={uid},gid={gid},mode=0770");
        let options = std::ffi::CString::new(options).map_err(at(&path))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        mount("hugetlbfs", &*path, "hugetlbfs", flags, &*options).map_err(at(&path))?;
        if index == 0 {
            symlink(&name, "/dev/hugepages").map_err(at("/dev/hugepages"))?;
        }
    }
    Ok(())
}

fn node(path: &str, kind: FileType, number: u64) -> Result<(), Failed> {
    // Only this run sees the node, and its device rules restrict access.
    let mode = Mode::from_raw_mode(0o666);
    rustix::fs::mknodat(CWD, path, kind, mode, number).map_err(at(path))
}

/// Creates a granted device node in the task's own `/dev`.
fn make_node(
    view: &ShimView,
    wanted: &ShimMount,
    kind: FileType,
    number: u64,
) -> Result<(), Failed> {
    let path = Path::new(&wanted.task);
    if !path.starts_with("/dev") {
        let text = "a task's device nodes must be below /dev";
        return Err((wanted.task.clone(), io::Error::other(text)));
    }
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(at(&wanted.task))?;
    }
    if path.exists() {
        // One of the default nodes.
        return Ok(());
    }
    node(&wanted.task, kind, number)?;
    std::os::unix::fs::chown(path, Some(view.uid), Some(view.gid)).map_err(at(&wanted.task))
}
