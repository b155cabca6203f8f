//! Small processes that see to something when the agent is gone: the watch of
//! [`clock`](super::clock), the holder of the [`line`](super::line).

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::isolate::Isolation;
use crate::runtime::spawn::{self, Detached};

/// How they are started.
#[derive(Clone, Debug)]
pub(super) struct Heirs {
    /// The program that is a shim, and what it is told first.
    pub(super) shim: (PathBuf, Vec<OsString>),
    pub(super) isolation: Arc<Isolation>,
}

impl Heirs {
    /// Starts one that people see as `name` and that is told `word`. Its descriptor 3 is
    /// `connection`, 4 is `kept`. Gives the handle on it.
    pub(super) fn start(
        &self,
        (name, word): (&str, &OsStr),
        connection: Option<BorrowedFd<'_>>,
        kept: BorrowedFd<'_>,
    ) -> io::Result<OwnedFd> {
        let (program, first) = &self.shim;
        let first = first.iter().map(OsString::as_os_str);
        let all = [OsStr::new(name)].into_iter().chain(first).chain([word]);
        let arguments: Result<Vec<_>, _> = all.map(|it| CString::new(it.as_bytes())).collect();
        // Not where the agent is: whoever ends that may end all that is there.
        let birthplace = self.isolation.shims().map(File::open).transpose()?;
        let nowhere = File::options().read(true).write(true).open("/dev/null")?;
        let (_, handle) = spawn::detached(&Detached {
            program,
            arguments: &arguments?,
            errors: &nowhere,
            connection: connection.unwrap_or(nowhere.as_fd()),
            lock: kept,
            cgroup: birthplace.as_ref().map(AsFd::as_fd),
        })?;
        Ok(handle)
    }
}
