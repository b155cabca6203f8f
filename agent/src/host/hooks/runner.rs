//! Executes hooks, and takes the node out when an epilog fails, or the prolog for two users in a row.
//!
//! A failure is a health problem until the leader confirms that it has deactivated the node.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mete_model::Exit;
use mete_model::task::ExecFailure;
use tokio::process::Command;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;

use super::journal::Journal;
use super::variables::{self, Variables};
use crate::config::{Config, Hooks};
use crate::core::Ending;
use crate::host::health::{Health, Source};
use crate::host::instance::Instance;
use crate::host::{ending, program, state_dir, telemetry};
use crate::runtime::saved_exit::SavedExit;
use crate::runtime::{RunName, TaskUser};
use crate::task_dir::log_directory;

const JOURNAL_TIMEOUT: Duration = Duration::from_secs(60);

/// After this long, the leader is probably of a release that ignores the request.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Runner {
    pub(super) settings: Hooks,
    pub(super) journal: Journal,
    /// The first unconfirmed failure. The link clears it.
    pub(super) failure: watch::Sender<Option<String>>,
    node_variables: Variables,
    state_directory: PathBuf,
    health: Arc<Health>,
    publishing: Mutex<()>,
    /// The user of the last prolog, if that failed.
    failed_for: Mutex<Option<String>>,
}

impl Runner {
    pub(super) fn new(config: &Config, instance: &Instance, health: Arc<Health>) -> Self {
        let journal = Journal {
            directory: instance.home.join(state_dir::HOOKS),
            boot_id: instance.machine.boot_id.clone(),
        };
        let failure = journal.failure();
        health.set(Source::Hook, failure.clone());
        let mut node_variables = config.variables.clone();
        node_variables.extend(variables::of_node(&instance.name));
        Self {
            settings: config.hooks.clone(),
            journal,
            failure: watch::Sender::new(failure),
            node_variables,
            state_directory: instance.home.clone(),
            health,
            publishing: Mutex::default(),
            failed_for: Mutex::default(),
        }
    }

    async fn with_journal<T: Send + 'static>(
        &self,
        work: impl FnOnce(Journal) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let journal = self.journal.clone();
        let work = spawn_blocking(move || work(journal));
        tokio::time::timeout(JOURNAL_TIMEOUT, work).await??
    }

    /// Records the run and executes its prolog. An error says why the run must not start.
    pub(super) async fn prolog(
        &self,
        run: &RunName,
        mut all: Variables,
        user: Option<TaskUser>,
        owner: String,
    ) -> Result<(), Ending> {
        if let Some(failure) = self.failure.borrow().as_ref() {
            return Err(Ending::PrepareFailed(format!(
                "the node is being deactivated: {failure}"
            )));
        }
        let name = run.clone();
        let recorded = self.with_journal(move |journal| {
            all.extend(variables::of_user(user.as_ref()));
            journal.add(&name, &all).map(|()| all)
        });
        let all = recorded.await.map_err(|error| {
            Ending::PrepareFailed(format!("cannot record the task for its hooks: {error}"))
        })?;
        let Some(program) = &self.settings.prolog else {
            return Ok(());
        };
        let Err(reason) = self.execute("prolog", program, run, all).await else {
            *self.failed_for.lock().await = None;
            return Ok(());
        };
        let previous = self.failed_for.lock().await.replace(owner.clone());
        if previous.is_some_and(|it| it != owner) {
            self.fail(&reason).await;
        } else {
            telemetry::hook_failed(&reason);
        }
        Err(Ending::ExecFailed(ExecFailure::Prolog, reason))
    }

    /// The exit status of a run that no runtime knows any more.
    pub(super) async fn saved_exit(&self, run: &RunName) -> Option<Exit> {
        let logs = log_directory(&self.state_directory, run);
        let ended = spawn_blocking(|| SavedExit::beside(logs).read())
            .await
            .ok()??;
        ending::run_end(&ended).ending.exit()
    }

    /// Executes the epilog of a recorded run, and removes the record.
    pub(super) async fn epilog(&self, run: RunName, exit: Option<Exit>, prolog_failed: bool) {
        if let Some(program) = &self.settings.epilog {
            let name = run.clone();
            match self.with_journal(move |it| it.variables(&name)).await {
                Ok(mut all) => {
                    let exit = exit.filter(|_| !all.contains_key(variables::NODE_RANK));
                    all.extend(exit.into_iter().flat_map(variables::of_exit));
                    match self.execute("epilog", program, &run, all).await {
                        Ok(()) => {}
                        // The task never ran, so it left nothing behind.
                        Err(reason) if prolog_failed => telemetry::hook_failed(&reason),
                        Err(reason) => self.fail(&reason).await,
                    }
                }
                // It was refused before its prolog.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    self.fail(&format!(
                        "cannot read the record for the epilog of {run}: {error}"
                    ))
                    .await
                }
            }
        }
        let _timed_out = self
            .with_journal(move |journal| {
                journal.remove(&run);
                Ok(())
            })
            .await;
    }

    /// A program with only the node's and these variables.
    pub(super) fn command(&self, path: &Path, all: &Variables) -> Command {
        let mut command = Command::new(path);
        command
            .current_dir("/")
            .env_clear()
            .envs(&self.node_variables)
            .envs(all);
        command
    }

    async fn execute(
        &self,
        hook: &str,
        path: &Path,
        run: &RunName,
        all: Variables,
    ) -> Result<(), String> {
        let mut command = self.command(path, &all);
        command.env("SLURM_SCRIPT_CONTEXT", format!("{hook}_slurmd"));
        let (journal, name) = (self.journal.clone(), run.clone());
        let spawned = move |pid| journal.record_process(&name, pid);
        let Some(failure) = program::run(command, self.settings.timeout, spawned).await else {
            return Ok(());
        };
        let job = all.get("SLURM_JOB_ID").map_or(run.as_str(), String::as_str);
        Err(format!("{hook} {} for job {job} {failure}", path.display()))
    }

    async fn fail(&self, reason: &str) {
        telemetry::hook_failed(reason);
        self.failure.send_modify(|first| {
            first.get_or_insert_with(|| reason.to_owned());
        });
        self.publish().await;
    }

    /// Publishes each change of the failure, and how to clear one that no leader confirms.
    pub(super) async fn follow(&self, mut changes: watch::Receiver<Option<String>>) {
        loop {
            if tokio::time::timeout(CONFIRM_TIMEOUT, changes.changed())
                .await
                .is_err()
            {
                self.publish_problem();
                let _never_closed = changes.changed().await;
            }
            self.publish().await;
        }
    }

    fn publish_problem(&self) {
        let problem = self
            .failure
            .borrow()
            .as_ref()
            .map(|reason| format!("a hook failed: {reason}"));
        self.health.set(Source::Hook, problem);
    }

    /// Copies the failure to the node's health and to the journal.
    async fn publish(&self) {
        let _exclusive = self.publishing.lock().await;
        let failure = self.failure.borrow().clone();
        self.health.set(Source::Hook, failure.clone());
        if let Err(error) = self
            .with_journal(move |it| it.set_failure(failure.as_deref()))
            .await
        {
            tracing::warn!(%error, "cannot update the record of a failed hook");
        }
    }
}
