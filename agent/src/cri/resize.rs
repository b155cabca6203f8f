//! Resizes a live run in place. The pod cgroup is widened to cover the old and the new size, the
//! containers are updated, and the cgroup is narrowed.
//!
//! Every step is idempotent, so a failed or interrupted resize is retried from the beginning.

use std::sync::Arc;
use std::time::Duration;

use mete_model::Bytes;
use mete_proto::internal::v1::{ContainerRun, ContainerStep};
use mete_proto::types::v1::ContainerPhase;
use tokio::time::Instant;

use super::plan::{labels_of_run, resized, resources_of};
use super::record::nest;
use super::run::{Halt, Run};
use super::runtime::CriRuntime;
use crate::isolate::Limits;
use crate::runtime::launch::write_grant;
use crate::runtime::records::limits_to_wire;
use crate::runtime::{Resize, RuntimeEvent};

const RESIZE_RETRY: Duration = Duration::from_secs(2);

/// A resize that failed and waits for its retry.
#[derive(Debug)]
pub(super) struct Stalled {
    resize: Box<Resize>,
    pub(super) why: String,
    until: Instant,
}

/// Why an attempt failed.
enum Stop {
    Fault(String),
    Halt(Halt),
}

impl From<String> for Stop {
    fn from(why: String) -> Self {
        Self::Fault(why)
    }
}

impl From<Halt> for Stop {
    fn from(halt: Halt) -> Self {
        Self::Halt(halt)
    }
}

impl CriRuntime {
    /// Requests a resize; [`RuntimeEvent::Resized`] reports when it is in force.
    pub fn resize(&self, resize: Resize) {
        if let Some(desk) = self.shared().desks.get(&resize.launch.run) {
            desk.resize(resize);
        }
    }
}

impl Run {
    /// Applies the latest requested size, or retries a failed one that is due.
    pub(super) async fn reconcile_size(&mut self) -> Result<(), Halt> {
        let due = self
            .stalled
            .as_ref()
            .filter(|it| it.until <= Instant::now());
        let Some(resize) = self
            .desk
            .take_resize()
            .or_else(|| Some(due?.resize.clone()))
        else {
            return Ok(());
        };
        match self.resize(&resize).await {
            Ok(()) => {
                self.stalled = None;
                let (run, number) = (self.name.clone(), resize.number);
                self.shared
                    .tell(RuntimeEvent::Resized { run, number })
                    .await;
            }
            Err(Stop::Fault(why)) => {
                if self.stalled.is_none() {
                    tracing::warn!(run = %self.name, why, "resize failed; retrying");
                }
                let until = Instant::now() + RESIZE_RETRY;
                self.stalled = Some(Stalled { resize, why, until });
            }
            Err(Stop::Halt(halt)) => return Err(halt),
        }
        self.reload().await;
        Ok(())
    }

    async fn resize(&mut self, resize: &Resize) -> Result<(), Stop> {
        let wanted = resized(&self.asked, &resize.launch)?;
        let steps = wanted.init.iter().chain(&wanted.containers);
        let is_running = |step: &&ContainerStep| {
            let state = self.states.get(&step.name);
            state.is_some_and(|state| state.phase() == ContainerPhase::Running)
        };
        let begins_anew = |step: &&ContainerStep| {
            let mut before = self.asked.init.iter().chain(&self.asked.containers);
            resize.restart.contains(&step.name) && !before.any(|before| before == *step)
        };
        let (anew, others): (Vec<_>, Vec<_>) = steps.filter(is_running).partition(begins_anew);
        let limits = nest(&wanted).1;
        self.check_memory(&others).await?;

        self.hold(both(nest(&self.asked).1, &limits)).await?;
        // Update unchanged containers too: an abandoned resize may have reached them.
        for step in others {
            let Some(id) = self.begun(&step.name).map(|begun| begun.id.clone()) else {
                continue;
            };
            self.seat(step, &id).await??;
            let (client, linux) = (self.client.clone(), resources_of(step));
            let updated = self
                .mutate(async move { client.update(&id, linux).await })
                .await?;
            updated.map_err(|failed| format!("container {}: {failed}", step.name))?;
        }
        for step in anew {
            if !self.restart_for(step, "size").await? {
                return Err(format!("container {} has not stopped", step.name).into());
            }
        }
        let launch = resize.launch.clone();
        self.rewrite(move |asked| {
            if let Some(grant) = &launch.grant {
                write_grant(grant)
                    .map_err(|error| format!("cannot write the grant file: {error}"))?;
            }
            let held = asked.held.clone();
            Ok(ContainerRun {
                held,
                ..resized(&asked, &launch)?
            })
        })
        .await?;
        self.hold(limits).await
    }

    /// Refuses a memory limit below current usage, which would cause an OOM kill.
    async fn check_memory(&mut self, steps: &[&ContainerStep]) -> Result<(), Stop> {
        let (client, labels) = (
            self.client.clone(),
            labels_of_run(&self.shared.agent, self.name.as_str()),
        );
        let stats = self
            .interruptible(async move { client.stats(labels).await })
            .await?;
        let stats =
            stats.map_err(|failed| format!("cannot read container memory usage: {failed}"))?;
        let used = |step: &&ContainerStep| {
            let id = &self.begun(&step.name)?.id;
            let own = stats
                .iter()
                .find(|it| it.attributes.as_ref().is_some_and(|of| of.id == *id))?;
            Some(own.memory.as_ref()?.working_set_bytes.as_ref()?.value)
        };
        for step in steps {
            let limit = u64::try_from(resources_of(step).memory_limit_in_bytes).ok();
            within(&format!("container {}", step.name), used(step), limit)?;
        }
        Ok(())
    }

    /// Applies limits to the pod cgroup and records them.
    async fn hold(&self, limits: Limits) -> Result<(), Stop> {
        let (isolation, cgroup) = (Arc::clone(&self.shared.isolation), self.nest.cgroup.clone());
        self.rewrite(move |asked| {
            within(
                "the group",
                isolation.memory_held(&cgroup),
                limits.memory_bytes,
            )?;
            isolation
                .change(&cgroup, &limits)
                .map_err(|error| error.to_string())?;
            let held = Some(limits_to_wire(&limits));
            Ok(ContainerRun { held, ..asked })
        })
        .await
    }

    /// Updates the recorded spec, under the lock that `Supply` calls take.
    async fn rewrite(
        &self,
        change: impl FnOnce(ContainerRun) -> Result<ContainerRun, String> + Send + 'static,
    ) -> Result<(), Stop> {
        let _turn = self.shared.spec_locks.take(self.name.as_str()).await;
        let record = self.record.clone();
        let written = self.shared.blocking(move || {
            let told = |error: std::io::Error| format!("cannot record the new size: {error}");
            let asked = change(record.asked().map_err(told)?)?;
            record.write_asked(&asked).map_err(told)
        });
        Ok(written.await.ok_or(Stop::Halt(None))??)
    }
}

fn within(who: &str, used: Option<u64>, limit: Option<u64>) -> Result<(), String> {
    match limit
        .filter(|limit| *limit > 0 && used > Some(*limit))
        .map(Bytes)
    {
        Some(limit) => Err(format!(
            "{who} uses more memory than its new limit of {limit}"
        )),
        None => Ok(()),
    }
}

/// Limits that cover both sizes.
fn both(mut old: Limits, new: &Limits) -> Limits {
    old.cpu_milli = old.cpu_milli.max(new.cpu_milli);
    old.memory_bytes = old
        .memory_bytes
        .zip(new.memory_bytes)
        .map(|(old, new)| old.max(new));
    old.memory_request = old.memory_request.max(new.memory_request);
    old.cores.extend(&new.cores);
    old.cores.sort_unstable();
    old.cores.dedup();
    old
}
