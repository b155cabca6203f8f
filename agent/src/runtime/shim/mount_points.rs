//! Creates mount points in a task's mount namespace without changing the host's files.
//!
//! A host directory that lacks the path is covered with a tmpfs into which each of its entries is
//! bind-mounted. Unlike an overlay, this keeps submounts, sockets and writes to the entries working.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mkdirat, mknodat, readlinkat, symlinkat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags,
    fsconfig_create, fsconfig_set_string, fsmount, fsopen, mount_remount, move_mount, open_tree,
};

#[derive(Debug, Default)]
pub(super) struct MountPoints {
    /// Each covered directory, with the device number of its tmpfs.
    covered: Vec<(PathBuf, u64)>,
}

impl MountPoints {
    /// Creates `path` unless it exists.
    pub(super) fn create(&mut self, path: &Path, is_directory: bool) -> io::Result<()> {
        let existing = path.ancestors().find(|it| it.exists());
        let Some(existing) = existing.filter(|it| *it != path) else {
            return Ok(());
        };
        let existing = existing.canonicalize()?;
        let device = existing.metadata()?.dev();
        let is_own = existing.starts_with("/dev")
            || existing.starts_with("/tmp")
            || self.covered.iter().any(|(_, own)| *own == device);
        if !is_own {
            let device = cover(&existing)?;
            self.covered.push((existing, device));
        }
        if is_directory {
            return std::fs::create_dir_all(path);
        }
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        File::create_new(path).map(drop)
    }

    /// Makes the covers read-only, because files created in them would be lost with the task.
    pub(super) fn seal(self) -> io::Result<()> {
        for (path, device) in self.covered {
            // A later mount may have hidden it.
            if path.metadata().is_ok_and(|found| found.dev() == device) {
                mount_remount(&path, MountFlags::BIND | MountFlags::RDONLY, "")?;
            }
        }
        Ok(())
    }
}

/// Covers a directory with a tmpfs that has the same entries, and returns its device number.
fn cover(directory: &Path) -> io::Result<u64> {
    const ATTACH: MoveMountFlags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    let original = File::open(directory)?;
    let (found, entries) = (original.metadata()?, directory.read_dir()?);
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "mode", format!("{:o}", found.mode() & 0o7777))?;
    fsconfig_set_string(&context, "uid", found.uid().to_string())?;
    fsconfig_set_string(&context, "gid", found.gid().to_string())?;
    fsconfig_create(&context)?;
    let tmpfs = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    move_mount(&tmpfs, "", CWD, directory, ATTACH)?;

    let clone = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_NO_AUTOMOUNT
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    let copy = |name: &Path, kind: std::fs::FileType| {
        if kind.is_symlink() {
            return symlinkat(readlinkat(&original, name, Vec::new())?, &tmpfs, name);
        }
        let tree = open_tree(&original, name, clone)?;
        if kind.is_dir() {
            mkdirat(&tmpfs, name, Mode::empty())?;
        } else {
            mknodat(&tmpfs, name, FileType::RegularFile, Mode::empty(), 0)?;
        }
        move_mount(tree, "", &tmpfs, name, ATTACH)
    };
    for entry in entries {
        let entry = entry?;
        match copy(entry.file_name().as_ref(), entry.file_type()?) {
            // The host removed the entry meanwhile.
            Err(rustix::io::Errno::NOENT) => {}
            other => other?,
        }
    }
    if directory == Path::new("/") {
        // A mount over the root is seen only by processes that join the namespace later.
        rustix::process::fchdir(&tmpfs)?;
        rustix::process::chroot(".")?;
    }
    Ok(directory.metadata()?.dev())
}
