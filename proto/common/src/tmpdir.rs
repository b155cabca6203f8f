//! Gives a task a usable `TMPDIR`, by Slurm's rule: create the directory, but not its parents, or
//! else use `/tmp`. [`ensure`] and [`warn`] do not allocate, so they may run between fork and exec.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io::IoSlice;
use std::os::fd::AsFd;

use rustix::fs::{Access, FileType, Mode, access, mkdir, stat};

/// The variable's name.
pub const VARIABLE: &str = "TMPDIR";
/// Its value if it is unset or unusable.
pub const DEFAULT: &str = "/tmp";

/// Creates the directory if it is missing, and returns whether this user can create files in it.
#[must_use]
pub fn ensure(path: &CStr) -> bool {
    let _may_exist = mkdir(path, Mode::RWXU);
    stat(path).is_ok_and(|it| FileType::from_raw_mode(it.st_mode).is_dir())
        && access(path, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}

/// Sets the variable to its default.
pub fn reset(environment: &mut BTreeMap<String, String>) {
    environment.insert(VARIABLE.to_owned(), DEFAULT.to_owned());
}

/// Tells the task's user that `path` was replaced.
pub fn warn(stderr: impl AsFd, path: &CStr) {
    let parts: [&[u8]; 3] = [
        b"mete: cannot create or write TMPDIR '",
        path.to_bytes(),
        b"' on this node; using /tmp\n",
    ];
    let _best_effort = rustix::io::writev(stderr, &parts.map(IoSlice::new));
}
