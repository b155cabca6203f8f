//! A run's supervision loop: runs the init containers in order, starts the main containers, and
//! reconciles all of them whenever something may have changed.

use std::sync::Arc;
use std::time::Duration;

use mete_model::container::GroupEnd;
use mete_proto::internal::v1::{ContainerRestart, ContainerStep};
use tokio::time::{Instant, sleep_until};

use super::api::ContainerState;
use super::containers::Phase;
use super::run::{Halt, Run};
use crate::runtime::records::now_ms;
use crate::runtime::{Ending, RuntimeEvent};

/// Interval between checks of log sizes and device health.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Whether an init container is a sidecar.
pub(super) fn is_sidecar(step: &ContainerStep) -> bool {
    step.restart() == ContainerRestart::Always
}

impl Run {
    /// Runs the init containers in order: each until it exits with 0, a sidecar until it started.
    pub(super) async fn run_init_containers(&mut self, sandbox: &str) -> Result<(), Halt> {
        let is_past = |step: &ContainerStep| self.begun(&step.name).is_some();
        if self.asked.containers.iter().any(is_past) {
            return Ok(());
        }
        let steps = self.asked.init.clone();
        for (index, step) in steps.iter().enumerate() {
            loop {
                self.listings.mark_unchanged();
                self.apply_probe_results().await?;
                for beside in steps.iter().take(index).filter(|step| is_sidecar(step)) {
                    self.reconcile(sandbox, beside).await?;
                }
                match self.reconcile(sandbox, step).await? {
                    Phase::Exited(0) => break,
                    Phase::Exited(code) => return Err(Some(self.step_failed(&step.name, code))),
                    Phase::Running if is_sidecar(step) => break,
                    Phase::Waiting | Phase::Starting | Phase::Running => self.next_turn().await?,
                }
            }
        }
        Ok(())
    }

    fn step_failed(&mut self, name: &str, code: i32) -> Ending {
        let for_memory = self.state(name).reason == super::finish::OOM_KILLED;
        let why = if for_memory { ", out of memory" } else { "" };
        Ending::ExecFailed {
            stage: format!("init container {name}"),
            errno: 0,
            text: format!("exit code {code}{why}"),
        }
    }

    /// Starts the main containers in order.
    pub(super) async fn begin_all(&mut self, sandbox: &str) -> Result<(), Halt> {
        for step in self.asked.containers.clone() {
            self.reconcile(sandbox, &step).await?;
            self.report_started().await;
        }
        Ok(())
    }

    /// Reports once that the task runs, as soon as any main container was created.
    async fn report_started(&mut self) {
        let mut all = self.asked.containers.iter();
        if self.has_told_start || !all.any(|step| self.begun(&step.name).is_some()) {
            return;
        }
        self.has_told_start = true;
        if self.progress.started_ms == 0 {
            self.progress.started_ms = now_ms();
            self.save().await;
        }
        let (run, at_ms) = (self.name.clone(), self.progress.started_ms);
        self.shared.tell(RuntimeEvent::Started { run, at_ms }).await;
    }

    /// Returns when the group has ended.
    pub(super) async fn watch(&mut self, sandbox: &str) -> Result<(), Halt> {
        loop {
            self.listings.mark_unchanged();
            self.apply_probe_results().await?;
            Box::pin(self.reconcile_size()).await?;
            if self.reconcile_all(sandbox).await? {
                return Ok(());
            }
            self.report_started().await;
            self.next_turn().await?;
        }
    }

    /// Reconciles every container. Returns whether the run has ended: with its first container or,
    /// for a pod, with the last.
    async fn reconcile_all(&mut self, sandbox: &str) -> Result<bool, Halt> {
        let ends_with_first = self.group.end == GroupEnd::First;
        let mut are_over = true;
        for (index, step) in self.asked.containers.clone().iter().enumerate() {
            let is_over = matches!(self.reconcile(sandbox, step).await?, Phase::Exited(_));
            if ends_with_first && index == 0 && is_over {
                return Ok(true);
            }
            are_over &= is_over;
        }
        if are_over && !ends_with_first {
            return Ok(true);
        }
        for step in self
            .asked
            .init
            .clone()
            .iter()
            .filter(|step| is_sidecar(step))
        {
            self.reconcile(sandbox, step).await?;
        }
        self.reconcile_ephemeral(sandbox).await?;
        Ok(false)
    }

    /// Waits until something may have changed, and looks after the logs meanwhile.
    async fn next_turn(&mut self) -> Result<(), Halt> {
        if self.logs_at <= Instant::now() {
            self.rotate_logs().await;
            self.publish_health();
            self.logs_at = Instant::now() + LOG_CHECK_INTERVAL;
        }
        let pauses = self.lives.values().filter_map(|life| life.until);
        let next = pauses.fold(self.logs_at, Instant::min);
        // A clone also sees changes since the last reconcile began.
        let mut listings = self.listings.clone();
        let (findings, desk) = (Arc::clone(&self.findings), Arc::clone(&self.desk));
        let turn = self.interruptible(async move {
            tokio::select! {
                // The lists end with the agent only.
                _ = listings.changed() => false,
                () = findings.changed() => false,
                () = sleep_until(next) => false,
                () = desk.supplied() => true,
            }
        });
        if turn.await? {
            self.reload().await;
        }
        Ok(())
    }

    /// Whether a container has exited. The polled list is confirmed with a status call.
    pub(super) async fn has_ended(&mut self, id: &str) -> Result<bool, Halt> {
        let listed = self.shared.listings.borrow().get(id).copied();
        if listed == Some(ContainerState::ContainerRunning) {
            return Ok(false);
        }
        let state = self.status(id).await?.state();
        if state != ContainerState::ContainerUnknown {
            return Ok(state == ContainerState::ContainerExited);
        }
        // The runtime has lost sight of it and will never say more.
        let processes = self.processes_of(id);
        let left = self.shared.blocking(move || processes.pids()).await;
        Ok(left.is_some_and(|left| left.is_empty()))
    }

    /// The id of the container whose exit ends the run. A pod has none.
    fn task(&self) -> Option<String> {
        let is_task = self.group.end == GroupEnd::First;
        let task = self.asked.containers.first().filter(|_| is_task)?;
        self.begun(&task.name).map(|begun| begun.id.clone())
    }

    /// Waits until the task is no longer listed as running; for ever if it has not begun.
    pub(super) fn task_left(&self) -> impl Future<Output = ()> + Send + use<> {
        let (task, mut listings) = (self.task(), self.shared.listings.clone());
        async move {
            let Some(task) = task else {
                return std::future::pending().await;
            };
            let runs = Some(ContainerState::ContainerRunning);
            let left = listings.wait_for(|listing| listing.get(&task).copied() != runs);
            let _with_the_agent = left.await.map(drop);
        }
    }

    pub(super) async fn has_task_ended(&mut self) -> Result<bool, Halt> {
        match self.task() {
            Some(task) => self.has_ended(&task).await,
            None => Ok(false),
        }
    }
}
