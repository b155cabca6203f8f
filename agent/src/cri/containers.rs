//! Supervises single containers, as the kubelet does: start, lifecycle hooks, probe results, and
//! restarts with exponential backoff.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_model::container::{Action, GroupEnd};
use mete_model::{Container, Span};
use mete_proto::internal::v1::{ContainerRestart, ContainerStep};
use mete_proto::types::v1::ContainerPhase;
use tokio::time::{Instant, timeout};

use super::actions::{Outcome, Target};
use super::api::ContainerStatus;
use super::probes::{Kind, ProbeResult, ProbeStart, ProbeTasks};
use super::run::{CALL_TIMEOUT, Halt, Run};
use crate::runtime::Ending;
use crate::runtime::records::now_ms;

/// Initial and maximum restart backoff. The first restart is immediate.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// Run time after which the backoff is reset.
const BACKOFF_RESET: Duration = Duration::from_secs(600);
/// Timeout of a postStart hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A container's phase after a reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Waiting,
    /// Running, but its startup probe has not passed.
    Starting,
    Running,
    /// Exited with this code, and will not restart.
    Exited(i32),
}

/// The in-memory restart state of a container.
#[derive(Clone, Debug, Default)]
pub(super) struct RestartState {
    /// The runtime has said that it runs or has run.
    has_begun: bool,
    over: Option<i32>,
    /// The end of its backoff.
    pub(super) until: Option<Instant>,
    /// The attempt number of its next start.
    next: Option<u32>,
    /// Its last backoff; `None` if this agent process has not applied one.
    pause: Option<Duration>,
    /// Why the agent stopped it.
    fault: Option<String>,
}

impl Run {
    /// The container as it was asked for.
    pub(super) fn container(&self, name: &str) -> Container {
        let found = self.group.all().find(|container| container.name == name);
        found.cloned().unwrap_or_default()
    }

    fn life(&mut self, name: &str) -> &mut RestartState {
        self.lives.entry(name.to_owned()).or_default()
    }

    /// Whether a container has exited and will not restart.
    pub(super) fn is_over(&self, name: &str) -> bool {
        self.lives.get(name).is_some_and(|life| life.over.is_some())
    }

    /// Whether a container is in backoff.
    pub(super) fn is_put_off(&self, name: &str) -> bool {
        let life = self.lives.get(name);
        life.is_some_and(|life| life.until.is_some_and(|until| until > Instant::now()))
    }

    /// Ends a container that the runtime has lost, with its last known exit code if there is one.
    pub(super) async fn end_lost(&mut self, step: &ContainerStep) {
        let state = self.state(&step.name);
        if state.phase() == ContainerPhase::Ended {
            let over = Some(state.exit_code);
            *self.life(&step.name) = RestartState {
                over,
                ..RestartState::default()
            };
            return;
        }
        self.end_one(step, &ContainerStatus::default()).await;
    }

    /// Backs off after an error outside the start itself.
    pub(super) async fn put_off(&mut self, step: &ContainerStep, why: &Ending) -> Result<(), Halt> {
        let life = self.life(&step.name).clone();
        self.not_begun(step, life, why).await.map(drop)
    }

    /// Whether the run is a pod: a container that fails to start is retried and ends nothing.
    pub(super) fn is_pod(&self) -> bool {
        self.group.end == GroupEnd::All
    }

    /// Takes the next step for one container, and returns its phase.
    pub(super) async fn reconcile(
        &mut self,
        sandbox: &str,
        step: &ContainerStep,
    ) -> Result<Phase, Halt> {
        let life = self.life(&step.name).clone();
        if let Some(code) = life.over {
            return Ok(Phase::Exited(code));
        }
        if life.until.is_some_and(|until| until > Instant::now()) {
            return Ok(Phase::Waiting);
        }
        let begun = self.begun(&step.name).map(|begun| begun.id.clone());
        let has_other_image = self
            .begun(&step.name)
            .is_some_and(|it| !it.image.is_empty() && it.image != step.image);
        match begun.filter(|_| life.has_begun) {
            None => self.begin_one(sandbox, step, life).await,
            Some(id) if self.has_ended(&id).await? => {
                let status = self.status(&id).await?;
                Ok(self.end_one(step, &status).await)
            }
            Some(_) if has_other_image => {
                Box::pin(self.restart_for(step, "image")).await?;
                Ok(Phase::Waiting)
            }
            Some(_) if self.state(&step.name).started => Ok(Phase::Running),
            Some(_) => Ok(Phase::Starting),
        }
    }

    /// Starts a container, or finds that it has started.
    async fn begin_one(
        &mut self,
        sandbox: &str,
        step: &ContainerStep,
        life: RestartState,
    ) -> Result<Phase, Halt> {
        let before = self.begun(&step.name).cloned();
        let last = before.as_ref().map_or(0, |before| before.attempt);
        let attempt = life.next.unwrap_or(last);
        let begun = self.start_container(sandbox, step, attempt).await;
        let now = self.begun(&step.name).map(|begun| begun.id.clone());
        let old = before
            .clone()
            .filter(|before| Some(&before.id) != now.as_ref());
        if let Some(old) = old {
            // The old attempt was kept as evidence of its exit.
            let client = self.client.clone();
            let remove = async move { client.remove(&old.id).await };
            // At the latest it is removed with the sandbox.
            let _kept = self.mutate(remove).await?;
        }
        let is_task = self
            .asked
            .containers
            .first()
            .is_some_and(|task| task.name == step.name);
        let ends = !self.is_pod() && !self.is_ephemeral(&step.name);
        match begun {
            Ok(_id) => {
                *self.life(&step.name) = RestartState {
                    has_begun: true,
                    pause: life.pause,
                    ..RestartState::default()
                };
                self.has_begun(step).await
            }
            Err(None) => Err(None),
            Err(Some(why)) if ends && (before.is_none() || is_task) => Err(Some(why)),
            Err(Some(_))
                if self.is_pod()
                    && !self.is_ephemeral(&step.name)
                    && self.has_sandbox_ended(sandbox).await =>
            {
                Err(Some(Ending::PrepareFailed {
                    stage: self.stage.clone(),
                    text: "the sandbox has stopped; launch the task again".to_owned(),
                }))
            }
            Err(Some(why)) => self.not_begun(step, life, &why).await,
        }
    }

    /// Handles a failed start that does not end the run.
    async fn not_begun(
        &mut self,
        step: &ContainerStep,
        life: RestartState,
        why: &Ending,
    ) -> Result<Phase, Halt> {
        let container = &step.name;
        tracing::warn!(run = %self.name, container, ?why, "container failed to start");
        // Resolve the tag again next time.
        self.images.remove(&step.image);
        let begun = self.begun(&step.name).cloned();
        if let Some(begun) = &begun
            && life.next.unwrap_or(0) <= begun.attempt
            && let Ok(status) = self.client.status(&begun.id).await
            && (status.finished_at > 0 || *why == Ending::Unknown)
        {
            // A failed start counts as an exit. So does one during which the runtime was killed:
            // that attempt may have run.
            return Ok(self.end_one(step, &status).await);
        }
        let pause = longer(life.pause.unwrap_or_default());
        *self.life(&step.name) = RestartState {
            until: Some(Instant::now() + pause),
            next: life.next,
            pause: Some(pause),
            ..RestartState::default()
        };
        let (reason, text) = reason_of(why, life.pause.is_none_or(|pause| pause.is_zero()));
        self.set_waiting(&step.name, reason, &text).await;
        Ok(Phase::Waiting)
    }

    /// Runs the postStart hook of a started container, then starts its probes.
    async fn has_begun(&mut self, step: &ContainerStep) -> Result<Phase, Halt> {
        let Some(begun) = self.begun(&step.name).cloned() else {
            return Ok(Phase::Waiting);
        };
        let container = self.container(&step.name);
        let processes = self.processes_of(&begun.id);
        let main = self.shared.blocking(move || processes.main()).await;
        match main.flatten() {
            Some(main) => drop(self.held.insert(step.name.clone(), main)),
            None => drop(self.held.remove(&step.name)),
        }
        // An earlier agent process may have come as far.
        if !self.is_recorded(&step.name, &begun.id) {
            if let Some(hook) = &container.hooks.post_start {
                let target = self.target(&begun.id);
                let outcome = self.interruptible(target.act(hook, HOOK_TIMEOUT)).await?;
                if let Outcome::Bad(why) = outcome {
                    let why = format!("postStart hook failed: {why}");
                    self.stop_one(&step.name, None, why).await?;
                }
            }
            let status = self.status(&begun.id).await?;
            self.set_running(&container, &begun, &status).await;
        }
        self.begin_probes(&container, &begun.id);
        Ok(match self.state(&step.name).started {
            true => Phase::Running,
            false => Phase::Starting,
        })
    }

    /// A container's preStop hook.
    pub(super) fn hook_before_stop(&self, id: &str) -> Option<Action> {
        let mut begun = self.progress.begun.iter();
        let begun = begun.find(|begun| begun.id == id)?;
        self.container(&begun.name).hooks.pre_stop
    }

    pub(super) fn target(&self, id: &str) -> Target {
        let address = self.progress.addresses.first().cloned();
        Target {
            client: self.client.clone(),
            container: id.to_owned(),
            address: address.unwrap_or_else(|| "127.0.0.1".to_owned()),
        }
    }

    fn begin_probes(&mut self, container: &Container, id: &str) {
        let target = self.target(id);
        let state = self.state(&container.name);
        let begun = ProbeStart {
            name: container.name.clone(),
            at_ms: state.started_ms,
            is_started: state.started,
            is_ready: state.ready,
        };
        let probing = ProbeTasks::begin(&container.probes, &begun, &target, &self.findings);
        if probing.is_idle() {
            self.probing.remove(&container.name);
        } else {
            self.probing.insert(container.name.clone(), probing);
        }
    }

    /// Applies the probe results that arrived since the last call.
    pub(super) async fn apply_probe_results(&mut self) -> Result<(), Halt> {
        for finding in self.findings.take() {
            let probing = self.probing.get(&finding.name);
            if probing.is_some_and(|probing| probing.id == finding.id) {
                self.apply_probe_result(finding).await?;
            }
        }
        Ok(())
    }

    async fn apply_probe_result(&mut self, finding: ProbeResult) -> Result<(), Halt> {
        let ProbeResult {
            name,
            id,
            kind,
            fault,
        } = finding;
        let container = self.container(&name);
        match (kind, fault) {
            (Kind::Startup, None) => {
                let state = self.state(&name);
                state.started = true;
                state.ready = container.probes.readiness.is_none();
                self.begin_probes(&container, &id);
            }
            (Kind::Readiness, fault) => {
                let container = &name;
                tracing::info!(run = %self.name, container, ?fault, "readiness changed");
                self.state(&name).ready = fault.is_none();
            }
            (Kind::Liveness, None) => {}
            (Kind::Startup | Kind::Liveness, Some(fault)) => {
                let probes = &container.probes;
                let probe = match kind {
                    Kind::Startup => &probes.startup,
                    Kind::Liveness | Kind::Readiness => &probes.liveness,
                };
                let grace = probe.as_ref().and_then(|probe| probe.grace);
                let why = format!("{} probe failed: {fault}", kind.word());
                return self.stop_one(&name, grace, why).await;
            }
        }
        self.publish();
        self.save().await;
        Ok(())
    }

    /// Stops one container while the run goes on. A later reconcile sees its exit.
    async fn stop_one(&mut self, name: &str, grace: Option<Span>, why: String) -> Result<(), Halt> {
        tracing::info!(run = %self.name, container = name, why, "stopping a container");
        self.probing.remove(name);
        self.life(name).fault = Some(why);
        let Some(id) = self.begun(name).map(|begun| begun.id.clone()) else {
            return Ok(());
        };
        let grace = grace.map_or(self.asked.kill_grace_ms, |grace| grace.0);
        let grace = Duration::from_millis(grace);
        let hook = self.container(name).hooks.pre_stop;
        let (target, force_at) = (self.target(&id), Instant::now() + grace);
        let stop = async move { stop(&target, hook, force_at).await };
        let _seen_later = self.mutate(stop).await?;
        self.shared.poll_soon.notify_one();
        Ok(())
    }

    /// Stops a container to restart it at once, whatever its policy. Returns whether it exited.
    pub(super) async fn restart_for(
        &mut self,
        step: &ContainerStep,
        new: &str,
    ) -> Result<bool, Halt> {
        let mut all = self.progress.begun.iter_mut();
        let Some(begun) = all.find(|begun| begun.name == step.name) else {
            return Ok(true);
        };
        begun.begins_anew = true;
        let id = begun.id.clone();
        // Record this first, so that no agent process takes the exit for the container's own.
        if !self.save().await {
            return Ok(false);
        }
        self.stop_one(
            &step.name,
            None,
            format!("restarting to apply the new {new}"),
        )
        .await?;
        let status = self.status(&id).await?;
        if status.finished_at > 0 {
            self.end_one(step, &status).await;
        }
        Ok(status.finished_at > 0)
    }

    /// Records a container's exit and applies its restart policy.
    async fn end_one(&mut self, step: &ContainerStep, status: &ContainerStatus) -> Phase {
        self.probing.remove(&step.name);
        let fault = self.life(&step.name).fault.take();
        let (code, ran) = self.set_ended(&step.name, status, fault).await;
        if let Some(begun) = self.begun(&step.name).filter(|begun| begun.begins_anew) {
            *self.life(&step.name) = RestartState {
                next: Some(begun.attempt.saturating_add(1)),
                ..RestartState::default()
            };
            return Phase::Waiting;
        }
        let begins_anew = match step.restart() {
            ContainerRestart::Unspecified => false,
            ContainerRestart::OnFailure => code != 0,
            ContainerRestart::Always => true,
        };
        if !begins_anew {
            *self.life(&step.name) = RestartState {
                over: Some(code),
                ..RestartState::default()
            };
            return Phase::Exited(code);
        }
        let attempt = self.begun(&step.name).map_or(0, |begun| begun.attempt);
        let last = self.life(&step.name).pause;
        let pause = pause_after(ran, last, self.state(&step.name).restarts);
        let since = now_ms().saturating_sub(self.state(&step.name).ended_ms);
        let left = pause.saturating_sub(Duration::from_millis(since));
        *self.life(&step.name) = RestartState {
            until: Some(Instant::now() + left),
            next: Some(attempt.saturating_add(1)),
            pause: Some(pause),
            ..RestartState::default()
        };
        if !left.is_zero() {
            let text = format!("restarting after a backoff of {pause:?}");
            self.set_waiting(&step.name, "CrashLoopBackOff", &text)
                .await;
        }
        Phase::Waiting
    }
}

/// The backoff before a restart: none the first time or after a long run. After an agent restart,
/// `last` is unknown and follows from the restart count.
fn pause_after(ran: Duration, last: Option<Duration>, restarts: u32) -> Duration {
    match last {
        _ if ran > BACKOFF_RESET => Duration::ZERO,
        Some(last) => longer(last),
        None if restarts > 0 => {
            let doubled = BACKOFF.0.saturating_mul(1 << (restarts - 1).min(5));
            doubled.min(BACKOFF.1)
        }
        None => Duration::ZERO,
    }
}

fn longer(pause: Duration) -> Duration {
    if pause.is_zero() {
        BACKOFF.0
    } else {
        pause.saturating_mul(2).min(BACKOFF.1)
    }
}

/// Runs the preStop hook and stops the container, both by `force_at`.
pub(super) async fn stop(
    target: &Target,
    hook: Option<Action>,
    force_at: Instant,
) -> Result<(), super::client::CriError> {
    let left = || force_at.saturating_duration_since(Instant::now());
    if let Some(hook) = hook {
        // Whatever comes of it, the container is to end.
        let _outcome = timeout(left(), target.act(&hook, left())).await;
    }
    let grace = left();
    let stopped = target.client.stop(&target.container, grace);
    match timeout(grace.saturating_add(CALL_TIMEOUT), stopped).await {
        Ok(stopped) => stopped,
        Err(_late) => Err(super::client::CriError::Unavailable(
            "the stop timed out".into(),
        )),
    }
}

/// The kubelet's waiting reason for a failed start, and a message.
fn reason_of(why: &Ending, is_first: bool) -> (&'static str, String) {
    let (stage, text) = match why {
        Ending::PrepareFailed { stage, text } | Ending::ExecFailed { stage, text, .. } => {
            (stage.as_str(), text.clone())
        }
        Ending::Code(_)
        | Ending::Signal(_)
        | Ending::MemoryTooSmall { .. }
        | Ending::PrepareTimeout { .. }
        | Ending::NeverStarted
        | Ending::Abandoned
        | Ending::SupervisorLost
        | Ending::Unknown
        | Ending::Rebooted => return ("RunContainerError", format!("{why:?}")),
    };
    let reason = if stage.starts_with("pull the image") {
        if is_first {
            "ErrImagePull"
        } else {
            "ImagePullBackOff"
        }
    } else if stage.starts_with("find the image") {
        "ErrImageNeverPull"
    } else if stage.starts_with("check ") {
        "CreateContainerConfigError"
    } else {
        "CreateContainerError"
    };
    (reason, format!("{stage}: {text}"))
}

pub(super) type RestartStates = BTreeMap<String, RestartState>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_waits_longer_each_time_and_not_at_all_after_it_has_run_well() {
        let short = Duration::from_secs(1);
        let mut last = None;
        let mut all = Vec::new();
        for restarts in 0..8 {
            let pause = pause_after(short, last, restarts);
            // Another agent process would have had it wait as long.
            assert_eq!(pause_after(short, None, restarts), pause, "{restarts}");
            all.push(pause.as_secs());
            last = Some(pause);
        }
        assert_eq!(all, [0, 10, 20, 40, 80, 160, 300, 300]);

        let settled = pause_after(BACKOFF_RESET + short, last, 8);
        assert_eq!(settled, Duration::ZERO);
        assert_eq!(pause_after(short, Some(settled), 9), BACKOFF.0, "as anew");
    }
}
