//! Lock files that keep the agents of one machine from offering the same GPU.
//!
//! Each file names the agent that locked it last. The GPU stays with that agent while it has tasks,
//! because tasks outlive their agent and its lock.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::{fmt, io};

use parking_lot::Mutex;

use crate::private_dir::private_directory;

pub(crate) struct Locks {
    pub(crate) directory: PathBuf,
    pub(crate) agent: String,
    /// Whether the named agent has live tasks.
    pub(crate) has_tasks: Box<dyn Fn(&str) -> bool + Send + Sync>,
    pub(crate) held: Mutex<BTreeMap<String, File>>,
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locks")
            .field("held", &self.held)
            .finish_non_exhaustive()
    }
}

impl Locks {
    /// Takes a GPU until the agent exits, or says why it cannot.
    pub(super) fn take(&self, uuid: &str) -> Result<(), String> {
        let mut held = self.held.lock();
        if held.contains_key(uuid) {
            return Ok(());
        }
        let path = self.directory.join(uuid);
        let failed = |error: io::Error| format!("cannot lock {}: {error}", path.display());
        private_directory(&self.directory).map_err(failed)?;
        let file = File::options()
            .append(true)
            .create(true)
            .open(&path)
            .map_err(failed)?;
        let is_locked = match file.try_lock() {
            Ok(()) => false,
            Err(TryLockError::WouldBlock) => true,
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        };
        let owner = std::fs::read_to_string(&path).map_err(failed)?;
        if is_locked || !owner.is_empty() && owner != self.agent && (self.has_tasks)(&owner) {
            return Err(format!("in use by the agent {owner}"));
        }
        if owner != self.agent {
            std::fs::write(&path, &self.agent).map_err(failed)?;
        }
        held.insert(uuid.to_owned(), file);
        Ok(())
    }
}
