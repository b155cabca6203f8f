//! Private runtime directories, for agents that must not see the machine's other agents, such as
//! those of a dev cluster.
//!
//! The directory is `<home>/run`. If that is on a disk, it is a symlink to a uniquely named
//! directory in memory. The link is created first, so the directory can always be found from
//! `home`.

use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::part::{is_in_memory, private_memory};
use crate::not_found::if_found;
use crate::private_dir::private_directory;
use crate::removal;

const NAME: &str = "separate-";

/// The runtime directory of the agents whose states are in `home`: found, or chosen and made.
///
/// # Errors
/// It cannot be made or is not this user's alone.
pub fn runtime_directory_of(home: &Path) -> io::Result<PathBuf> {
    let default = home.join("run");
    match std::fs::symlink_metadata(&default) {
        Ok(found) if found.is_symlink() => {
            let target = linked(&default).ok_or_else(|| {
                let text =
                    "links to a directory that is not one of this user's runtime directories";
                io::Error::new(ErrorKind::PermissionDenied, text)
            })?;
            // Empty after a boot.
            private_directory(&target)?;
            return Ok(target);
        }
        // Keep using the directory of an earlier process.
        Ok(_) => return Ok(default),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let Some(memory) = private_memory().filter(|_| !is_in_memory(home)) else {
        return Ok(default);
    };
    let target = memory.join(format!("{NAME}{}", Uuid::new_v4().simple()));
    if symlink(&target, &default).is_err() {
        // Not every file system has links.
        return Ok(default);
    }
    private_directory(&target)?;
    Ok(target)
}

/// Removes the tmpfs directory of `home`, if there is one, but nothing in `home` itself.
///
/// # Errors
/// Something in it cannot be removed.
pub fn remove_runtime_directory_of(home: &Path) -> io::Result<()> {
    let Some(target) = linked(&home.join("run")) else {
        return Ok(());
    };
    if_found(removal::remove_all(&target)).map(drop)
}

/// The link's target, if it is a directory that this module creates.
fn linked(link: &Path) -> Option<PathBuf> {
    let target = std::fs::read_link(link).ok()?;
    let named = target.file_name()?.to_str()?.starts_with(NAME);
    let ours = target.parent() == Some(private_memory()?.as_path());
    (named && ours).then_some(target)
}
