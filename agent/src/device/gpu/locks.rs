//! Lock files that keep the agents of one machine from offering the same GPU.
//!
//! Each file names the agent that locked it last. The GPU stays with that agent while it has tasks,
//! because tasks outlive their agent and its lock.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;

use crate::config::Config;
use crate::private_dir::private_directory;

#[derive(Debug)]
pub(crate) struct Locks {
    pub(crate) directory: PathBuf,
    pub(crate) agent: String,
    pub(crate) config: Config,
    pub(crate) has_tasks: fn(&Config, &str) -> bool,
    pub(crate) held: Mutex<BTreeMap<String, File>>,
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
        if is_locked
            || !owner.is_empty() && owner != self.agent && (self.has_tasks)(&self.config, &owner)
        {
            return Err(format!("in use by the agent {owner}"));
        }
        if owner != self.agent {
            std::fs::write(&path, &self.agent).map_err(failed)?;
        }
        held.insert(uuid.to_owned(), file);
        Ok(())
    }
}
