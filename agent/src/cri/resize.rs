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

use super::containers::Containers;
use super::plan::{resized, resources_of};
use super::record::pod_cgroup;
use super::run::{Halt, Run};
use super::runtime::CriRuntime;
use super::start::assign_resources;
use crate::cgroup::Limits;
use crate::runtime::launch::write_grant;
use crate::runtime::records::limits_to_wire;
use crate::runtime::{Resize, RuntimeEvent};

const RESIZE_RETRY: Duration = Duration::from_secs(2);

/// Applies a run's resize requests.
#[derive(Debug, Default)]
pub(super) struct Resizer {
    /// A resize that failed, and when to retry it.
    stalled: Option<(Box<Resize>, Instant)>,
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
        if let Some(mailbox) = self.shared().mailboxes.get(&resize.launch.run) {
            mailbox.resize(resize);
        }
    }
}

impl Resizer {
    /// Applies the latest requested size, or retries a failed one that is due.
    pub(super) async fn reconcile(
        &mut self,
        run: &mut Run,
        containers: &mut Containers,
    ) -> Result<(), Halt> {
        let due = self.stalled.as_ref().filter(|it| it.1 <= Instant::now());
        let Some(resize) = run
            .cx
            .mailbox
            .take_resize()
            .or_else(|| Some(due?.0.clone()))
        else {
            return Ok(());
        };
        match apply(run, containers, &resize).await {
            Ok(()) => {
                self.stalled = None;
                run.state.set_resize_fault(String::new());
                let (name, number) = (run.cx.name.clone(), resize.number);
                let resized = RuntimeEvent::Resized { run: name, number };
                run.cx.shared.emit(resized).await;
            }
            Err(Stop::Fault(why)) => {
                if self.stalled.is_none() {
                    tracing::warn!(run = %run.cx.name, why, "resize failed; retrying");
                }
                let until = Instant::now() + RESIZE_RETRY;
                run.state.set_resize_fault(why);
                self.stalled = Some((resize, until));
            }
            Err(Stop::Halt(halt)) => return Err(halt),
        }
        containers.reload(run).await;
        Ok(())
    }
}

async fn apply(run: &mut Run, containers: &mut Containers, resize: &Resize) -> Result<(), Stop> {
    let wanted = resized(run.state.spec(), &resize.launch)?;
    let steps = wanted.init.iter().chain(&wanted.containers);
    let is_running =
        |step: &&ContainerStep| run.state.of(&step.name).phase() == ContainerPhase::Running;
    let needs_restart = |step: &&ContainerStep| {
        let mut before = run.state.steps();
        resize.restart.contains(&step.name) && !before.any(|before| before == *step)
    };
    let (restarting, others): (Vec<_>, Vec<_>) = steps.filter(is_running).partition(needs_restart);
    let limits = pod_cgroup(&wanted).1;
    check_memory(run, &others).await?;

    hold(run, both(pod_cgroup(run.state.spec()).1, &limits)).await?;
    // Update unchanged containers too: an abandoned resize may have reached them.
    for step in others {
        let Some(id) = run.state.id_of(&step.name) else {
            continue;
        };
        assign_resources(run, step, &id).await??;
        let (client, linux) = (run.cx.client.clone(), resources_of(step));
        let updated = run
            .mutate(async move { client.update(&id, linux).await })
            .await?;
        updated.map_err(|failed| format!("container {}: {failed}", step.name))?;
    }
    for step in restarting {
        if !containers.restart_for(run, step, "size").await? {
            return Err(format!("container {} has not stopped", step.name).into());
        }
    }
    let launch = resize.launch.clone();
    rewrite(run, move |spec| {
        if let Some(grant) = &launch.grant {
            write_grant(grant).map_err(|error| format!("cannot write the grant file: {error}"))?;
        }
        let held = spec.held.clone();
        Ok(ContainerRun {
            held,
            ..resized(&spec, &launch)?
        })
    })
    .await?;
    hold(run, limits).await
}

/// Refuses a memory limit below current usage, which would cause an OOM kill.
async fn check_memory(run: &mut Run, steps: &[&ContainerStep]) -> Result<(), Stop> {
    let (client, labels) = (run.cx.client.clone(), run.cx.labels());
    let stats = run
        .interruptible(async move { client.stats(labels).await })
        .await?;
    let stats = stats.map_err(|failed| format!("cannot read container memory usage: {failed}"))?;
    let used = |step: &&ContainerStep| {
        let id = &run.state.latest_attempt(&step.name)?.id;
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
async fn hold(run: &Run, limits: Limits) -> Result<(), Stop> {
    let cx = Arc::clone(&run.cx);
    rewrite(run, move |spec| {
        let (isolation, cgroup) = (&cx.shared.isolation, &cx.pod_cgroup.cgroup);
        let used = isolation.memory_held(cgroup);
        within("the group", used, limits.memory_bytes)?;
        isolation
            .change(cgroup, &limits)
            .map_err(|error| error.to_string())?;
        let held = Some(limits_to_wire(&limits));
        Ok(ContainerRun { held, ..spec })
    })
    .await
}

/// Updates the recorded spec, under the lock that `Supply` calls take.
async fn rewrite(
    run: &Run,
    change: impl FnOnce(ContainerRun) -> Result<ContainerRun, String> + Send + 'static,
) -> Result<(), Stop> {
    let _guard = run.cx.shared.spec_locks.take(run.cx.name.as_str()).await;
    let record = run.cx.record.clone();
    let written = run.blocking(move || {
        let describe = |error: std::io::Error| format!("cannot record the new size: {error}");
        let spec = change(record.spec().map_err(describe)?)?;
        record.write_spec(&spec).map_err(describe)
    });
    Ok(written.await.ok_or(Stop::Halt(None))??)
}

fn within(subject: &str, used: Option<u64>, limit: Option<u64>) -> Result<(), String> {
    match limit
        .filter(|limit| *limit > 0 && used > Some(*limit))
        .map(Bytes)
    {
        Some(limit) => Err(format!(
            "{subject} uses more memory than its new limit of {limit}"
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
