//! Creates and checks directories that only this user may write.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use rustix::fs::{Access, access};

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
pub(crate) fn could_be_private(directory: &Path) -> std::io::Result<()> {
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
