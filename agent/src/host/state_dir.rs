//! The small files in the state directory, and the check that keeps an agent from using a directory
//! that holds other data.

use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::watch;
use uuid::Uuid;

use crate::device::dra;
use crate::discover::Disk;
use crate::driver::AgentState;
use crate::private_dir;

/// The entries that an agent creates, and those that file systems put at their roots.
const KNOWN_ENTRIES: [&str; 14] = [
    crate::kubelet::pairing::FILE,
    mete_client::security::files::DIRECTORY,
    "lock",
    "tasks",
    super::binding::FILE,
    DISK,
    REGISTERED,
    IDENTITY,
    HOOKS,
    IMAGES,
    IMAGE_ACCESS,
    PROBE,
    SWEPT,
    "lost+found",
];

/// Created at the first registration. It holds the agent's id, for information.
const REGISTERED: &str = "registered";

const IDENTITY: &str = "identity";

/// The bytes that were free when the agent last began without tasks.
const DISK: &str = "disk";

/// The container images that this agent has pulled.
pub(super) const IMAGES: &str = "images";

/// The directory of outstanding epilogs and of a failed hook's reason.
pub(super) const HOOKS: &str = "hooks";

/// The access list of private images.
pub(super) const IMAGE_ACCESS: &str = "image-access";

/// Exists while the agent restricts the CPUs of a kubelet's pods.
pub(super) const PODS_RESTRICTED: &str = "pods-restricted";

/// Written and removed to test the disk.
pub(super) const PROBE: &str = "probe";

/// Its modification time is that of the last sweep of task directories.
pub(super) const SWEPT: &str = "swept";

const CHECKPOINT: &str = "checkpoint";

/// Whether an agent may keep its state in `directory`: it holds a checkpoint, or nothing that an
/// agent would not have made.
///
/// # Errors
/// The directory cannot be read, or has a foreign entry.
pub(crate) fn check(directory: &Path) -> io::Result<()> {
    let mut foreign = None;
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(CHECKPOINT) || name == dra::FILE {
            return Ok(());
        }
        if !KNOWN_ENTRIES.contains(&name.as_ref()) {
            foreign = Some(name.into_owned());
        }
    }
    match foreign {
        None => Ok(()),
        Some(name) => Err(io::Error::other(format!(
            "it contains '{name}' and no checkpoint, so it is not an agent's state directory"
        ))),
    }
}

pub(super) fn identity(directory: &Path) -> Option<Uuid> {
    let text = std::fs::read_to_string(directory.join(IDENTITY)).ok()?;
    text.trim().parse().ok()
}

/// Writes the identity file. A truncated one is rewritten at the next start.
pub(super) fn note_identity(directory: &Path, identity: Uuid) -> io::Result<()> {
    std::fs::write(directory.join(IDENTITY), format!("{identity}\n"))
}

/// The disk space to offer. What running tasks have written is part of their grants, so it must not
/// reduce the total as well.
pub(super) fn disk(directory: &Path, mut disk: Disk, has_tasks: bool) -> Disk {
    let file = directory.join(DISK);
    if has_tasks {
        let stored = std::fs::read_to_string(file).unwrap_or_default();
        let stored = stored.parse().unwrap_or(0).min(disk.total_bytes);
        disk.available_bytes = disk.available_bytes.max(stored);
    } else {
        let _less_is_offered = std::fs::write(file, disk.available_bytes.to_string());
    }
    disk
}

pub(super) fn was_registered(directory: &Path) -> bool {
    directory.join(REGISTERED).exists()
}

/// The id from an earlier registration; empty if it could not be written.
pub(crate) fn registered(directory: &Path) -> Option<String> {
    let id = std::fs::read_to_string(directory.join(REGISTERED)).ok()?;
    Some(id.trim().to_owned())
}

/// Writes the `registered` file after the first welcome. Never returns.
pub(super) async fn note_registered(directory: PathBuf, mut state: watch::Receiver<AgentState>) {
    if let Ok(state) = state
        .wait_for(|state| state.linked)
        .await
        .map(|it| it.clone())
        && !was_registered(&directory)
    {
        let id = state.agent.map(|id| id.to_string()).unwrap_or_default();
        // Without the file, a restarted agent only exits on rejections that it could have retried.
        if let Err(error) =
            private_dir::write(&directory.join(REGISTERED), format!("{id}\n").as_bytes())
        {
            tracing::warn!(%error, "cannot record the registration in the state directory");
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_directory_is_refused() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let make = |name: &str| std::fs::write(directory.path().join(name), "").expect("a file");
        assert!(check(directory.path()).is_ok(), "empty");
        make("lock");
        assert!(
            check(directory.path()).is_ok(),
            "an agent died before its first checkpoint"
        );
        make("CURRENT");
        let error = check(directory.path()).expect_err("foreign files");
        assert!(error.to_string().contains("'CURRENT'"), "{error}");
        make("checkpoint");
        assert!(
            check(directory.path()).is_ok(),
            "an agent's, whatever else lies there"
        );
    }
}
