//! The way of a run from its first container to its last: steps one after another, then all others,
//! which are seen to whenever something may have changed.

use std::sync::Arc;
use std::time::Duration;

use mete_model::container::GroupEnd;
use mete_proto::internal::v1::{ContainerRestart, ContainerStep};
use tokio::time::{Instant, sleep_until};

use super::api::ContainerState;
use super::life::Way;
use super::run::{Halt, Run};
use crate::runtime::records::now_ms;
use crate::runtime::{Ending, RuntimeEvent};

/// Between two looks at the size of logs.
const LOGS: Duration = Duration::from_secs(2);

/// Whether a step before the start runs beside the others from then on.
pub(super) fn stays(step: &ContainerStep) -> bool {
    step.restart() == ContainerRestart::Always
}

impl Run {
    /// What is to be done before the containers begin: one after another, each to exit code 0, or
    /// until it has started if it stays.
    pub(super) async fn take_steps(&mut self, sandbox: &str) -> Result<(), Halt> {
        let is_past = |step: &ContainerStep| self.begun(&step.name).is_some();
        if self.asked.containers.iter().any(is_past) {
            return Ok(());
        }
        let steps = self.asked.init.clone();
        for (index, step) in steps.iter().enumerate() {
            loop {
                self.listings.mark_unchanged();
                self.hear_findings().await?;
                for beside in steps.iter().take(index).filter(|step| stays(step)) {
                    self.see_to(sandbox, beside).await?;
                }
                match self.see_to(sandbox, step).await? {
                    Way::Over(0) => break,
                    Way::Over(code) => return Err(Some(self.step_failed(&step.name, code))),
                    Way::Runs if stays(step) => break,
                    Way::Waits | Way::Begins | Way::Runs => self.next_turn().await?,
                }
            }
        }
        Ok(())
    }

    fn step_failed(&mut self, name: &str, code: i32) -> Ending {
        let for_memory = self.state(name).reason == super::finish::KILLED_FOR_MEMORY;
        let why = if for_memory {
            ", killed for want of memory"
        } else {
            ""
        };
        Ending::ExecFailed {
            stage: format!("step {name}"),
            errno: 0,
            text: format!("exit code {code}{why}"),
        }
    }

    /// Begins all containers, the task first, and tells when that runs.
    pub(super) async fn begin_all(&mut self, sandbox: &str) -> Result<(), Halt> {
        for step in self.asked.containers.clone() {
            self.see_to(sandbox, &step).await?;
            self.tell_started().await;
        }
        Ok(())
    }

    /// Tells once that the task runs: as soon as any of its containers does.
    async fn tell_started(&mut self) {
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
            self.hear_findings().await?;
            Box::pin(self.see_to_size()).await?;
            if self.see_to_all(sandbox).await? {
                return Ok(());
            }
            self.tell_started().await;
            self.next_turn().await?;
        }
    }

    /// Says whether the group has ended: with its first container, or with the last.
    async fn see_to_all(&mut self, sandbox: &str) -> Result<bool, Halt> {
        let ends_with_first = self.group.end == GroupEnd::First;
        let mut are_over = true;
        for (index, step) in self.asked.containers.clone().iter().enumerate() {
            let is_over = matches!(self.see_to(sandbox, step).await?, Way::Over(_));
            if ends_with_first && index == 0 && is_over {
                return Ok(true);
            }
            are_over &= is_over;
        }
        if are_over && !ends_with_first {
            return Ok(true);
        }
        for step in self.asked.init.clone().iter().filter(|step| stays(step)) {
            self.see_to(sandbox, step).await?;
        }
        self.see_to_guests(sandbox).await?;
        Ok(false)
    }

    /// Waits until something may have changed, and looks after the logs meanwhile.
    async fn next_turn(&mut self) -> Result<(), Halt> {
        if self.logs_at <= Instant::now() {
            self.put_logs_aside().await;
            self.tell_health();
            self.logs_at = Instant::now() + LOGS;
        }
        let pauses = self.lives.values().filter_map(|life| life.until);
        let next = pauses.fold(self.logs_at, Instant::min);
        // What has changed since the look that is over counts.
        let mut listings = self.listings.clone();
        let (findings, desk) = (Arc::clone(&self.findings), Arc::clone(&self.desk));
        let turn = self.attend(async move {
            tokio::select! {
                // The lists end with the agent only.
                _ = listings.changed() => false,
                () = findings.changed() => false,
                () = sleep_until(next) => false,
                () = desk.supplied() => true,
            }
        });
        if turn.await? {
            self.hear_changes().await;
        }
        Ok(())
    }

    /// By the last list, and asked once more before it counts.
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

    /// The container that is the task, if it has begun. Of a group that goes on without its first
    /// one there is none.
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
