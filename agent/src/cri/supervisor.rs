//! Drives one run from launch to end, as one async task: creates the sandbox, runs the init
//! containers in order, starts the main containers, and reconciles all of them whenever something
//! may have changed. [`Supervisor`] composes the parts.
//!
//! Each step checks what already exists, so a run adopted from a previous agent process takes the
//! same path as a new one.

use std::sync::Arc;
use std::time::Duration;

use mete_model::container::GroupEnd;
use mete_proto::internal::v1::ContainerStep;
use tokio::sync::watch;
use tokio::time::Instant;

use super::containers::{Containers, Phase};
use super::context::RunContext;
use super::finish::finish;
use super::listing::Listing;
use super::logs::trim_logs;
use super::plan::is_sidecar;
use super::processes::Processes;
use super::record::{pod_cgroup, shares_processes};
use super::resize::Resizer;
use super::run::{Halt, Run};
use super::runtime::Shared;
use super::state::OOM_KILLED;
use super::{dra, prepare, start};
use crate::runtime::mailbox::Mailbox;
use crate::runtime::{Ended, Ending, FoundState, Launch, RunName, RuntimeEvent, hang};

/// Interval between checks of log sizes, memory usage and device health.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a new launch to its end.
pub(super) async fn launched(shared: Arc<Shared>, mailbox: Arc<Mailbox>, launch: Launch) {
    let run = launch.run.clone();
    let work = {
        let shared = Arc::clone(&shared);
        move || start::begin(&shared, &launch)
    };
    let report = shared.emit(hang::event(run.clone(), hang::CREATING_FILES));
    let ended = match hang::watch(shared.blocking(work), report).await {
        Some(Ok(())) => return adopted(shared, mailbox, run).await,
        Some(Err(ending)) => Ended::bare(ending),
        None => Ended::bare(Ending::NeverStarted),
    };
    report_end(&shared, &mailbox, run, ended).await;
}

/// Runs a recorded run to its end, whichever agent process launched it.
pub(super) async fn adopted(shared: Arc<Shared>, mailbox: Arc<Mailbox>, run: RunName) {
    let record = shared.record(&run);
    let work = {
        let (record, run, boot) = (record.clone(), run.clone(), shared.boot_id.clone());
        let inside = Arc::clone(&shared);
        move || {
            let state = record.inspect(run, &boot).state;
            let (spec, progress) = (record.spec(), record.progress());
            if state == FoundState::Alive
                && let Err(error) = inside.start_watchdog()
            {
                tracing::warn!(%error, "cannot start the watchdog: time limits are not enforced while the agent is down");
            }
            if let (FoundState::Alive, Ok(spec), Ok(progress)) = (&state, &spec, &progress) {
                let pod_cgroup = pod_cgroup(spec).0;
                for created in &progress.begun {
                    // The exec sessions of the previous agent process have lost their clients.
                    Processes::of(&pod_cgroup, &created.id, shares_processes(spec)).end_commands();
                }
            }
            (state, spec, progress)
        }
    };
    let ended = match shared.blocking(work).await {
        Some((FoundState::Alive, Ok(spec), Ok(progress))) => {
            match RunContext::new(&shared, &mailbox, &run, &spec) {
                Some(cx) => Box::pin(supervise(Run::new(cx, spec, progress))).await,
                None => Ended::bare(Ending::Unknown),
            }
        }
        Some((FoundState::Ended(ended), ..)) => ended,
        Some((FoundState::Lost(ending), ..)) => Ended::bare(ending),
        Some((FoundState::NeverStarted, ..)) => Ended::bare(Ending::NeverStarted),
        Some((FoundState::Alive, ..)) | None => Ended::bare(Ending::Unknown),
    };
    report_end(&shared, &mailbox, run, ended).await;
}

async fn report_end(shared: &Arc<Shared>, mailbox: &Mailbox, run: RunName, ended: Ended) {
    shared.drivers.release(run.as_str()).await;
    shared.mailboxes.remove(&run);
    let event = RuntimeEvent::Ended {
        run: run.clone(),
        ended,
    };
    shared.emit(event).await;
    if mailbox.is_forgotten() {
        let inside = Arc::clone(shared);
        shared.blocking(move || inside.forget(&run)).await;
    }
}

/// The parts of one run.
struct Supervisor {
    run: Run,
    containers: Containers,
    resizer: Resizer,
    /// The container list as of the last reconcile.
    listings: watch::Receiver<Listing>,
    /// When to check the logs again.
    logs_at: Instant,
    has_reported_start: bool,
}

/// Drives a run through all its steps and returns how it ended.
async fn supervise(run: Run) -> Ended {
    let mut supervisor = Supervisor {
        containers: Containers::default(),
        resizer: Resizer::default(),
        listings: run.cx.shared.listings.clone(),
        logs_at: Instant::now(),
        has_reported_start: false,
        run,
    };
    start::await_earlier_sandbox(&supervisor.run).await;
    let halt = supervisor.go().await.err().flatten();
    supervisor.containers.stop_probes();
    finish(&mut supervisor.run, halt).await
}

impl Supervisor {
    /// Starts and supervises the run until its task exits or it halts.
    async fn go(&mut self) -> Result<(), Halt> {
        let (run, containers) = (&mut self.run, &mut self.containers);
        if run.force_at().is_some() || run.state.progress().end.is_some() {
            return Err(None);
        }
        run.halt_on_shutdown().await?;
        let awaits_supplies = run.state.group().awaits_supplies;
        if !awaits_supplies {
            containers.resolve_images(run).await?;
        }
        let sandbox = start::make_sandbox(run).await?;
        prepare::find_address(run, &sandbox).await?;
        run.pass_gate().await?;
        if awaits_supplies {
            prepare::await_supplies(run).await?;
            containers.reload(run).await;
            // Not earlier, because the supplies hold the registry logins.
            containers.resolve_images(run).await?;
        }
        dra::prepare_claims(run).await?;
        prepare::make_files(run).await?;
        // The first sample subscribes to OOM events, and a container may run long before the
        // runtime reports its start.
        run.state.sample_memory().await;
        self.run_init_containers(&sandbox).await?;
        self.start_all(&sandbox).await?;
        self.watch(&sandbox).await
    }

    async fn reconcile(&mut self, sandbox: &str, step: &ContainerStep) -> Result<Phase, Halt> {
        self.containers
            .reconcile(&mut self.run, sandbox, step)
            .await
    }

    /// Runs the init containers in order: each until it exits with 0, a sidecar until it started.
    async fn run_init_containers(&mut self, sandbox: &str) -> Result<(), Halt> {
        let is_past = |step: &ContainerStep| self.run.state.latest_attempt(&step.name).is_some();
        if self.run.state.spec().containers.iter().any(is_past) {
            return Ok(());
        }
        let steps = self.run.state.spec().init.clone();
        for (index, step) in steps.iter().enumerate() {
            loop {
                self.listings.mark_unchanged();
                self.containers.apply_probe_results(&mut self.run).await?;
                for sidecar in steps.iter().take(index).filter(|step| is_sidecar(step)) {
                    self.reconcile(sandbox, sidecar).await?;
                }
                match self.reconcile(sandbox, step).await? {
                    Phase::Exited(0) => break,
                    Phase::Exited(code) => return Err(Some(self.step_failed(&step.name, code))),
                    Phase::Running if is_sidecar(step) => break,
                    Phase::Waiting | Phase::Starting | Phase::Running => {
                        self.wait_for_change().await?
                    }
                }
            }
        }
        Ok(())
    }

    fn step_failed(&self, name: &str, code: i32) -> Ending {
        let for_memory = self.run.state.of(name).reason == OOM_KILLED;
        let why = if for_memory { ", out of memory" } else { "" };
        Ending::ExecFailed {
            stage: format!("init container {name}").into(),
            errno: 0,
            text: format!("exit code {code}{why}"),
        }
    }

    /// Starts the main containers in order.
    async fn start_all(&mut self, sandbox: &str) -> Result<(), Halt> {
        for step in self.run.state.spec().containers.clone() {
            self.reconcile(sandbox, &step).await?;
            self.report_started().await;
        }
        Ok(())
    }

    /// Reports once that the task runs, as soon as any main container was created.
    async fn report_started(&mut self) {
        let mut all = self.run.state.spec().containers.iter();
        if self.has_reported_start
            || !all.any(|step| self.run.state.latest_attempt(&step.name).is_some())
        {
            return;
        }
        self.has_reported_start = true;
        self.run.state.memory.begin();
        let at_ms = self.run.state.record_started().await;
        let (shared, run) = (&self.run.cx.shared, self.run.cx.name.clone());
        shared.emit(RuntimeEvent::Started { run, at_ms }).await;
    }

    /// Returns when the group has ended.
    async fn watch(&mut self, sandbox: &str) -> Result<(), Halt> {
        loop {
            self.listings.mark_unchanged();
            self.containers.apply_probe_results(&mut self.run).await?;
            Box::pin(self.resizer.reconcile(&mut self.run, &mut self.containers)).await?;
            if self.reconcile_all(sandbox).await? {
                return Ok(());
            }
            self.report_started().await;
            self.wait_for_change().await?;
        }
    }

    /// Reconciles every container. Returns whether the run has ended: with its first container or,
    /// for a pod, with the last.
    async fn reconcile_all(&mut self, sandbox: &str) -> Result<bool, Halt> {
        let ends_with_first = self.run.state.group().end == GroupEnd::First;
        let mut are_over = true;
        for (index, step) in self.run.state.spec().containers.clone().iter().enumerate() {
            let is_over = matches!(self.reconcile(sandbox, step).await?, Phase::Exited(_));
            if ends_with_first && index == 0 && is_over {
                return Ok(true);
            }
            are_over &= is_over;
        }
        if are_over && !ends_with_first {
            return Ok(true);
        }
        let init = self.run.state.spec().init.clone();
        for step in init.iter().filter(|step| is_sidecar(step)) {
            self.reconcile(sandbox, step).await?;
        }
        self.containers
            .reconcile_ephemeral(&mut self.run, sandbox)
            .await?;
        Ok(false)
    }

    /// Waits until something may have changed, and samples memory and trims logs meanwhile.
    async fn wait_for_change(&mut self) -> Result<(), Halt> {
        if self.run.state.memory.due <= Instant::now().into_std() {
            self.run.state.sample_memory().await;
        }
        if self.logs_at <= Instant::now() {
            trim_logs(&self.run).await;
            self.run.state.publish_deadline().await;
            // The health of DRA devices may have changed.
            if self.run.cx.shared.drivers.serves(self.run.cx.name.as_str()) {
                self.run.state.publish();
            }
            self.logs_at = Instant::now() + LOG_CHECK_INTERVAL;
        }
        // A clone also sees changes since the last reconcile began.
        let mut listings = self.listings.clone();
        let sample_at = Instant::from_std(self.run.state.memory.due);
        let changed = self.containers.changed(self.logs_at.min(sample_at));
        let mailbox = Arc::clone(&self.run.cx.mailbox);
        let woken = self.run.interruptible(async move {
            tokio::select! {
                // The sender lives as long as the agent.
                _ = listings.changed() => false,
                () = changed => false,
                () = mailbox.supplied() => true,
            }
        });
        if woken.await? {
            self.containers.reload(&mut self.run).await;
        }
        self.run.halt_on_shutdown().await
    }
}
