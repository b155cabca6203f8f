//! Supervises single containers, as the kubelet does: start, lifecycle hooks, probe results, and
//! restarts with exponential backoff.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use mete_model::container::Action;
use mete_model::{Container, Span};
use mete_proto::internal::v1::{ContainerRestart, ContainerStep};
use mete_proto::types::v1::ContainerPhase;
use tokio::time::{Instant, timeout, timeout_at};

use super::actions::{Outcome, Target};
use super::api::ContainerStatus;
use super::client::CriError;
use super::images::Images;
use super::probes::{Kind, ProbeResult, ProbeStart, Prober};
use super::run::{CALL_TIMEOUT, Halt, Run};
use super::start::{has_sandbox_ended, start_container};
use crate::runtime::records::now_ms;
use crate::runtime::{Ending, StageKind};

/// Initial and maximum restart backoff. The first restart is immediate.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// Run time after which the backoff is reset.
const BACKOFF_RESET: Duration = Duration::from_secs(600);
/// Timeout of a postStart hook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Replaces, in a secure agent's log, text that may quote a command or its output.
const HIDDEN: &str = "(private)";

fn loggable<'a>(run: &Run, detail: &'a dyn Debug) -> &'a dyn Debug {
    if run.state.spec().secure {
        &HIDDEN
    } else {
        detail
    }
}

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
struct RestartState {
    /// The runtime has reported that it runs or has run.
    has_started: bool,
    over: Option<i32>,
    /// The end of its backoff.
    until: Option<Instant>,
    /// The attempt number of its next start.
    next: Option<u32>,
    /// Its last backoff; `None` if this agent process has not applied one.
    pause: Option<Duration>,
    /// Why the agent stopped it.
    fault: Option<String>,
}

/// Starts, probes and restarts the containers of one run.
#[derive(Default)]
pub(super) struct Containers {
    restart_states: BTreeMap<String, RestartState>,
    images: Images,
    prober: Prober,
}

impl Containers {
    /// Resolves the images of a job before anything starts.
    pub(super) async fn resolve_images(&mut self, run: &mut Run) -> Result<(), Halt> {
        self.images.resolve_all(run).await
    }

    /// Reloads the run's spec. A container with a new image leaves its backoff.
    pub(super) async fn reload(&mut self, run: &mut Run) {
        for name in run.state.reload().await {
            self.restart_state_of(&name).until = None;
        }
    }

    /// Waits for a probe result, the end of a backoff, or `latest`.
    pub(super) async fn changed(&self, latest: Instant) {
        let backoffs = self
            .restart_states
            .values()
            .filter_map(|restart_state| restart_state.until);
        let next = backoffs.fold(latest, Instant::min);
        let _timed_out = timeout_at(next, self.prober.changed()).await;
    }

    pub(super) fn stop_probes(&mut self) {
        self.prober = Prober::default();
    }

    fn restart_state_of(&mut self, name: &str) -> &mut RestartState {
        self.restart_states.entry(name.to_owned()).or_default()
    }

    /// Whether a container has exited and will not restart.
    fn is_over(&self, name: &str) -> bool {
        self.restart_states
            .get(name)
            .is_some_and(|restart_state| restart_state.over.is_some())
    }

    /// Whether a container is in backoff.
    fn is_backing_off(&self, name: &str) -> bool {
        let restart_state = self.restart_states.get(name);
        restart_state.is_some_and(|restart_state| {
            restart_state
                .until
                .is_some_and(|until| until > Instant::now())
        })
    }

    /// Ends a container that the runtime has lost, with its last known exit code if there is one.
    async fn end_lost(&mut self, run: &mut Run, step: &ContainerStep) {
        let state = run.state.of(&step.name);
        if state.phase() == ContainerPhase::Ended {
            let over = Some(state.exit_code);
            *self.restart_state_of(&step.name) = RestartState {
                over,
                ..RestartState::default()
            };
            return;
        }
        self.end_one(run, step, &ContainerStatus::default()).await;
    }

    /// Takes the next step for one container, and returns its phase.
    pub(super) async fn reconcile(
        &mut self,
        run: &mut Run,
        sandbox: &str,
        step: &ContainerStep,
    ) -> Result<Phase, Halt> {
        let restart_state = self.restart_state_of(&step.name).clone();
        if let Some(code) = restart_state.over {
            return Ok(Phase::Exited(code));
        }
        if restart_state
            .until
            .is_some_and(|until| until > Instant::now())
        {
            return Ok(Phase::Waiting);
        }
        let container_id = run.state.id_of(&step.name);
        let last = run.state.latest_attempt(&step.name);
        let has_other_image = last.is_some_and(|it| !it.image.is_empty() && it.image != step.image);
        match container_id.filter(|_| restart_state.has_started) {
            None => self.start_one(run, sandbox, step, restart_state).await,
            Some(id) if run.has_ended(&id).await? => {
                let status = run.status(&id).await?;
                Ok(self.end_one(run, step, &status).await)
            }
            Some(_) if has_other_image => {
                Box::pin(self.restart_for(run, step, "image")).await?;
                Ok(Phase::Waiting)
            }
            Some(_) if run.state.of(&step.name).started => Ok(Phase::Running),
            Some(_) => Ok(Phase::Starting),
        }
    }

    /// Starts a container, or finds that it has started.
    async fn start_one(
        &mut self,
        run: &mut Run,
        sandbox: &str,
        step: &ContainerStep,
        restart_state: RestartState,
    ) -> Result<Phase, Halt> {
        let before = run.state.latest_attempt(&step.name).cloned();
        let last = before.as_ref().map_or(0, |before| before.attempt);
        let attempt = restart_state.next.unwrap_or(last);
        let started = start_container(run, &mut self.images, sandbox, step, attempt).await;
        let now = run.state.id_of(&step.name);
        let old = before
            .clone()
            .filter(|before| Some(&before.id) != now.as_ref());
        if let Some(old) = old {
            // The old attempt was kept as evidence of its exit.
            let client = run.cx.client.clone();
            let remove = async move { client.remove(&old.id).await };
            // At the latest it is removed with the sandbox.
            let _best_effort = run.mutate(remove).await?;
        }
        let first = run.state.spec().containers.first();
        let is_task = first.is_some_and(|task| task.name == step.name);
        let ends = !run.state.is_pod() && !run.state.is_ephemeral(&step.name);
        match started {
            Ok(_id) => {
                *self.restart_state_of(&step.name) = RestartState {
                    has_started: true,
                    pause: restart_state.pause,
                    ..RestartState::default()
                };
                self.on_started(run, step).await
            }
            Err(None) => Err(None),
            Err(Some(why)) if ends && (before.is_none() || is_task) => Err(Some(why)),
            Err(Some(_))
                if run.state.is_pod()
                    && !run.state.is_ephemeral(&step.name)
                    && has_sandbox_ended(run, sandbox).await =>
            {
                Err(Some(Ending::PrepareFailed {
                    stage: run.stage().clone(),
                    text: "the sandbox has stopped; launch the task again".to_owned(),
                }))
            }
            Err(Some(why)) => self.on_start_failure(run, step, restart_state, &why).await,
        }
    }

    /// Handles a failed start that does not end the run.
    async fn on_start_failure(
        &mut self,
        run: &mut Run,
        step: &ContainerStep,
        restart_state: RestartState,
        why: &Ending,
    ) -> Result<Phase, Halt> {
        let container = &step.name;
        tracing::warn!(run = %run.cx.name, container, why = ?loggable(run, why), "container failed to start");
        // Resolve the tag again next time.
        self.images.forget(&step.image);
        let created = run.state.latest_attempt(&step.name).cloned();
        if let Some(created) = &created
            && restart_state.next.unwrap_or(0) <= created.attempt
            && let Ok(status) = run.cx.client.status(&created.id).await
            && (status.finished_at > 0 || *why == Ending::Unknown)
        {
            // A failed start counts as an exit. So does one during which the runtime was killed:
            // that attempt may have run.
            return Ok(self.end_one(run, step, &status).await);
        }
        let pause = next_backoff(restart_state.pause.unwrap_or_default());
        *self.restart_state_of(&step.name) = RestartState {
            until: Some(Instant::now() + pause),
            next: restart_state.next,
            pause: Some(pause),
            ..RestartState::default()
        };
        let (reason, text) =
            reason_of(why, restart_state.pause.is_none_or(|pause| pause.is_zero()));
        run.state.set_waiting(&step.name, reason, &text).await;
        Ok(Phase::Waiting)
    }

    /// Runs the postStart hook of a started container, then starts its probes.
    async fn on_started(&mut self, run: &mut Run, step: &ContainerStep) -> Result<Phase, Halt> {
        let Some(created) = run.state.latest_attempt(&step.name).cloned() else {
            return Ok(Phase::Waiting);
        };
        let container = run.state.container(&step.name);
        run.state.hold_main(&step.name, &created.id).await;
        // An earlier agent process may have done this already.
        if !run.state.is_recorded(&step.name, &created.id) {
            if let Some(hook) = &container.hooks.post_start {
                let target = run.state.target(&created.id);
                let outcome = run.interruptible(target.act(hook, HOOK_TIMEOUT)).await?;
                if let Outcome::Bad(why) = outcome {
                    let why = format!("postStart hook failed: {why}");
                    self.stop_one(run, &step.name, None, why).await?;
                }
            }
            let status = run.status(&created.id).await?;
            run.state.set_running(&container, &created, &status).await;
        }
        self.start_probes(run, &container, &created.id);
        Ok(match run.state.of(&step.name).started {
            true => Phase::Running,
            false => Phase::Starting,
        })
    }

    fn start_probes(&mut self, run: &Run, container: &Container, id: &str) {
        let target = run.state.target(id);
        let state = run.state.of(&container.name);
        let probe_start = ProbeStart {
            name: container.name.clone(),
            at_ms: state.started_ms,
            is_started: state.started,
            is_ready: state.ready,
        };
        self.prober.start(&container.probes, &probe_start, &target);
    }

    /// Applies the probe results that arrived since the last call.
    pub(super) async fn apply_probe_results(&mut self, run: &mut Run) -> Result<(), Halt> {
        for result in self.prober.take_results() {
            if self.prober.is_current(&result) {
                self.apply_probe_result(run, result).await?;
            }
        }
        Ok(())
    }

    async fn apply_probe_result(&mut self, run: &mut Run, result: ProbeResult) -> Result<(), Halt> {
        let ProbeResult {
            name,
            id,
            kind,
            fault,
        } = result;
        let container = run.state.container(&name);
        match (kind, fault) {
            (Kind::Startup, None) => {
                let is_ready = container.probes.readiness.is_none();
                run.state.set_started(&name, is_ready);
                self.start_probes(run, &container, &id);
            }
            (Kind::Readiness, fault) => {
                let container = &name;
                tracing::info!(run = %run.cx.name, container, fault = ?fault.as_ref().map(|it| loggable(run, it)), "readiness changed");
                run.state.set_ready(&name, fault.is_none());
            }
            (Kind::Liveness, None) => {}
            (Kind::Startup | Kind::Liveness, Some(fault)) => {
                let probes = &container.probes;
                let probe = match kind {
                    Kind::Startup => &probes.startup,
                    Kind::Liveness | Kind::Readiness => &probes.liveness,
                };
                let grace = probe.as_ref().and_then(|probe| probe.grace);
                let why = format!("{} probe failed: {fault}", kind.name());
                return self.stop_one(run, &name, grace, why).await;
            }
        }
        run.state.commit().await;
        Ok(())
    }

    /// Stops one container while the run goes on. A later reconcile sees its exit.
    async fn stop_one(
        &mut self,
        run: &mut Run,
        name: &str,
        grace: Option<Span>,
        why: String,
    ) -> Result<(), Halt> {
        let logged = if run.state.spec().secure {
            HIDDEN
        } else {
            why.as_str()
        };
        tracing::info!(run = %run.cx.name, container = name, why = logged, "stopping a container");
        self.prober.stop(name);
        self.restart_state_of(name).fault = Some(why);
        let Some(id) = run.state.id_of(name) else {
            return Ok(());
        };
        let grace = grace.map_or(run.state.spec().kill_grace_ms, |grace| grace.0);
        let grace = Duration::from_millis(grace);
        let hook = run.state.container(name).hooks.pre_stop;
        let (target, force_at) = (run.state.target(&id), Instant::now() + grace);
        let stop = async move { stop(&target, hook, force_at).await };
        let _seen_later = run.mutate(stop).await?;
        run.cx.shared.poll_soon.notify_one();
        Ok(())
    }

    /// Stops a container to restart it at once, whatever its policy. Returns whether it exited.
    pub(super) async fn restart_for(
        &mut self,
        run: &mut Run,
        step: &ContainerStep,
        new: &str,
    ) -> Result<bool, Halt> {
        let Some(id) = run.state.mark_restart(&step.name) else {
            return Ok(true);
        };
        // Record this first, so that no agent process takes the exit for the container's own.
        if !run.state.save().await {
            return Ok(false);
        }
        let why = format!("restarting to apply the new {new}");
        self.stop_one(run, &step.name, None, why).await?;
        let status = run.status(&id).await?;
        if status.finished_at > 0 {
            self.end_one(run, step, &status).await;
        }
        Ok(status.finished_at > 0)
    }

    /// Records a container's exit and applies its restart policy.
    async fn end_one(
        &mut self,
        run: &mut Run,
        step: &ContainerStep,
        status: &ContainerStatus,
    ) -> Phase {
        self.prober.stop(&step.name);
        let fault = self.restart_state_of(&step.name).fault.take();
        let (code, ran) = run.state.set_ended(&step.name, status, fault).await;
        let last = run.state.latest_attempt(&step.name);
        if let Some(created) = last.filter(|created| created.begins_anew) {
            *self.restart_state_of(&step.name) = RestartState {
                next: Some(created.attempt.saturating_add(1)),
                ..RestartState::default()
            };
            return Phase::Waiting;
        }
        let should_restart = match step.restart() {
            ContainerRestart::Unspecified => false,
            ContainerRestart::OnFailure => code != 0,
            ContainerRestart::Always => true,
        };
        if !should_restart {
            *self.restart_state_of(&step.name) = RestartState {
                over: Some(code),
                ..RestartState::default()
            };
            return Phase::Exited(code);
        }
        let attempt = run
            .state
            .latest_attempt(&step.name)
            .map_or(0, |created| created.attempt);
        let last = self.restart_state_of(&step.name).pause;
        let pause = backoff_after(ran, last, run.state.of(&step.name).restarts);
        let since = now_ms().saturating_sub(run.state.of(&step.name).ended_ms);
        let left = pause.saturating_sub(Duration::from_millis(since));
        *self.restart_state_of(&step.name) = RestartState {
            until: Some(Instant::now() + left),
            next: Some(attempt.saturating_add(1)),
            pause: Some(pause),
            ..RestartState::default()
        };
        if !left.is_zero() {
            let text = format!("restarting after a backoff of {pause:?}");
            run.state
                .set_waiting(&step.name, "CrashLoopBackOff", &text)
                .await;
        }
        Phase::Waiting
    }

    /// Starts and supervises ephemeral containers. They neither delay nor end the run.
    pub(super) async fn reconcile_ephemeral(
        &mut self,
        run: &mut Run,
        sandbox: &str,
    ) -> Result<(), Halt> {
        for step in run.state.spec().guests.clone() {
            if self.is_lost(run, &step).await? {
                self.end_lost(run, &step).await;
                continue;
            }
            let is_fetched = match self.is_backing_off(&step.name) {
                true => Ok(true),
                false => self.images.prefetch(run, &step).await?,
            };
            match is_fetched {
                Ok(true) => {
                    self.reconcile(run, sandbox, &step).await?;
                }
                Ok(false) => {}
                Err(why) => {
                    let restart_state = self.restart_state_of(&step.name).clone();
                    self.on_start_failure(run, &step, restart_state, &why)
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Whether the container was removed from the runtime by someone else.
    async fn is_lost(&mut self, run: &mut Run, step: &ContainerStep) -> Result<bool, Halt> {
        let Some(id) = run.state.id_of(&step.name) else {
            return Ok(false);
        };
        if self.is_over(&step.name) || run.cx.shared.listings.borrow().contains_key(&id) {
            return Ok(false);
        }
        // A list may be older than the container.
        let id = id.as_str();
        let status = run.retry_call(|cx| async move { cx.client.status(id).await });
        Ok(matches!(status.await?, Err(CriError::NotFound(_))))
    }
}

/// The backoff before a restart: none the first time or after a long run. After an agent restart,
/// `last` is unknown and follows from the restart count.
fn backoff_after(ran: Duration, last: Option<Duration>, restarts: u32) -> Duration {
    match last {
        _ if ran > BACKOFF_RESET => Duration::ZERO,
        Some(last) => next_backoff(last),
        None if restarts > 0 => {
            let doubled = BACKOFF.0.saturating_mul(1 << (restarts - 1).min(5));
            doubled.min(BACKOFF.1)
        }
        None => Duration::ZERO,
    }
}

fn next_backoff(pause: Duration) -> Duration {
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
) -> Result<(), CriError> {
    let left = || force_at.saturating_duration_since(Instant::now());
    if let Some(hook) = hook {
        // The container is stopped even if the hook fails.
        let _outcome = timeout(left(), target.act(&hook, left())).await;
    }
    let grace = left();
    let stopped = target.client.stop(&target.container, grace);
    match timeout(grace.saturating_add(CALL_TIMEOUT), stopped).await {
        Ok(stopped) => stopped,
        Err(_late) => Err(CriError::Unavailable("the stop timed out".into())),
    }
}

/// The kubelet's waiting reason for a failed start, and a message.
fn reason_of(why: &Ending, is_first: bool) -> (&'static str, String) {
    let (stage, text) = match why {
        Ending::PrepareFailed { stage, text } | Ending::ExecFailed { stage, text, .. } => {
            (stage, text)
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
    let reason = match stage.kind {
        StageKind::PullImage if is_first => "ErrImagePull",
        StageKind::PullImage => "ImagePullBackOff",
        StageKind::FindImage => "ErrImageNeverPull",
        StageKind::CheckContainer => "CreateContainerConfigError",
        StageKind::Other => "CreateContainerError",
    };
    (reason, format!("cannot {stage}: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_resets() {
        let short = Duration::from_secs(1);
        let mut last = None;
        let mut all = Vec::new();
        for restarts in 0..8 {
            let pause = backoff_after(short, last, restarts);
            // A restarted agent computes the same backoff.
            assert_eq!(backoff_after(short, None, restarts), pause, "{restarts}");
            all.push(pause.as_secs());
            last = Some(pause);
        }
        assert_eq!(all, [0, 10, 20, 40, 80, 160, 300, 300]);

        let settled = backoff_after(BACKOFF_RESET + short, last, 8);
        assert_eq!(settled, Duration::ZERO);
        assert_eq!(backoff_after(short, Some(settled), 9), BACKOFF.0, "reset");
    }
}
