//! The process runtime: runs each command under its own shim.
//!
//! It needs neither a daemon nor root. Each run has one async task that talks to its shim, so a
//! stuck run delays no other. After a restart, the agent recovers runs from their records and the
//! shims' locks.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};

use super::contact::ContactFile;
use super::fork_server::ForkServer;
use super::head_start::HeadStarts;
use super::launch::{LaunchContext, own_oom_score};
use super::mailbox::Mailboxes;
use super::records::RunDirectory;
use super::shim_pool::ShimPool;
use super::{
    Events, FoundRun, FoundState, Launch, RunName, Runtime, RuntimeError, RuntimeEvent, Stop,
};
use super::{found, reconcile, supervise};
use crate::cgroup::{Isolation, Limits};
use crate::private_dir::private_directory;

mod freezing;
pub(crate) mod sessions;

/// The event queue's capacity. Runs wait while it is full; no event is dropped.
const EVENT_QUEUE_LEN: usize = 1024;
/// Runs that block on the file system at one time.
const MAX_BLOCKED: usize = 64;

/// The settings of the process runtime.
#[derive(Debug, Clone)]
pub struct ProcessConfig {
    /// For the records of runs: on a tmpfs, of this agent alone. Made when absent.
    pub run_directory: PathBuf,
    /// `/proc`.
    pub procfs: PathBuf,
    /// This boot's id.
    pub boot_id: String,
    /// The program that is a shim when started with `shim_arguments` and a directory.
    pub shim_program: PathBuf,
    /// Before the directory.
    pub shim_arguments: Vec<OsString>,
    /// The interval between cgroup reconciliations.
    pub reconcile: Duration,
    /// Whether runs get their own namespaces; see [`super::view::enforcement`].
    pub own_view: bool,
    /// What runs see and may do.
    pub view: super::view::Settings,
}

impl ProcessConfig {
    /// With this very program as `mete __shim`, also after its file was replaced by an upgrade.
    #[must_use]
    pub fn new(run_directory: PathBuf, boot_id: String) -> Self {
        Self {
            run_directory,
            procfs: "/proc".into(),
            boot_id,
            shim_program: "/proc/self/exe".into(),
            shim_arguments: vec!["__shim".into()],
            reconcile: Duration::from_secs(5),
            own_view: false,
            view: super::view::Settings::default(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) context: LaunchContext,
    pub(crate) procfs: PathBuf,
    pub(crate) isolation: Arc<Isolation>,
    pub(crate) events: mpsc::Sender<RuntimeEvent>,
    pub(crate) blocking: Semaphore,
    pub(crate) mailboxes: Mailboxes,
    pub(crate) head_starts: HeadStarts,
}

impl Shared {
    pub(crate) fn directory(&self, run: &RunName) -> RunDirectory {
        RunDirectory::of(&self.context.run_directory, run)
    }
}

/// The `process` runtime.
#[derive(Debug, Clone)]
pub struct ProcessRuntime {
    shared: Arc<Shared>,
    handle: Handle,
}

impl ProcessRuntime {
    /// Creates the runtime, which spawns tasks on `handle`. [`Runtime::list`] finds the runs of
    /// earlier agent processes.
    ///
    /// # Errors
    /// The directory of records cannot be made, or others may write it.
    pub fn new(
        config: ProcessConfig,
        isolation: Arc<Isolation>,
        handle: Handle,
    ) -> Result<(Self, Events), RuntimeError> {
        private_directory(&config.run_directory).map_err(|source| {
            RuntimeError::new("create the run directory", &config.run_directory, source)
        })?;
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);
        let contact = ContactFile::below(&config.run_directory, config.boot_id.clone());
        let shared = Arc::new(Shared {
            context: LaunchContext {
                run_directory: config.run_directory,
                boot_id: config.boot_id,
                shims: ShimPool::new(
                    ForkServer::new(config.shim_program, config.shim_arguments),
                    handle.clone(),
                ),
                oom_score: own_oom_score(),
                contact_file: contact.path(),
                own_view: config.own_view,
                view: config.view,
            },
            procfs: config.procfs,
            isolation,
            events: sender,
            blocking: Semaphore::new(MAX_BLOCKED),
            mailboxes: Mailboxes::default(),
            head_starts: HeadStarts::default(),
        });
        handle.spawn(reconcile::run_periodically(
            Arc::downgrade(&shared),
            config.reconcile,
        ));
        Ok((Self { shared, handle }, events))
    }

    /// The sender of the event queue, which another runtime of the same agent may share.
    #[must_use]
    pub fn sender(&self) -> mpsc::Sender<RuntimeEvent> {
        self.shared.events.clone()
    }

    /// Begins to prepare a run that [`Runtime::prepare`] or [`Runtime::forget`] will name later.
    pub fn expect(&self, run: RunName, limits: Limits, is_slurm: bool) {
        if !self.shared.mailboxes.has(&run) {
            HeadStarts::begin(&self.shared, &self.handle, run, limits, is_slurm);
        }
    }

    /// How many runs it watches now.
    #[must_use]
    pub fn watched(&self) -> usize {
        self.shared.mailboxes.len()
    }
}

impl Runtime for ProcessRuntime {
    fn prepare(&self, launch: Launch) {
        if let Some((mailbox, launch)) = self.shared.mailboxes.enter_launch(launch) {
            self.handle.spawn(supervise::launched(
                Arc::clone(&self.shared),
                mailbox,
                launch,
            ));
        }
    }

    fn start(&self, run: &RunName, environment: BTreeMap<String, String>) {
        if let Some(mailbox) = self.shared.mailboxes.get(run) {
            mailbox.go(environment);
        }
    }

    fn signal(&self, run: &RunName, signal: u32) {
        if let Some(mailbox) = self.shared.mailboxes.get(run) {
            mailbox.signal(signal);
        }
    }

    fn stop(&self, run: &RunName, stop: Stop) {
        if let Some(mailbox) = self.shared.mailboxes.get(run) {
            mailbox.stop(stop);
        }
    }

    fn list(&self) -> Result<Vec<FoundRun>, RuntimeError> {
        let found = found::list(
            &self.shared.context.run_directory,
            &self.shared.context.boot_id,
        )?;
        // Register all runs before the first launch, so that their resources are not reassigned.
        let is_over =
            |run: &&FoundRun| matches!(run.state, FoundState::Ended(_) | FoundState::NeverStarted);
        for run in found.iter().filter(|run| !is_over(run)) {
            reconcile::register(&self.shared, &run.run);
        }
        self.shared.isolation.remove_orphans();
        Ok(found)
    }

    fn adopt(&self, run: &RunName) {
        if let Some(mailbox) = self.shared.mailboxes.enter(run) {
            let shared = Arc::clone(&self.shared);
            self.handle
                .spawn(supervise::adopted(shared, mailbox, run.clone()));
        }
    }

    fn forget(&self, run: &RunName) {
        match self.shared.mailboxes.get(run) {
            // The run's task is still finishing, and cleans up when it does.
            Some(mailbox) => mailbox.forget(),
            None => {
                let shared = Arc::clone(&self.shared);
                // Block launches of the same name during the removal.
                shared.mailboxes.begin_cleanup(run);
                let run = run.clone();
                self.handle.spawn(async move {
                    supervise::forgotten(Arc::clone(&shared), run.clone()).await;
                    if let Some((mailbox, launch)) = shared.mailboxes.end_cleanup(&run) {
                        supervise::launched(shared, mailbox, launch).await;
                    }
                });
            }
        }
    }
}
