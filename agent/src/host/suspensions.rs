//! Freezes and thaws runs, between the site's programs that release and restore their GPUs.
//!
//! The programs need the run's processes to take part, so it is frozen after the first and thawed before
//! the second. Only processes can be suspended: containers and pods have no shim.

use std::collections::BTreeMap;

use mete_model::Span;
use tokio::process::Command;
use tokio::task::{AbortHandle, JoinSet};

use super::program;
use crate::core::{PauseStep, RunKey, StartTask};
use crate::runtime::RunName;
use crate::runtime::process::ProcessRuntime;
use crate::task_dir::run_name;

/// A site's program for a run, and its timeout.
pub(super) type Program = (Command, Span);

type Done = (RunKey, PauseStep, Result<(), String>);

#[derive(Debug, Default)]
pub(super) struct Suspensions {
    /// Dropping it kills the programs.
    running: JoinSet<Done>,
    handles: BTreeMap<RunKey, AbortHandle>,
}

impl Suspensions {
    /// Starts a step, once `devices` are ready for it. They yield the program, if the run needs one.
    pub(super) fn begin(
        &mut self,
        runtime: ProcessRuntime,
        (start, step): (&StartTask, PauseStep),
        devices: impl Future<Output = Result<Option<Program>, String>> + Send + 'static,
    ) {
        let (key, run) = (start.key.clone(), run_name(&start.key));
        let is_exclusive =
            !(start.resources.cores.is_empty() && start.resources.devices.is_empty());
        let is_process = start.spec.containers.is_none();
        let result = async move {
            if !is_process {
                return Err("it is a container".to_owned());
            }
            let program = devices.await?;
            if step == PauseStep::Suspend {
                execute(&runtime, &run, program).await?;
                runtime.freeze(&run, true, is_exclusive).await
            } else {
                runtime.freeze(&run, false, is_exclusive).await?;
                execute(&runtime, &run, program).await
            }
        };
        let handle = self.running.spawn(async move { (key, step, result.await) });
        self.handles.insert(start.key.clone(), handle);
    }

    /// Abandons the step of a run that is being stopped.
    pub(super) fn cancel(&mut self, key: &RunKey) {
        self.handles.remove(key).inspect(AbortHandle::abort);
    }

    /// Waits for a step to finish. Cancel-safe.
    pub(super) async fn next(&mut self) -> Done {
        while let Some(finished) = self.running.join_next().await {
            if let Ok(done) = finished
                && self.handles.remove(&done.0).is_some()
            {
                return done;
            }
        }
        std::future::pending().await
    }
}

async fn execute(
    runtime: &ProcessRuntime,
    run: &RunName,
    program: Option<Program>,
) -> Result<(), String> {
    let Some((mut command, timeout)) = program else {
        return Ok(());
    };
    let pids = Vec::from_iter(runtime.pids(run).await.iter().map(u32::to_string));
    command.env("METE_PIDS", pids.join(" "));
    let path = command.as_std().get_program().display().to_string();
    let failure = program::run(command, timeout, |_| {}).await;
    failure.map_or(Ok(()), |it| Err(format!("{path} {it}")))
}
