//! Keeps a secure agent's state directory private.
//!
//! Users may traverse the state directory, `tasks` and each task's directory, but neither list nor
//! change them. Entries created there later get [`crate::private_dir::inherited_mode`].

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use mete_common::fs::{Sync, replace};
use mete_proto::internal::v1::RunOwner;
use prost::Message;
use uuid::Uuid;

use crate::core::StartTask;
use crate::runtime::notices;
use crate::task_dir::{END_FILE, OWNER_FILE, owner_name, read_owner, run_name, task_directory};

const TRAVERSE: u32 = 0o711;

fn chmod(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Closes what an open cluster left readable, and records the owners of `runs`.
pub(super) fn protect<'a>(
    home: &Path,
    runs: impl Iterator<Item = &'a StartTask>,
) -> io::Result<()> {
    let tasks = home.join("tasks");
    fs::create_dir_all(&tasks)?;
    chmod(home, TRAVERSE)?;
    chmod(&tasks, TRAVERSE)?;
    let is_closed = |it: &&Path| it.metadata().is_ok_and(|it| it.mode() & 0o001 == 0);
    if rustix::process::geteuid().is_root()
        && let Some(closed) = home.ancestors().find(is_closed)
    {
        tracing::warn!(directory = %closed.display(), "users' scripts will fail until this directory is traversable: chmod o+x");
    }
    for entry in fs::read_dir(home)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            chmod(&entry.path(), 0o600)?;
        }
    }
    for entry in fs::read_dir(&tasks)? {
        let entry = entry?;
        let found = entry.metadata()?;
        if found.is_dir() && found.mode() & 0o777 != TRAVERSE {
            protect_task(&entry.path())?;
        }
    }
    for start in runs {
        let directory = task_directory(home, &run_name(&start.key));
        if directory.exists()
            && read_owner(&directory).is_none()
            && let Err(error) = write_owner(&directory, start, 0)
        {
            tracing::warn!(run = %start.key, %error, "cannot record a run's owner");
        }
    }
    Ok(())
}

fn protect_task(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let mode = match entry.file_name().to_str() {
            _ if kind.is_symlink() => continue,
            // They hold only resources and times, and containers read them under any uid.
            Some("grant.json" | notices::DIRECTORY) => continue,
            Some("files" | "script") => TRAVERSE,
            _ if kind.is_dir() => 0o700,
            _ => 0o600,
        };
        chmod(&entry.path(), mode)?;
    }
    // Last, because this mode marks the directory as done.
    chmod(directory, TRAVERSE)
}

/// Creates the directory of a run that executes as `uid`.
pub(super) fn create_task(home: &Path, start: &StartTask, uid: u32) -> io::Result<()> {
    let directory = task_directory(home, &run_name(&start.key));
    if directory.exists() {
        if read_owner(&directory).is_some_and(|it| it.run != start.key.to_string()) {
            return Err(io::Error::other("it belongs to another run"));
        }
        // An earlier run with this id may have had another owner. The sweep removes its files.
        replace(&directory.join(END_FILE), &[], 0o600, Sync::No)?;
        fs::rename(
            &directory,
            directory.with_file_name(Uuid::new_v4().to_string()),
        )?;
    }
    fs::create_dir_all(&directory)?;
    chmod(&directory, TRAVERSE)?;
    write_owner(&directory, start, uid)
}

fn write_owner(directory: &Path, start: &StartTask, uid: u32) -> io::Result<()> {
    let owner = RunOwner {
        run: start.key.to_string(),
        user: owner_name(&start.spec).to_owned(),
        uid,
    };
    replace(
        &directory.join(OWNER_FILE),
        &owner.encode_to_vec(),
        0o600,
        Sync::No,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::private_dir::inherited_mode;
    use crate::task_dir::test_key;

    #[test]
    fn old_files_become_private() -> io::Result<()> {
        let home = tempfile::tempdir()?;
        let (home, start) = (home.path(), StartTask::bare(test_key()));
        let task = task_directory(home, &run_name(&start.key));
        let (log, checkpoint) = (task.join("log"), home.join("checkpoint"));
        fs::create_dir_all(&log)?;
        fs::write(&checkpoint, "")?;

        protect(home, std::iter::once(&start))?;
        for (path, mode) in [(&checkpoint, 0o600), (&task, 0o711), (&log, 0o700)] {
            assert_eq!(path.metadata()?.mode() & 0o777, mode);
        }
        assert!(read_owner(&task).is_some());

        create_task(home, &start, 1001)?;
        assert!(!log.exists());
        assert_eq!(inherited_mode(&log, 0o755), 0o700);
        Ok(())
    }
}
