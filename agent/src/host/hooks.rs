//! Orders the operator's prolog and epilog around each run.
//!
//! A launch waits for its prolog, and the report of an end for its epilog. An epilog is *late* if
//! the core has released its run already, as after a reboot. All launches wait for those.

mod journal;
mod runner;
mod variables;

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::task::ExecFailure;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::runner::Runner;
use super::admission::RunAs;
use super::health::Health;
use super::instance::Instance;
use super::suspensions::Program;
use crate::config::Config;
use crate::core::{Ending, Found, RunEnd, RunKey, StartTask};
use crate::device::{Devices, Edits};
use crate::runtime::RunName;
use crate::task_dir::run_name;

/// A run that has its user and devices.
#[derive(Debug)]
pub(super) struct Allocated {
    pub(super) start: StartTask,
    pub(super) run_as: RunAs,
    pub(super) edits: Edits,
}

/// A hook has finished.
#[derive(Debug)]
pub(super) enum HookEvent {
    /// An error says why the run must not start.
    Prolog(Box<Allocated>, Result<(), Ending>),
    Epilog(RunKey, Box<RunEnd>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prolog,
    /// Stopped during its prolog, which runs to its end.
    Cancelled,
    Task,
    Epilog,
}

#[derive(Debug)]
pub(super) struct RunHooks {
    runner: Arc<Runner>,
    stages: BTreeMap<RunName, Stage>,
    /// Dropping it kills the hooks.
    running: JoinSet<Option<HookEvent>>,
    late_epilogs: watch::Sender<usize>,
}

impl RunHooks {
    /// Starts the outstanding epilogs of all runs but the `found` ones.
    pub(super) fn recover(
        config: &Config,
        instance: &Instance,
        health: Arc<Health>,
        found: &[Found],
    ) -> Self {
        let runner = Arc::new(Runner::new(config, instance, health));
        let mut hooks = Self {
            runner: Arc::clone(&runner),
            stages: BTreeMap::new(),
            running: JoinSet::new(),
            late_epilogs: watch::Sender::default(),
        };
        let found: Vec<RunName> = found.iter().map(|it| run_name(&it.key)).collect();
        for run in runner.journal.runs() {
            runner.journal.kill_process(&run);
            hooks.stages.insert(run.clone(), Stage::Task);
            if !found.contains(&run) {
                hooks.release(&run);
            }
        }
        let failure = runner.failure.subscribe();
        hooks.running.spawn(async move {
            runner.follow(failure).await;
            None
        });
        hooks
    }

    /// For [`crate::link::LinkSettings::with_deactivation`].
    pub(super) fn failure(&self) -> watch::Sender<Option<String>> {
        self.runner.failure.clone()
    }

    /// Starts a run's prolog. A run without hooks is returned at once.
    pub(super) fn prolog(&mut self, allocated: Allocated, devices: &Devices) -> Option<Allocated> {
        let (settings, start) = (&self.runner.settings, &allocated.start);
        let has_hooks = settings.prolog.is_some() || settings.epilog.is_some();
        if !has_hooks || mete_proto::kubelet::is_pod(&start.spec) {
            return Some(allocated);
        }
        let (run, variables) = (run_name(&start.key), variables::of_task(start, devices));
        let (runner, mut late) = (Arc::clone(&self.runner), self.late_epilogs.subscribe());
        let owner = start.spec.submitter().unwrap_or_default().to_owned();
        self.stages.insert(run.clone(), Stage::Prolog);
        self.running.spawn(async move {
            late.wait_for(|count| *count == 0).await.ok()?;
            let result = runner
                .prolog(&run, variables, allocated.run_as.user.clone(), owner)
                .await;
            Some(HookEvent::Prolog(Box::new(allocated), result))
        });
        None
    }

    /// Starts a run's epilog. The end of a run without hooks is returned at once.
    pub(super) fn epilog(&mut self, key: &RunKey, end: RunEnd) -> Option<RunEnd> {
        let run = run_name(key);
        let Some(stage) = self.stages.get_mut(&run) else {
            return Some(end);
        };
        if std::mem::replace(stage, Stage::Epilog) != Stage::Epilog {
            let (runner, key) = (Arc::clone(&self.runner), key.clone());
            self.running.spawn(async move {
                let prolog_failed =
                    matches!(end.ending, Ending::ExecFailed(ExecFailure::Prolog, _));
                runner.epilog(run, end.ending.exit(), prolog_failed).await;
                Some(HookEvent::Epilog(key, Box::new(end)))
            });
        }
        None
    }

    /// The program that releases or restores a run's GPUs, if it has any. An error says why it cannot lend them.
    pub(super) fn gpu_program(
        &self,
        start: &StartTask,
        devices: &Devices,
        releases: bool,
    ) -> Result<Option<Program>, String> {
        let (settings, shares) = (&self.runner.settings, &start.resources.devices);
        if let Some(other) = shares.iter().find(|it| !it.class.is_gpu()) {
            return Err(format!("it cannot release {}", other.id));
        }
        let (path, timeout) = match (&settings.release_gpus, &settings.restore_gpus) {
            _ if shares.is_empty() => return Ok(None),
            (Some(release), Some(_)) if releases => (release, settings.release_timeout),
            (Some(_), Some(restore)) => (restore, settings.timeout),
            _ => {
                return Err(
                    "its agent needs both --release-gpus and --restore-gpus to lend GPUs"
                        .to_owned(),
                );
            }
        };
        Ok(Some((
            self.runner
                .command(path, &variables::of_task(start, devices)),
            timeout,
        )))
    }

    pub(super) fn is_in_prolog(&self, key: &RunKey) -> bool {
        self.stages.get(&run_name(key)) == Some(&Stage::Prolog)
    }

    /// Makes a run end after its current hook. Returns `false` if it is not in one.
    pub(super) fn stop(&mut self, key: &RunKey) -> bool {
        match self.stages.get_mut(&run_name(key)) {
            Some(stage @ Stage::Prolog) => *stage = Stage::Cancelled,
            Some(Stage::Cancelled | Stage::Epilog) => {}
            Some(Stage::Task) | None => return false,
        }
        true
    }

    /// Starts a late epilog if the run has not had one.
    pub(super) fn release(&mut self, run: &RunName) {
        if self.stages.get(run) != Some(&Stage::Task) {
            return;
        }
        self.stages.remove(run);
        let (runner, late, run) = (
            Arc::clone(&self.runner),
            self.late_epilogs.clone(),
            run.clone(),
        );
        late.send_modify(|count| *count += 1);
        self.running.spawn(async move {
            let exit = runner.saved_exit(&run).await;
            runner.epilog(run, exit, false).await;
            late.send_modify(|count| *count -= 1);
            None
        });
    }

    /// Waits for a hook to finish. Cancel-safe.
    pub(super) async fn next(&mut self) -> HookEvent {
        while let Some(finished) = self.running.join_next().await {
            let Ok(Some(mut event)) = finished else {
                continue;
            };
            match &mut event {
                HookEvent::Prolog(allocated, result) => {
                    let run = run_name(&allocated.start.key);
                    if self.stages.insert(run, Stage::Task) == Some(Stage::Cancelled) {
                        *result = Err(Ending::NeverStarted);
                    }
                }
                HookEvent::Epilog(key, _) => {
                    self.stages.remove(&run_name(key));
                }
            }
            return event;
        }
        std::future::pending().await
    }
}
