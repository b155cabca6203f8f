//! Gives containers the agent's credentials socket through a directory that holds only a link to it.
//!
//! A mount of the socket itself would go stale when the agent restarts, and the socket's own
//! directory has other sockets, which issue users' certificates.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::device::MountEdit;
use crate::not_found::if_found;
use crate::private_dir::private_directory;

const MOUNT_POINT: &str = "/run/mete/credentials";
const NAME: &str = "agent.sock";

fn directory(socket: &Path) -> PathBuf {
    socket.with_extension("d")
}

pub(super) fn path_in_container() -> String {
    format!("{MOUNT_POINT}/{NAME}")
}

pub(super) fn mount(socket: &Path) -> MountEdit {
    MountEdit {
        host: directory(socket),
        task: MOUNT_POINT.into(),
        read_only: true,
    }
}

/// Replaces the previous agent's link. The directory stays, because containers have mounted it.
pub(super) fn link(socket: &Path) -> io::Result<()> {
    let directory = directory(socket);
    private_directory(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
    if_found(fs::remove_file(directory.join(NAME)))?;
    fs::hard_link(socket, directory.join(NAME))
}

/// Only for an agent that leaves no container behind.
pub(super) fn remove(socket: &Path) {
    let _reused_later = fs::remove_dir_all(directory(socket));
}
