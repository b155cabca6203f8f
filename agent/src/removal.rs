//! Removes a directory tree of any depth without following symlinks.
//!
//! A task can nest directories beyond the limits on open files and path length. Non-empty
//! subdirectories are therefore renamed to the top level first, so at most two directories are open
//! at once.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, chmodat, openat, renameat, unlinkat};
use rustix::io::Errno;

/// Bounds the passes over a directory that another process keeps filling.
const MAX_PASSES: u32 = 100_000_000;

/// Removes `path` and everything below it.
///
/// # Errors
/// It is missing, or something in it cannot be removed.
pub fn remove_all(path: &Path) -> io::Result<()> {
    if std::fs::remove_dir(path).is_ok() {
        return Ok(());
    }
    let top = match open(CWD, path) {
        // A file or symlink.
        Err(Errno::NOTDIR | Errno::LOOP) => return std::fs::remove_file(path),
        other => other?,
    };
    let mut names = Names(0);
    for_each_entry(top.as_fd(), |name| remove(top.as_fd(), name, &mut names))?;
    drop(top);
    std::fs::remove_dir(path)
}

/// A counter for naming the directories that are moved to the top level.
struct Names(u64);

fn open(at: BorrowedFd<'_>, name: impl rustix::path::Arg + Copy) -> rustix::io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(at, name, flags, Mode::empty()) {
        // A non-root owner may have removed its own permissions.
        Err(Errno::ACCESS) if permit(at, name) => openat(at, name, flags, Mode::empty()),
        other => other,
    }
    .map(File::from)
}

/// Gives the owner full access to a directory. Never as root, which does not need it and could be
/// tricked into following a symlink.
fn permit(at: BorrowedFd<'_>, name: impl rustix::path::Arg) -> bool {
    !rustix::process::geteuid().is_root() && chmodat(at, name, Mode::RWXU, AtFlags::empty()).is_ok()
}

/// Visits the entries until the directory is empty.
fn for_each_entry(
    directory: BorrowedFd<'_>,
    mut step: impl FnMut(&CStr) -> io::Result<()>,
) -> io::Result<()> {
    for _ in 0..MAX_PASSES {
        let mut is_empty = true;
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if name != c"." && name != c".." {
                is_empty = false;
                step(name)?;
            }
        }
        if is_empty {
            return Ok(());
        }
    }
    Err(io::Error::other(
        "another process keeps creating files in the directory",
    ))
}

/// Removes a file, a link or an empty directory; returns whether it is gone.
fn remove_simple(at: BorrowedFd<'_>, name: &CStr) -> io::Result<bool> {
    match unlinkat(at, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => return Ok(true),
        Err(Errno::ISDIR) => {}
        Err(errno) => return Err(errno.into()),
    }
    match unlinkat(at, name, AtFlags::REMOVEDIR) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Removes a top-level entry, after moving its non-empty subdirectories to the top level.
fn remove(top: BorrowedFd<'_>, name: &CStr, names: &mut Names) -> io::Result<()> {
    if remove_simple(top, name)? {
        return Ok(());
    }
    permit(top, name);
    let inside = open(top, name)?;
    for_each_entry(inside.as_fd(), |below| {
        if remove_simple(inside.as_fd(), below)? {
            return Ok(());
        }
        // Moving a directory rewrites its `..` entry, which needs write permission.
        permit(inside.as_fd(), below);
        move_to_top(inside.as_fd(), below, top, names)
    })?;
    drop(inside);
    unlinkat(top, name, AtFlags::REMOVEDIR).map_err(io::Error::from)
}

fn move_to_top(
    from: BorrowedFd<'_>,
    name: &CStr,
    top: BorrowedFd<'_>,
    names: &mut Names,
) -> io::Result<()> {
    loop {
        names.0 = names.0.checked_add(1).ok_or(io::ErrorKind::Other)?;
        match renameat(from, name, top, format!("up-{}", names.0)) {
            // Something of that name exists already and is not an empty directory.
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            other => return other.map_err(io::Error::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// Creates nested directories, each with a file, without using long paths.
    fn create_nested(at: &Path, depth: u32) {
        let mut current = File::open(at).expect("a directory");
        for _ in 0..depth {
            rustix::fs::mkdirat(&current, "d", Mode::RWXU).expect("room");
            let flags = OFlags::CREATE | OFlags::WRONLY;
            openat(&current, "f", flags, Mode::RUSR).expect("room");
            current = open(current.as_fd(), c"d").expect("just made");
        }
    }

    #[test]
    fn removes_very_deep_trees() {
        // Prefer a tmpfs, because disks create directories slowly.
        let memory = Path::new("/dev/shm");
        let home = if memory.is_dir() {
            tempfile::tempdir_in(memory)
        } else {
            tempfile::tempdir()
        };
        let home = home.expect("a directory");
        let task = home.path().join("task");
        std::fs::create_dir_all(task.join("wide/one/two")).expect("room");
        std::fs::create_dir_all(task.join("up-1/up-2")).expect("names of ours");
        std::fs::write(task.join("up-2"), "").expect("room");
        create_nested(&task, 5_000);
        remove_all(&task).expect("all of it");
        assert!(!task.exists());
        let again = remove_all(&task).expect_err("it is gone");
        assert_eq!(again.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn handles_symlinks_and_unreadable_directories() {
        let home = tempfile::tempdir().expect("a directory");
        let (task, other) = (home.path().join("task"), home.path().join("other"));
        std::fs::create_dir_all(task.join("shut/inner")).expect("room");
        std::fs::create_dir(&other).expect("room");
        std::fs::write(other.join("kept"), "").expect("room");
        symlink(&other, task.join("link")).expect("room");
        symlink(&other, task.join("shut/inner/link")).expect("room");
        for shut in ["shut/inner", "shut"] {
            let no_access = std::fs::Permissions::from_mode(0o000);
            std::fs::set_permissions(task.join(shut), no_access).expect("ours");
        }
        remove_all(&task).expect("all of it");
        assert!(other.join("kept").exists());

        symlink(&other, &task).expect("room");
        remove_all(&task).expect("the link");
        assert!(other.join("kept").exists() && !task.is_symlink());
    }
}
