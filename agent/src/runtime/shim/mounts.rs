//! Mounts a run's `/dev`, `/tmp`, `/proc` and granted files. It runs in the init process.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::path::Path;

use mete_proto::internal::v1::{ShimMount, ShimView};
use rustix::fs::{CWD, FileType, Mode};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_change,
    mount_remount, move_mount, open_tree,
};

use super::mount_points::MountPoints;
use crate::runtime::view::pids;

/// A stage and its error.
pub(super) type Failed = (String, io::Error);

pub(super) fn at<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Failed {
    let what = what.into();
    move |error| (what, error.into())
}

/// Lets the host's later mounts propagate in, but none propagate out.
pub(super) fn follow_host() -> Result<(), Failed> {
    let quiet = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    mount_change("/", quiet).map_err(at("set the mount propagation"))
}

/// Sets up all mounts. Sources are cloned before anything is mounted over them.
pub(super) fn make(view: &ShimView) -> Result<(), Failed> {
    rustix::process::umask(Mode::empty());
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
