//! Drives one run from launch to end, as one async task.
//!
//! Each step checks what already exists, so a run adopted from a previous agent process takes the
//! same path as a new one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::ContainerGroup;
use mete_proto::convert::{At, Faults, read_group};
use mete_proto::internal::v1::{ContainerProgress, ContainerRun};
use mete_proto::types::v1::ContainerState;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::PodSandboxConfig;
use super::client::{Client, CriError};
use super::containers::RestartStates;
use super::images::BackgroundPull;
use super::listing::Listing;
use super::probes::{ProbeResults, ProbeTasks};
use super::processes::{HeldProcess, Processes};
use super::record::{Record, nest};
use super::runtime::Shared;
use super::start;
use super::volumes::Volumes;
use super::watchdog;
use crate::isolate::PodCgroup;
use crate::runtime::mailbox::Mailbox;
use crate::runtime::{Ended, Ending, FoundState, Launch, RunName, RuntimeEvent};

/// A year: no deadline.
const NEVER: Duration = Duration::from_secs(366 * 86_400);
/// How long a call in flight may take to return once the run is stopping.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval while the runtime is unavailable.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Why a run cannot continue. `None` means that it was stopped or its task exited, and the
/// containers' statuses decide the outcome.
pub(super) type Halt = Option<Ending>;

/// One run's task.
pub(super) struct Run {
    pub(super) shared: Arc<Shared>,
    pub(super) client: Client,
    pub(super) desk: Arc<Mailbox>,
    pub(super) name: RunName,
    pub(super) record: Record,
    pub(super) asked: ContainerRun,
    pub(super) sandbox: PodSandboxConfig,
    pub(super) nest: PodCgroup,
    pub(super) progress: ContainerProgress,
    /// The ids of images by their names.
    pub(super) images: BTreeMap<String, String>,
    /// Images that are being fetched beside everything else, by name.
    pub(super) fetching: BTreeMap<String, BackgroundPull>,
    /// When all that is left is ended by force; set with the first stop.
    pub(super) force_at: Option<Instant>,
    /// The gate was reached.
    pub(super) is_ready: bool,
    /// It was not reached in time.
    pub(super) is_late: bool,
    /// What is under way, for people.
    pub(super) stage: String,
    /// The main process of each container that runs: it may end while the runtime is away.
    pub(super) held: BTreeMap<String, HeldProcess>,
    /// As it was asked for; with no containers for a run that an earlier release began.
    pub(super) group: ContainerGroup,
    /// The run's reference, for those who are told of its containers.
    pub(super) reference: Arc<[u8]>,
    pub(super) files: Volumes,
    /// How each container is, by name.
    pub(super) states: BTreeMap<String, ContainerState>,
    pub(super) lives: RestartStates,
    pub(super) probing: BTreeMap<String, ProbeTasks>,
    pub(super) findings: Arc<ProbeResults>,
    pub(super) awaits_supplies: bool,
    /// The list of containers that was looked at last.
    pub(super) listings: watch::Receiver<Listing>,
    /// When the logs are looked at again.
    pub(super) logs_at: Instant,
    pub(super) has_told_start: bool,
    pub(super) stalled: Option<super::resize::Stalled>,
}

/// Runs a new launch to its end.
pub(super) async fn launched(shared: Arc<Shared>, desk: Arc<Mailbox>, launch: Launch) {
    let run = launch.run.clone();
    let work = {
        let shared = Arc::clone(&shared);
        move || start::begin(&shared, &launch)
    };
    let ended = match shared.blocking(work).await {
        Some(Ok(())) => return adopted(shared, desk, run).await,
        Some(Err(ending)) => Ended::bare(ending),
        None => Ended::bare(Ending::NeverStarted),
    };
    over(&shared, &desk, run, ended).await;
}

/// Runs a recorded run to its end, whichever agent process launched it.
pub(super) async fn adopted(shared: Arc<Shared>, desk: Arc<Mailbox>, run: RunName) {
    let record = shared.record(&run);
    let work = {
        let (record, run, boot) = (record.clone(), run.clone(), shared.boot_id.clone());
        let inside = Arc::clone(&shared);
        move || {
            let state = record.inspect(run, &boot).state;
            let (asked, progress) = (record.asked(), record.progress());
            if let (FoundState::Alive, Ok(asked)) = (&state, &asked)
                && let Err(error) = inside.guard_deadlines(asked)
            {
                tracing::warn!(%error, "no watchdog: time limits need a running agent");
            }
            if let (FoundState::Alive, Ok(asked), Ok(progress)) = (&state, &asked, &progress) {
                let nest = nest(asked).0;
                for begun in &progress.begun {
                    // The exec sessions of the previous agent process have lost their clients.
                    Processes::of(&nest, &begun.id, shares_processes(asked)).end_commands();
                }
            }
            (state, asked, progress)
        }
    };
    let ended = match shared.blocking(work).await {
        Some((FoundState::Alive, Ok(asked), Ok(progress))) => {
            let begun = Run::new(&shared, Arc::clone(&desk), run.clone(), (asked, progress));
            match begun {
                Some(run) => Box::pin(run.live()).await,
                None => Ended::bare(Ending::Unknown),
            }
        }
        Some((FoundState::Ended(ended), ..)) => ended,
        Some((FoundState::Lost(ending), ..)) => Ended::bare(ending),
        Some((FoundState::NeverStarted, ..)) => Ended::bare(Ending::NeverStarted),
        Some((FoundState::Alive, ..)) | None => Ended::bare(Ending::Unknown),
    };
    over(&shared, &desk, run, ended).await;
}

async fn over(shared: &Arc<Shared>, desk: &Mailbox, run: RunName, ended: Ended) {
    shared.drivers.release(run.as_str()).await;
    shared.desks.leave(&run);
    let told = RuntimeEvent::Ended {
        run: run.clone(),
        ended,
    };
    shared.tell(told).await;
    if desk.is_forgotten() {
        let inside = Arc::clone(shared);
        shared.blocking(move || inside.forget(&run)).await;
    }
}

/// Whether the containers share a PID namespace with each other or with the node.
pub(super) fn shares_processes(asked: &ContainerRun) -> bool {
    let shared = asked.group.as_ref().and_then(|group| group.shared.as_ref());
    shared.is_some_and(|shared| shared.node_processes || shared.group_processes)
}

impl Run {
    fn new(
        shared: &Arc<Shared>,
        desk: Arc<Mailbox>,
        name: RunName,
        (asked, progress): (ContainerRun, ContainerProgress),
    ) -> Option<Self> {
        let mut sandbox = PodSandboxConfig::decode(asked.sandbox.clone()).ok()?;
        sandbox.linux.get_or_insert_default().cgroup_parent = asked.cgroup_parent.clone();
        let group = asked.group.clone().unwrap_or_default();
        // It was validated before it was recorded. Records of older releases have no group.
        let group = read_group(group, At::root("group"), &mut Faults::new()).unwrap_or_default();
        // A stop that an earlier agent process was asked for is under way.
        let left =
            Duration::from_millis(progress.force_at_ms.saturating_sub(watchdog::now(&asked)));
        let force_at = (progress.stop_ms != 0).then(|| Instant::now() + left.min(NEVER));
        Some(Self {
            client: shared.client.clone()?,
            record: shared.record(&name),
            nest: nest(&asked).0,
            is_ready: progress.opened_ms != 0,
            is_late: false,
            images: BTreeMap::new(),
            fetching: BTreeMap::new(),
            stage: String::new(),
            held: BTreeMap::new(),
            reference: Arc::from(&*asked.reference),
            files: shared.record(&name).files(&asked),
            states: progress
                .states
                .iter()
                .map(|state| (state.name.clone(), state.clone()))
                .collect(),
            lives: RestartStates::default(),
            probing: BTreeMap::new(),
            findings: Arc::default(),
            awaits_supplies: group.awaits_supplies,
            listings: shared.listings.clone(),
            logs_at: Instant::now(),
            has_told_start: false,
            stalled: None,
            group,
            shared: Arc::clone(shared),
            desk,
            name,
            sandbox,
            asked,
            progress,
            force_at,
        })
    }

    async fn live(mut self) -> Ended {
        self.await_earlier_sandbox().await;
        let halt = self.go().await.err().flatten();
        self.finish(halt).await
    }

    /// Starts and supervises the run until its task exits or it halts.
    async fn go(&mut self) -> Result<(), Halt> {
        if self.force_at.is_some() || self.progress.end.is_some() {
            return Err(None);
        }
        if !self.group.awaits_supplies {
            self.find_images().await?;
        }
        let sandbox = self.make_sandbox().await?;
        self.find_address(&sandbox).await?;
        self.is_ready = true;
        let (run, pid) = (self.name.clone(), 0);
        self.shared.tell(RuntimeEvent::Prepared { run, pid }).await;
        self.pass_gate().await?;
        self.await_supplies().await?;
        self.prepare_claims().await?;
        self.make_files().await?;
        self.run_init_containers(&sandbox).await?;
        self.begin_all(&sandbox).await?;
        self.watch(&sandbox).await
    }

    async fn pass_gate(&mut self) -> Result<(), Halt> {
        if self.progress.opened_ms == 0 && self.asked.go_at_once {
            self.open(BTreeMap::new()).await;
        }
        while self.progress.opened_ms == 0 {
            let (desk, deadline) = (Arc::clone(&self.desk), self.next_deadline());
            tokio::select! {
                () = desk.changed() => self.handle_requests().await,
                () = sleep_until(deadline) => self.check_deadlines().await,
            }
            if self.force_at.is_some() {
                return Err(None);
            }
        }
        Ok(())
    }

    async fn open(&mut self, environment: BTreeMap<String, String>) {
        self.progress.opened_ms = watchdog::now(&self.asked);
        self.progress.environment = environment;
        self.save().await;
    }

    /// Writes the progress record; returns whether that succeeded. The next save repairs a failure.
    pub(super) async fn save(&self) -> bool {
        let (record, mut progress) = (self.record.clone(), self.progress.clone());
        progress.states = self.states.values().cloned().collect();
        let written = self
            .shared
            .blocking(move || record.write_progress(&progress))
            .await;
        match written {
            Some(Ok(())) => true,
            Some(Err(error)) => {
                tracing::warn!(run = %self.name, %error, "cannot record the run's progress");
                false
            }
            None => false,
        }
    }

    /// Awaits `work` while handling requests and deadlines. Halts once the run is stopping.
    pub(super) async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Halt> {
        let desk = Arc::clone(&self.desk);
        tokio::pin!(work);
        while self.force_at.is_none() {
            let deadline = self.next_deadline();
            tokio::select! {
                done = &mut work => return Ok(done),
                () = desk.changed() => self.handle_requests().await,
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
        let mut call = tokio::spawn(call);
        match self.interruptible(&mut call).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_going_down)) => Err(None),
            Err(halt) => {
                let _given_up = timeout(CALL_TIMEOUT, call).await;
                Err(halt)
            }
        }
    }

    /// Repeats an idempotent call until the runtime answers.
    pub(super) async fn ask<T, F: Future<Output = Result<T, CriError>>>(
        &mut self,
        call: impl Fn(Client) -> F,
    ) -> Result<Result<T, CriError>, Halt> {
        loop {
            match self.interruptible(call(self.client.clone())).await? {
                Err(failed) if failed.is_unavailable() => {
                    self.interruptible(sleep(RETRY_INTERVAL)).await?
                }
                answer => return Ok(answer),
            }
        }
    }

    /// Handles the pending start, signal and stop requests.
    pub(super) async fn handle_requests(&mut self) {
        let orders = self.desk.take();
        if let Some(environment) = orders.go
            && self.progress.opened_ms == 0
        {
            self.open(environment).await;
        }
        for signal in orders.signals {
            self.signal_task(signal).await;
        }
        if let Some(stop) = orders.stop {
            self.stop(Duration::from_millis(stop.grace_ms)).await;
        }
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
        let now = watchdog::now(&self.asked);
        let force_at_ms = now.saturating_add(u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
        self.progress.force_at_ms = force_at_ms;
        if is_first {
            self.progress.stop_ms = now;
            self.shared.guard_stops().await;
        }
        self.save().await;
        if is_first {
            let run = self.name.clone();
            let stopping = RuntimeEvent::Stopping { run, force_at_ms };
            self.shared.tell(stopping).await;
        }
    }

    /// The launch timeout, time limit and `stop_if_silent` deadline, by [`watchdog::now`].
    fn deadlines(&self) -> [Option<u64>; 3] {
        let ready = (!self.is_ready).then_some(self.asked.ready_by_ms);
        let contact = Some(&self.shared.contact);
        let [limit, silent] = watchdog::deadlines(&self.asked, &self.progress, contact);
        [ready, limit, silent]
    }

    fn next_deadline(&self) -> Instant {
        let next = self.deadlines().into_iter().flatten().min();
        let left = next.map_or(NEVER, |at| {
            Duration::from_millis(at.saturating_sub(watchdog::now(&self.asked)))
        });
        Instant::now() + left.min(NEVER)
    }

    async fn check_deadlines(&mut self) {
        let now = watchdog::now(&self.asked);
        let [ready, limit, silent] = self
            .deadlines()
            .map(|end| end.is_some_and(|end| end <= now));
        if ready {
            self.is_late = true;
            self.stop(Duration::ZERO).await;
        } else if limit {
            self.progress.time_limit = true;
            let grace = self.asked.kill_grace_ms;
            self.stop(Duration::from_millis(grace)).await;
        } else if silent {
            self.progress.out_of_contact = true;
            let grace = watchdog::silent_grace(&self.asked);
            self.stop(Duration::from_millis(grace)).await;
        }
    }
}
