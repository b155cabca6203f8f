//! Creates and checks directories, files and sockets that are private to this user.

use std::fs::{DirBuilder, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{Access, access};
use tokio::net::UnixListener;

/// Makes `directory` private to this user, or refuses one that belongs to another user.
///
/// # Errors
/// It cannot be made, or is not a directory of this user.
pub(crate) fn private_directory(directory: &Path) -> std::io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    is_private(directory)
}

/// Checks whether [`private_directory`] would succeed, without side effects.
///
/// # Errors
/// The same as for [`private_directory`].
pub(crate) fn check_private(directory: &Path) -> std::io::Result<()> {
    let above = directory.ancestors().find(|above| above.exists());
    match above {
        Some(above) if above == directory => is_private(directory),
        Some(above) if !above.is_dir() => Err(ErrorKind::NotADirectory.into()),
        Some(above) => Ok(access(above, Access::WRITE_OK | Access::EXEC_OK)?),
        None => Err(ErrorKind::NotFound.into()),
    }
}

fn is_private(directory: &Path) -> std::io::Result<()> {
    let found = std::fs::symlink_metadata(directory)?;
    let own = found.uid() == rustix::process::geteuid().as_raw();
    if found.is_dir() && own && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    let text = "is not a directory that only this user may write";
    Err(std::io::Error::new(ErrorKind::PermissionDenied, text))
}

/// The mode for a new entry: `default`, or only its owner's bits if others cannot list the parent
/// directory. A secure agent's directories are like that, and others may still traverse them.
pub(crate) fn inherited_mode(path: &Path, default: u32) -> u32 {
    let parent = path.parent().and_then(|it| it.metadata().ok());
    if parent.is_some_and(|it| it.mode() & 0o044 == 0) {
        default & 0o700
    } else {
        default
    }
}

/// Like [`std::fs::write`], with [`inherited_mode`].
pub(crate) fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(inherited_mode(path, 0o666));
    options.open(path)?.write_all(bytes)
}

/// Binds a socket that only this user and root may connect to, whatever the umask.
pub(crate) fn private_socket(path: &Path) -> std::io::Result<UnixListener> {
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}
