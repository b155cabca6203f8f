//! Spawns the helper processes that outlive the agent: the deadline [watchdog](super::watchdog) and
//! the holder of the CRI [connection](super::connection).

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::cgroup::Isolation;
use crate::runtime::handle::ProcessHandle;
use crate::runtime::spawn::{self, Detached};

#[derive(Clone, Debug)]
pub(super) struct HelperSpawner {
    /// The shim's program and leading arguments.
    pub(super) shim: (PathBuf, Vec<OsString>),
    pub(super) isolation: Arc<Isolation>,
}

impl HelperSpawner {
    /// Starts a helper with the process name `name` and one `argument`.
    /// It inherits `connection` as descriptor 3 and `inherited` as 4.
    pub(super) fn start(
        &self,
        (name, argument): (&str, &OsStr),
        connection: Option<BorrowedFd<'_>>,
        inherited: BorrowedFd<'_>,
    ) -> io::Result<ProcessHandle> {
        let (program, first) = &self.shim;
        let first = first.iter().map(OsString::as_os_str);
        let all = [OsStr::new(name)]
            .into_iter()
            .chain(first)
            .chain([argument]);
        let arguments: Result<Vec<_>, _> = all.map(|it| CString::new(it.as_bytes())).collect();
        // Outside the agent's cgroup, which a service manager kills as a whole.
        let cgroup = self.isolation.shims().map(File::open).transpose()?;
        let dev_null = File::options().read(true).write(true).open("/dev/null")?;
        spawn::detached(&Detached {
            program,
            arguments: &arguments?,
            errors: &dev_null,
            connection: connection.unwrap_or(dev_null.as_fd()),
            lock: inherited,
            cgroup: cgroup.as_ref().map(AsFd::as_fd),
        })
    }
}
