//! Acquires what an agent needs exclusively: its state directory, its share of the machine and its
//! run directory. `mete agent check` reuses the steps without acquiring anything.

use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use super::binding::Host;
use super::start::{StartError, state};
use super::{inventory, state_dir};
use crate::checkpoint::records::Folded;
use crate::checkpoint::{Checkpoint, Recovered};
use crate::config::{Config, check_node_name};
use crate::cri::watchdog;
use crate::discover::lock::{DirectoryLock, LockError};
use crate::discover::part::{self, PartClaim};
use crate::discover::{self, Inventory};
use crate::runtime::records::RunDirectory;

/// The directory of container run records inside the run directory. No run can have this name.
pub(super) const CONTAINER_RUNS: &str = ".containers";

/// The number and interval of attempts to lock the state directory.
const LOCK_ATTEMPTS: u32 = 20;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The directories and locks that an agent holds while it runs.
pub(super) struct Instance {
    /// The state directory.
    pub home: PathBuf,
    /// The node's name.
    pub name: String,
    pub machine: Inventory,
    /// Where this agent keeps the records of its runs.
    pub runs: PathBuf,
    // Dropped in this order: the share, then the directory lock.
    _part: PartClaim,
    _lock: DirectoryLock,
}

impl Instance {
    pub(super) fn take(config: &Config) -> Result<Self, StartError> {
        let home = config.state_directory.clone();
        if let Some(name) = &config.node_name {
            check_node_name(name)?;
        }
        std::fs::create_dir_all(&home).map_err(state("create the state directory", &home))?;
        state_dir::check(&home).map_err(state("use the state directory", &home))?;
        let lock = lock(&home)?;
        let host = Host::read(&config.roots);
        host.check(&home)?;
        if let Err(error) = host.bind(&home) {
            tracing::warn!(%error, "cannot bind the state directory to this host");
        }
        let mut machine = discover::discover(&config.roots, &home)?;
        let name = name_on(config, &machine)?;
        match inventory::check_reserved(config, &machine) {
            // The machine may have shrunk under its tasks, which need their agent.
            Err(error) if state_dir::was_registered(&home) => {
                tracing::warn!(%error, "the reserved CPUs or memory do not fit this machine; what is left is offered")
            }
            checked => checked?,
        }
        let shared = shared_directory(config);
        let has_tasks = |agent: &str| has_tasks(config, agent);
        let part = part::claim(&shared, &name, &config.part, &machine, &has_tasks)?;
        // After the claim, which has made sure that the name is one of a directory.
        let runs = run_directory(config, &name);
        machine.disk = state_dir::disk(&home, machine.disk, has_tasks(&name));
        Ok(Self {
            home,
            name,
            machine,
            runs,
            _part: part,
            _lock: lock,
        })
    }

    /// Opens and replays the checkpoint.
    pub(super) fn remembered(&self) -> Result<(Checkpoint, Recovered, Folded), StartError> {
        // The node's identity is created at the first start and never changes. It has its own file
        // too, so that losing the checkpoint does not lose the node and its tasks.
        let boot = Uuid::try_parse(&self.machine.boot_id).unwrap_or_default();
        let stored = state_dir::identity(&self.home);
        let identity = stored.unwrap_or_else(Uuid::new_v4);
        let (checkpoint, recovered) = Checkpoint::open(&self.home, boot, identity)
            .map_err(state("open the checkpoint in", &self.home))?;
        if stored != Some(recovered.agent_id) {
            state_dir::note_identity(&self.home, recovered.agent_id)
                .map_err(state("write the agent's identity in", &self.home))?;
        }
        let folded = Folded::of(&recovered.records);
        for damage in recovered.damage.iter().chain(&folded.damage) {
            tracing::warn!(
                %damage,
                "the checkpoint is damaged; missing runs are recovered from the run directory"
            );
        }
        Ok((checkpoint, recovered, folded))
    }
}

/// Locks the state directory. Retries briefly, because a child that a killed agent had just forked
/// holds the lock a moment longer.
fn lock(home: &Path) -> Result<DirectoryLock, LockError> {
    for _ in 0..LOCK_ATTEMPTS {
        match DirectoryLock::take(home, "mete agent") {
            Err(LockError::Held { .. }) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            other => return other,
        }
    }
    DirectoryLock::take(home, "mete agent")
}

/// The node's name: the one that was given, else the host's.
pub(crate) fn name_on(config: &Config, machine: &Inventory) -> Result<String, StartError> {
    let name = config.node_name.as_ref().unwrap_or(&machine.hostname);
    check_node_name(name)?;
    Ok(name.clone())
}

/// The runtime directory that the machine's agents share.
pub(crate) fn shared_directory(config: &Config) -> PathBuf {
    let chosen = config.run_directory.clone();
    chosen.unwrap_or_else(part::runtime_directory)
}

/// Whether an agent of this machine has live tasks, even if the agent is down.
pub(crate) fn has_tasks(config: &Config, agent: &str) -> bool {
    let runs = run_directory(config, agent);
    // The directory of container runs has no shim lock, so it is checked separately.
    let mut entries = std::fs::read_dir(&runs).into_iter().flatten().flatten();
    let is_alive = |run: PathBuf| RunDirectory::at(run).is_shim_alive().unwrap_or(true);
    entries.any(|run| is_alive(run.path())) || watchdog::has_containers(&runs.join(CONTAINER_RUNS))
}

/// The directory of run records. A configured location is used even if it is on a disk.
pub(crate) fn run_directory(config: &Config, name: &str) -> PathBuf {
    let shared: &Path = &shared_directory(config);
    if config.run_directory.is_some() {
        part::run_directory(shared, name)
    } else {
        part::run_directory_in_memory(shared, name)
    }
}
