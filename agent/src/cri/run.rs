//! Makes a run's steps interruptible. While a step waits for the container runtime, [`Run`] handles
//! start, signal and stop requests and enforces the deadlines. Once the run is stopping, every wait
//! returns a [`Halt`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_common::Backoff;
use mete_proto::internal::v1::{ContainerProgress, ContainerRun};
use mete_proto::node::v1::SupplyRequest;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{ContainerState, ContainerStatus};
use super::client::CriError;
use super::context::RunContext;
use super::state::RunState;
use super::watchdog;
use crate::runtime::{Ending, RuntimeEvent, Stage, hang};

/// A year: no deadline.
const NEVER: Duration = Duration::from_secs(366 * 86_400);
/// How long a call in flight may take to return once the run is stopping.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval while the runtime is unavailable.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Why a run cannot continue. `None` means that it was stopped or its task exited, and the
/// containers' statuses decide the outcome.
pub(super) type Halt = Option<Ending>;

/// What every step of a run works with.
pub(super) struct Run {
    pub(super) cx: Arc<RunContext>,
    pub(super) state: RunState,
    /// When the remaining processes are killed; set by the first stop.
    force_at: Option<Instant>,
    /// The run has reached its start gate.
    is_ready: bool,
    /// The launch timeout expired before that.
    is_late: bool,
    /// The step in progress, for error messages.
    stage: Stage,
}

/// Turns an error into a failure of `stage`.
pub(super) fn at<E: std::fmt::Display>(stage: impl Into<Stage>) -> impl FnOnce(E) -> Ending {
    move |error| Ending::PrepareFailed {
        stage: stage.into(),
        text: error.to_string(),
    }
}

impl Run {
    pub(super) fn new(cx: RunContext, spec: ContainerRun, progress: ContainerProgress) -> Self {
        // A stop that a previous agent process began continues with its remaining grace.
        let left = progress.force_at_ms.saturating_sub(watchdog::now(&spec));
        let left = Duration::from_millis(left).min(NEVER);
        let cx = Arc::new(cx);
        Self {
            force_at: (progress.stop_ms != 0).then(|| Instant::now() + left),
            is_ready: progress.opened_ms != 0,
            is_late: false,
            stage: "start the containers".into(),
            state: RunState::new(Arc::clone(&cx), spec, progress),
            cx,
        }
    }

    pub(super) fn force_at(&self) -> Option<Instant> {
        self.force_at
    }

    pub(super) fn is_late(&self) -> bool {
        self.is_late
    }

    pub(super) fn stage(&self) -> &Stage {
        &self.stage
    }

    pub(super) fn set_stage(&mut self, stage: Stage) {
        self.stage = stage;
    }

    /// Reports the run as prepared, which ends the launch timeout, and waits until it may start.
    pub(super) async fn pass_gate(&mut self) -> Result<(), Halt> {
        self.is_ready = true;
        let (shared, run, pid) = (&self.cx.shared, self.cx.name.clone(), 0);
        shared.emit(RuntimeEvent::Prepared { run, pid }).await;
        if self.state.progress().opened_ms == 0 && self.state.spec().go_at_once {
            self.state.record_open(BTreeMap::new()).await;
        }
        while self.state.progress().opened_ms == 0 {
            let (mailbox, deadline) = (Arc::clone(&self.cx.mailbox), self.next_deadline());
            tokio::select! {
                () = mailbox.changed() => self.handle_requests().await,
                () = sleep_until(deadline) => self.check_deadlines().await,
            }
            if self.force_at.is_some() {
                return Err(None);
            }
        }
        Ok(())
    }

    /// See [`Shared::blocking`](super::runtime::Shared::blocking).
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.cx.shared.blocking(work).await
    }

    /// Awaits `work` while handling requests and deadlines. Halts once the run is stopping.
    pub(super) async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Halt> {
        let mailbox = Arc::clone(&self.cx.mailbox);
        tokio::pin!(work);
        while self.force_at.is_none() {
            let deadline = self.next_deadline();
            tokio::select! {
                done = &mut work => return Ok(done),
                () = mailbox.changed() => self.handle_requests().await,
                () = sleep_until(deadline) => self.check_deadlines().await,
            }
        }
        Err(None)
    }

    /// Makes a mutating call. A stop waits for it for a while, so that cleanup sees what it made.
    pub(super) async fn mutate<T: Send + 'static>(
        &mut self,
        call: impl Future<Output = Result<T, CriError>> + Send + 'static,
    ) -> Result<Result<T, CriError>, Halt> {
        let mut call = mete_client::spawn(call);
        let (cx, is_ready) = (Arc::clone(&self.cx), self.is_ready);
        // Later calls open the mounts that a user has chosen, and so say little about the node.
        let report = async move {
            if !is_ready {
                let step = "the container runtime creates its sandbox";
                cx.shared.emit(hang::event(cx.name.clone(), step)).await;
            }
        };
        match self.interruptible(hang::watch(&mut call, report)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_stopping)) => Err(None),
            Err(halt) => {
                let _timed_out = timeout(CALL_TIMEOUT, call).await;
                Err(halt)
            }
        }
    }

    /// Repeats an idempotent call until the runtime answers.
    pub(super) async fn retry_call<T, F: Future<Output = Result<T, CriError>>>(
        &mut self,
        call: impl Fn(Arc<RunContext>) -> F,
    ) -> Result<Result<T, CriError>, Halt> {
        loop {
            match self.interruptible(call(Arc::clone(&self.cx))).await? {
                Err(failed) if failed.is_unavailable() => {
                    self.interruptible(sleep(RETRY_INTERVAL)).await?
                }
                answer => return Ok(answer),
            }
        }
    }

    /// Like [`Self::retry_call`], but an error fails the current stage.
    pub(super) async fn query<T, F: Future<Output = Result<T, CriError>>>(
        &mut self,
        call: impl Fn(Arc<RunContext>) -> F,
    ) -> Result<T, Halt> {
        self.retry_call(call)
            .await?
            .map_err(|failed| self.failed(&failed))
    }

    /// Handles the pending start, signal and stop requests.
    pub(super) async fn handle_requests(&mut self) {
        let orders = self.cx.mailbox.take();
        if let Some(environment) = orders.go
            && self.state.progress().opened_ms == 0
        {
            self.state.record_open(environment).await;
        }
        for signal in orders.signals {
            self.signal_task(signal).await;
        }
        if let Some(stop) = orders.stop {
            self.stop(Duration::from_millis(stop.grace_ms)).await;
        }
    }

    /// Stops the run if the node has begun to shut down, so that no container restarts.
    pub(super) async fn halt_on_shutdown(&mut self) -> Result<(), Halt> {
        if self.cx.record.shutdown().is_none() {
            return Ok(());
        }
        self.stop(Duration::from_millis(self.state.spec().kill_grace_ms))
            .await;
        Err(None)
    }

    /// A later stop may shorten the grace, never lengthen it.
    async fn stop(&mut self, grace: Duration) {
        let grace = grace.min(NEVER);
        let force_at = Instant::now() + grace;
        let is_first = self.force_at.is_none();
        if self.force_at.is_some_and(|earlier| earlier <= force_at) {
            return;
        }
        self.force_at = Some(force_at);
        let now = watchdog::now(self.state.spec());
        let force_at_ms = now.saturating_add(u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
        self.state.mark_stop(now, force_at_ms);
        if is_first {
            self.cx.shared.guard_stops().await;
        }
        self.state.save().await;
        if is_first {
            let run = self.cx.name.clone();
            let stopping = RuntimeEvent::Stopping { run, force_at_ms };
            self.cx.shared.emit(stopping).await;
        }
    }

    /// The launch timeout, time limit and `stop_if_silent` deadline, by [`watchdog::now`].
    fn deadlines(&self) -> [Option<u64>; 3] {
        let ready = (!self.is_ready).then_some(self.state.spec().ready_by_ms);
        let contact = Some(&self.cx.shared.contact);
        let [limit, silent] =
            watchdog::deadlines(self.state.spec(), self.state.progress(), contact);
        [ready, limit, silent]
    }

    fn next_deadline(&self) -> Instant {
        let next = self.deadlines().into_iter().flatten().min();
        let left = next.map_or(NEVER, |at| {
            Duration::from_millis(at.saturating_sub(watchdog::now(self.state.spec())))
        });
        Instant::now() + left.min(NEVER)
    }

    async fn check_deadlines(&mut self) {
        let now = watchdog::now(self.state.spec());
        let [ready, limit, silent] = self
            .deadlines()
            .map(|end| end.is_some_and(|end| end <= now));
        if ready {
            self.is_late = true;
            self.stop(Duration::ZERO).await;
        } else if limit {
            self.state.mark_expired(true);
            let grace = self.state.spec().kill_grace_ms;
            self.stop(Duration::from_millis(grace)).await;
        } else if silent {
            self.state.mark_expired(false);
            let grace = watchdog::silent_grace(self.state.spec());
            self.stop(Duration::from_millis(grace)).await;
        }
    }

    /// A container's status. Retries every error, but halts the run if the container is gone.
    pub(super) async fn status(&mut self, id: &str) -> Result<ContainerStatus, Halt> {
        let mut backoff = Backoff::new(RETRY_INTERVAL, CALL_TIMEOUT);
        loop {
            let status = self.retry_call(|cx| async move { cx.client.status(id).await });
            match status.await? {
                Ok(status) => return Ok(status),
                Err(CriError::NotFound(_)) => return Err(None),
                Err(CriError::Refused(why) | CriError::Unavailable(why)) => {
                    let pause = backoff.next_delay();
                    if pause == RETRY_INTERVAL {
                        tracing::warn!(run = %self.cx.name, why, "retrying a failed status call");
                    }
                    self.interruptible(sleep(pause)).await?;
                }
            }
        }
    }

    /// Whether a container has exited. The polled list is confirmed with a status call.
    pub(super) async fn has_ended(&mut self, id: &str) -> Result<bool, Halt> {
        let listed = self.cx.shared.listings.borrow().get(id).copied();
        if listed == Some(ContainerState::ContainerRunning) {
            return Ok(false);
        }
        let state = self.status(id).await?.state();
        if state != ContainerState::ContainerUnknown {
            return Ok(state == ContainerState::ContainerExited);
        }
        // The runtime has lost the container and will report nothing more.
        let processes = self.state.processes_of(id);
        let left = self.blocking(move || processes.pids()).await;
        Ok(left.is_some_and(|left| left.is_empty()))
    }

    /// Turns a runtime error into a failure of the current stage.
    pub(super) fn failed(&self, failed: &CriError) -> Halt {
        Some(Ending::PrepareFailed {
            stage: self.stage.clone(),
            text: failed.to_string(),
        })
    }

    /// The secrets and projected files from the framework, if they have arrived.
    pub(super) async fn supplies(&self) -> Result<Option<SupplyRequest>, Halt> {
        let record = self.cx.record.clone();
        let read = self.blocking(move || record.supplies()).await;
        let read = read.ok_or(None)?;
        Ok(read.map_err(at("read the secrets sent by the framework"))?)
    }

    /// Sends a signal to the main process of the task.
    async fn signal_task(&self, signal: u32) {
        let task = self.state.spec().containers.first();
        let created = task.and_then(|task| self.state.latest_attempt(&task.name));
        let signal = i32::try_from(signal).ok().and_then(Signal::from_named_raw);
        if let (Some(created), Some(signal)) = (created, signal) {
            let processes = self.state.processes_of(&created.id);
            self.blocking(move || processes.signal(signal)).await;
        }
    }
}
