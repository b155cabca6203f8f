//! Manages the devices of each run: allocates them before the launch, reports failures, and cleans
//! them up before the end is reported. A run's user is looked up in the same step, because that can
//! be slow too and must not block the event loop.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mete_model::task::LAUNCH_TIMEOUT;
use mete_model::task::{ExecFailure, GpuUsage};
use mete_model::{Code, DeviceId, DeviceShare, GrantId, Span};
use mete_proto::internal::v1::CheckpointDevices;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{Instant, timeout_at};

use super::admission::{Policy, RunAs};
use super::instance;
use super::node_groups::{Membership, NodeGroups};
use super::store::SharedStore;
use crate::api::{podlogs, podresources};
use crate::checkpoint::Entry;
use crate::checkpoint::records::{Folded, allocations_entry};
use crate::config::Config;
use crate::core::{Ending, Event, Found, KillTask, RunEnd, RunKey, StartTask};
use crate::cri::CriRuntime;
use crate::device::gpu::{Hold, Locks};
use crate::device::sharing::PodRun;
use crate::device::{self, Devices, Edits, Listed, NotReady, Plugins};
use crate::discover::part::Part;
use crate::driver::Query;
use crate::kubelet::{Pairing, Share};
use crate::link::GpuChannel;
use crate::runtime::{hang, user};

const QUEUE: usize = 64;
/// The minimum and maximum interval between device list updates. Each update rescinds the node's
/// offers, and a plugin may flap.
const UPDATE_INTERVAL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

#[derive(Debug)]
pub(super) enum DeviceEvent {
    /// An event for the core.
    Core(Event),
    /// Allocation has finished, with the run's user and edits or the reason why it cannot start.
    Allocated(Box<StartTask>, Result<(RunAs, Edits), Ending>),
    /// The name service has not answered for this run. It may still do so.
    LookupHangs(RunKey),
    /// The current device list.
    Listed(Vec<Listed>),
}

#[derive(Debug)]
pub(super) struct RunDevices {
    devices: Devices,
    store: SharedStore,
    /// Set in a secure cluster.
    policy: Option<Arc<Policy>>,
    /// The devices of live runs.
    held: BTreeMap<RunKey, Arc<Hold>>,
    /// The devices that suspended runs have lent.
    lent: BTreeMap<RunKey, Arc<Hold>>,
    groups: NodeGroups,
    pub(super) gpu_channel: GpuChannel,
    /// The runs that end when any of their devices fails.
    end_with_device: BTreeSet<RunKey>,
    /// The failed devices that were reported to the core.
    failed: BTreeMap<RunKey, Vec<DeviceId>>,
    /// Runs whose allocation is in progress. The grant tells a run from an earlier one of its name.
    allocating: BTreeMap<RunKey, (GrantId, AbortHandle)>,
    /// Devices whose clean-up is in progress. No run starts with them until it is done.
    cleaned: watch::Sender<BTreeSet<DeviceId>>,
    /// Events that [`RunDevices::next`] returns before anything else.
    pending: VecDeque<Event>,
    to_loop: mpsc::Sender<DeviceEvent>,
    updates: mpsc::Receiver<DeviceEvent>,
}

impl RunDevices {
    /// The `found` runs keep their devices without a new allocation.
    pub(super) fn new(
        devices: Devices,
        store: SharedStore,
        (home, found): (&Path, &[Found]),
        policy: Option<Policy>,
    ) -> Self {
        let (to_loop, updates) = mpsc::channel(QUEUE);
        let mut run_devices = Self {
            devices,
            store,
            policy: policy.map(Arc::new),
            held: BTreeMap::new(),
            lent: BTreeMap::new(),
            groups: NodeGroups::recover(home, found),
            gpu_channel: GpuChannel::default(),
            end_with_device: BTreeSet::new(),
            failed: BTreeMap::new(),
            allocating: BTreeMap::new(),
            cleaned: watch::Sender::default(),
            pending: VecDeque::new(),
            to_loop,
            updates,
        };
        let starts = found.iter().filter_map(|found| found.start.as_ref());
        for start in starts {
            run_devices.note_pod(start);
            if let Some(hold) = run_devices.holds(start) {
                run_devices.devices.adopt(&hold);
            }
        }
        if let Some(sharing) = run_devices.devices.sharing() {
            // The first device list must already leave out what pods hold.
            let _logged_later = sharing.sync_blocking();
        }
        run_devices
    }

    pub(super) fn devices(&self) -> &Devices {
        &self.devices
    }

    pub(super) fn store(&self) -> SharedStore {
        self.store.clone()
    }

    /// Serves device plugins in `directory`, the pod resources API and the pod log links, and
    /// reports device changes to the loop. Once the agent is paired with a kubelet, it leaves those
    /// to the kubelet and shares the devices with it. Never completes.
    pub(super) fn serve(
        &self,
        directory: Option<PathBuf>,
        home: &Path,
        query_sender: mpsc::Sender<Query>,
        containers: CriRuntime,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let (devices, store) = (self.devices.clone(), self.store.clone());
        let (home, gpu_channel) = (home.to_owned(), self.gpu_channel.clone());
        let reporting = report_changes(devices.clone(), store, self.to_loop.clone());
        let idle = report_idle_gpus(
            devices.clone(),
            self.gpu_channel.clone(),
            self.to_loop.clone(),
        );
        Box::pin(async move {
            // Also without a plugin directory, so that runs waiting for a driver get an error.
            let drivers = devices.drivers().serve();
            let always = async {
                tokio::join!(
                    reporting,
                    idle,
                    drivers,
                    devices.watch_parts(),
                    devices.watch_gpus(gpu_channel)
                )
            };
            let standalone = async {
                let directory = directory?;
                let logs = if directory == Path::new(device::DEFAULT_DIRECTORY) {
                    "/var/log".into()
                } else {
                    directory.with_file_name("log")
                };
                let logs = podlogs::keep(logs, home, containers.status_cache());
                let socket = directory.with_file_name("pod-resources");
                let resources = podresources::serve_or_log(
                    socket.join("kubelet.sock"),
                    query_sender,
                    containers,
                );
                Some(tokio::join!(devices.serve(directory), resources, logs))
            };
            let plugins = async {
                tokio::select! {
                    biased;
                    sharing = devices.paired() => Box::pin(sharing.serve()).await,
                    Some(_) = Box::pin(standalone) => {}
                }
            };
            tokio::join!(always, plugins);
        })
    }

    /// The first run of a kubelet's pod turns on device sharing. One run describes the kubelet's GPUs.
    fn note_pod(&self, start: &StartTask) {
        if mete_proto::kubelet::is_pod(&start.spec) {
            self.devices.want_sharing();
            self.devices
                .set_kubelet_gpus(&start.key, &start.spec.pod.gpus);
        }
    }

    fn holds(&mut self, start: &StartTask) -> Option<Arc<Hold>> {
        let mut shares = start.resources.devices.clone();
        shares.retain(|it| !it.id.is_pod_only());
        if shares.is_empty() {
            return None;
        }
        if start.spec.end_with_device {
            self.end_with_device.insert(start.key.clone());
        }
        let hold = self.devices.new_hold(&start.key, shares);
        if let Some(pod) = PodRun::of(start) {
            hold.pod.get_or_init(|| pod);
        }
        self.held.insert(start.key.clone(), Arc::clone(&hold));
        Some(hold)
    }

    /// Starts measuring a run's GPU usage.
    pub(super) fn started(&self, key: &RunKey) {
        if let Some(hold) = self.held.get(key) {
            hold.start();
        }
    }

    /// Starts looking up a run's user and allocating its devices. A run with neither is returned at
    /// once, unless the cluster is secure.
    pub(super) fn allocate(&mut self, start: StartTask) -> Option<StartTask> {
        self.note_pod(&start);
        let membership = self.groups.join(&start);
        if membership.is_none()
            && start.resources.devices.is_empty()
            && start.spec.user.is_empty()
            && self.policy.is_none()
        {
            return Some(start);
        }
        let hold = self.holds(&start);
        // A device can fail while the launch is on its way here.
        let failures = self.failed();
        self.pending.extend(failures);
        let (devices, store) = (self.devices.clone(), self.store.clone());
        let (key, grant, to_loop) = (start.key.clone(), start.grant, self.to_loop.clone());
        let cleaned = self.cleaned.subscribe();
        let policy = self.policy.clone();
        let task = mete_client::spawn(async move {
            let limit = start.spec.launch_timeout.unwrap_or(LAUNCH_TIMEOUT);
            let until = Instant::now() + Duration::from(limit);
            let allocated = async {
                let report = to_loop.send(DeviceEvent::LookupHangs(start.key.clone()));
                let user = hang::watch(find_user(start.clone(), policy, until), report).await?;
                if let Some(hold) = hold {
                    acquire(&devices, &hold, cleaned, until).await?;
                }
                Ok((
                    user,
                    allocate_devices(&devices, membership, &store, &start, until).await?,
                ))
            }
            .await;
            let update = DeviceEvent::Allocated(Box::new(start), allocated);
            // The agent is shutting down.
            let _gone = to_loop.send(update).await;
        });
        self.allocating.insert(key, (grant, task.abort_handle()));
        None
    }

    pub(super) fn is_allocating(&self, key: &RunKey) -> bool {
        self.allocating.contains_key(key)
    }

    /// Cancels a run's allocation. Returns `false` if none is in progress.
    pub(super) fn cancel(&mut self, key: &RunKey) -> bool {
        let Some((_, task)) = self.allocating.remove(key) else {
            return false;
        };
        task.abort();
        self.held.remove(key);
        self.leave_group(key, None);
        true
    }

    /// Waits for the next event. Cancel-safe.
    pub(super) async fn next(&mut self) -> DeviceEvent {
        if let Some(event) = self.pending.pop_front() {
            return DeviceEvent::Core(event);
        }
        loop {
            let Some(update) = self.updates.recv().await else {
                // `self` owns a sender, so this cannot happen.
                return std::future::pending().await;
            };
            // Ignore the result of a cancelled allocation.
            if let DeviceEvent::Allocated(start, _) = &update {
                let awaited = self.allocating.get(&start.key);
                if awaited.is_none_or(|(grant, _)| *grant != start.grant) {
                    continue;
                }
                self.allocating.remove(&start.key);
            }
            return update;
        }
    }

    /// What a run has used of its GPUs so far.
    pub(super) fn gpu_usage(&self, key: &RunKey) -> Option<GpuUsage> {
        self.held
            .get(key)
            .filter(|it| self.devices.is_acquired(it))?
            .usage()
    }

    /// Returns a run's end event, or defers it until its group has ended and its devices are cleaned up.
    pub(super) fn ended(&mut self, key: RunKey, end: RunEnd) -> Option<Event> {
        if !self.groups.contains(&key) {
            return self.release(key, end);
        }
        self.leave_group(&key, Some(end));
        None
    }

    fn leave_group(&mut self, key: &RunKey, end: Option<RunEnd>) {
        let (kills, ends) = self.groups.leave(key, end);
        self.pending.extend(kills.into_iter().map(Event::Kill));
        for (key, end) in ends {
            let ended = self.release(key, end);
            self.pending.extend(ended);
        }
    }

    fn release(&mut self, key: RunKey, end: RunEnd) -> Option<Event> {
        self.devices.set_kubelet_gpus(&key, &[]);
        // A run that never got its devices must not clean them up under another run.
        let Some(hold) = self
            .held
            .remove(&key)
            .filter(|it| self.devices.is_acquired(it))
        else {
            return Some(Event::Ended { key, end });
        };
        // A pod's devices are cleaned up when the kubelet releases them.
        if let (Some(pod), Some(sharing)) = (hold.pod.get(), self.devices.sharing()) {
            let (uid, to_loop) = (pod.uid.clone(), self.to_loop.clone());
            let devices = self.devices.clone();
            mete_client::spawn(async move {
                sharing.released(&uid).await;
                let shares = hold.shares.clone();
                drop(hold);
                // Another pod with the same claim keeps them, which the masters must know before they are free.
                if devices.any_ungranted(&shares) {
                    let _gone = to_loop.send(DeviceEvent::Listed(devices.list())).await;
                }
                let _gone = to_loop
                    .send(DeviceEvent::Core(Event::Ended { key, end }))
                    .await;
            });
            return None;
        }
        self.clean_up(hold, Event::Ended { key, end })
    }

    /// Lets other runs have the devices of a suspended run, and returns them.
    pub(super) fn lend(&mut self, key: &RunKey) -> Option<Arc<Hold>> {
        let hold = self.held.remove(key)?;
        self.devices.give_up(&hold);
        self.lent.insert(key.clone(), Arc::clone(&hold));
        Some(hold)
    }

    /// Acquires the devices that a run has lent, if any.
    pub(super) fn take_back(
        &mut self,
        start: &StartTask,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        let hold = self.lent.remove(&start.key);
        self.held
            .extend(hold.clone().map(|it| (start.key.clone(), it)));
        let (devices, cleaned) = (self.devices.clone(), self.cleaned.subscribe());
        let until =
            Instant::now() + Duration::from(start.spec.launch_timeout.unwrap_or(LAUNCH_TIMEOUT));
        async move {
            match hold {
                Some(hold) => acquire(&devices, &hold, cleaned, until)
                    .await
                    .map_err(|it| it.to_string()),
                None => Ok(()),
            }
        }
    }

    /// Returns an event, or defers it until the devices that a run has left are cleaned up.
    pub(super) fn clean_up(&self, hold: Arc<Hold>, event: Event) -> Option<Event> {
        let mut shares = hold.shares.clone();
        // A device that others have a share of is in use.
        let is_held = |id: &DeviceId| {
            self.held
                .values()
                .flat_map(|it| &it.shares)
                .any(|share| share.id == *id)
        };
        shares.retain(|share| !is_held(&share.id));
        if !self.devices.cleans_up(&shares) {
            return Some(event);
        }
        let (devices, to_loop) = (self.devices.clone(), self.to_loop.clone());
        let cleaned = self.cleaned.clone();
        let ids: Vec<DeviceId> = shares.iter().map(|share| share.id.clone()).collect();
        cleaned.send_modify(|cleaned| cleaned.extend(ids.iter().cloned()));
        mete_client::spawn(async move {
            devices.released(&shares).await;
            drop(hold);
            cleaned.send_modify(|cleaned| cleaned.retain(|id| !ids.contains(id)));
            let _gone = to_loop.send(DeviceEvent::Core(event)).await;
        });
        None
    }

    pub(super) fn forget(&mut self, key: &RunKey) {
        self.leave_group(key, None);
        self.devices.set_kubelet_gpus(key, &[]);
        self.end_with_device.remove(key);
        self.lent.remove(key);
        self.held.remove(key);
    }

    /// The events for runs with failed devices: a kill if the run ends with its device or its results
    /// cannot be trusted, else a health update.
    pub(super) fn failed(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        self.failed.retain(|key, _| self.held.contains_key(key));
        for (key, hold) in &self.held {
            let shares = &hold.shares;
            let failed = self.devices.failed(shares.iter().map(|share| &share.id));
            let key = key.clone();
            let ends = |it: &&DeviceShare| {
                self.end_with_device.contains(&key) || self.devices.ends_task(&it.class)
            };
            let mut broken = shares.iter().filter(|it| failed.contains(&it.id));
            let corrupt = broken.clone().find(|it| self.devices.is_corrupt(&it.id));
            if let Some(share) = corrupt.or_else(|| broken.find(ends)) {
                tracing::warn!(
                    run = %key,
                    device = %share.id,
                    "stopping a run because its device failed"
                );
                events.push(Event::Kill(KillTask {
                    key,
                    // It must not save a checkpoint from that memory.
                    grace: corrupt.map(|_| Span::ZERO),
                    reason: Code::DeviceGone,
                }));
                continue;
            }
            let known = self.failed.entry(key.clone()).or_default();
            if *known != failed {
                known.clone_from(&failed);
                let devices = failed;
                events.push(Event::DevicesFailed { key, devices });
            }
        }
        events
    }
}

async fn find_user(
    start: StartTask,
    policy: Option<Arc<Policy>>,
    until: Instant,
) -> Result<RunAs, Ending> {
    if start.spec.user.is_empty() && policy.is_none() {
        return Ok(RunAs::default());
    }
    let find = move || match policy {
        Some(policy) => policy.admit(&start),
        None => user::lookup(&start.spec.user).map(|user| RunAs {
            user,
            admitted: None,
        }),
    };
    timeout_at(until, spawn_blocking(find))
        .await
        .map_err(|_| Ending::LaunchTimeout("looking up its user".to_owned()))?
        .map_err(|error| Ending::PrepareFailed(format!("cannot look up the task's user: {error}")))?
        .map_err(|error| {
            use user::UserError::{Forbidden, NameService, NotRoot, Unknown};
            let text = format!("cannot use the task's user: {error}");
            match error {
                NameService(_) => Ending::PrepareFailed(text),
                Unknown(_) => Ending::ExecFailed(ExecFailure::UnknownUser, text),
                Forbidden(_) | NotRoot { .. } => {
                    Ending::ExecFailed(ExecFailure::NotExecutable, text)
                }
            }
        })
}

/// Waits until a run may use its devices.
async fn acquire(
    devices: &Devices,
    hold: &Arc<Hold>,
    mut cleaned: watch::Receiver<BTreeSet<DeviceId>>,
    until: Instant,
) -> Result<(), Ending> {
    let shares = &hold.shares;
    let are_clean =
        cleaned.wait_for(|cleaned| !shares.iter().any(|share| cleaned.contains(&share.id)));
    if timeout_at(until, are_clean).await.is_err() {
        let stage = "waiting for its devices to be cleaned up";
        return Err(Ending::LaunchTimeout(stage.to_owned()));
    }
    match devices.sharing() {
        Some(sharing) => sharing.acquire(hold, until).await,
        None => devices.acquire(hold, until).await,
    }
    .map_err(|why| Ending::PrepareFailed(why.to_string()))
}

/// Allocates a run's devices and its group's GPUs. Plugin replies are checkpointed before they are used.
async fn allocate_devices(
    devices: &Devices,
    membership: Option<Membership>,
    store: &SharedStore,
    start: &StartTask,
    until: Instant,
) -> Result<Edits, Ending> {
    let mut edits = Edits::default();
    if PodRun::of(start).is_some() {
        // The kubelet asks for a pod's devices itself.
        return Ok(edits);
    }
    if let Some(share) = start
        .resources
        .devices
        .iter()
        .find(|it| it.id.is_pod_only())
    {
        return Err(Ending::PrepareFailed(format!(
            "only pods can use {}",
            share.id
        )));
    }
    let (shares, shared_memory) = match membership {
        Some(membership) => membership.assemble(start, until).await?,
        None => (start.resources.devices.clone(), None),
    };
    match &start.spec.containers {
        _ if shares.is_empty() => {}
        None => edits = edits_of(devices, store, (&start.key, &shares), until).await?,
        Some(group) => {
            for (name, shares) in group.divide_devices(&shares) {
                let own = edits_of(devices, store, (&start.key, &shares), until).await?;
                edits.containers.insert(name.to_owned(), own);
            }
        }
    }
    edits.shared_memory = shared_memory;
    Ok(edits)
}

/// The edits of a process or container with these of its run's devices.
async fn edits_of(
    devices: &Devices,
    store: &SharedStore,
    (run, shares): (&RunKey, &[DeviceShare]),
    until: Instant,
) -> Result<Edits, Ending> {
    let lost = |error: std::io::Error| {
        Ending::PrepareFailed(format!("cannot checkpoint the device allocation: {error}"))
    };
    let not_ready = |why| match why {
        NotReady::Late(stage) => Ending::LaunchTimeout(stage),
        NotReady::Refused(text) => Ending::PrepareFailed(text),
    };
    let key = run.clone();
    let stored = store.with(move |store| store.allocations(&key)).await;
    let stored = stored.map_err(lost)?;
    let allocations = devices.allocate(shares, stored.clone(), until).await;
    let allocations = allocations.map_err(not_ready)?;
    let new: Vec<_> = allocations
        .iter()
        .filter(|it| !stored.contains(it))
        .cloned()
        .collect();
    if !new.is_empty() {
        let record = allocations_entry(run, [stored, new].concat()).to_record();
        let written = store.with(move |store| store.keep(&[record])).await;
        written.and_then(|written| written).map_err(lost)?;
    }
    devices
        .edits(shares, &allocations, until)
        .await
        .map_err(not_ready)
}

/// The devices of this node, as its configuration and its checkpoint have them.
pub(super) fn devices(config: &Config, folded: &Folded, pairing: Pairing) -> Devices {
    let settings = config.device_settings.clone();
    let fixed = device::with_numa_nodes(&config.devices, &settings.parts, &config.roots.sysfs);
    // Without plugins nothing is waited for.
    let is_shared = pairing.borrow().is_some() && settings.plugins != Plugins::Off;
    let known = (is_shared || directory(config).is_some()).then(|| folded.devices().devices);
    let hostname = || {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    };
    // An agent with the whole machine already excludes all others.
    let locks = (config.part != Part::Whole).then(|| Locks {
        directory: instance::shared_directory(config).join(".gpus"),
        agent: config.node_name.clone().unwrap_or_else(hostname),
        has_tasks: {
            let config = config.clone();
            Box::new(move |agent| instance::has_tasks(&config, agent))
        },
        held: parking_lot::Mutex::default(),
    });
    let devices = Devices::with_gpus(
        settings,
        fixed,
        &known.unwrap_or_default(),
        device::gpu::Discovery::start(config.gpu_setup(), locks, true),
    );
    devices.set_pairing(pairing);
    if config.kubelet.share == crate::kubelet::Share::On {
        devices.want_sharing();
    }
    devices
}

/// Where plugins are served without a kubelet; `None` = nowhere.
pub(super) fn directory(config: &Config) -> Option<PathBuf> {
    match &config.device_settings.plugins {
        _ if config.kubelet.share == Share::On => None,
        Plugins::Off => None,
        Plugins::At(directory) => Some(directory.clone()),
        Plugins::Usual => {
            let default = Path::new(device::DEFAULT_DIRECTORY);
            let is_ours = rustix::process::geteuid().is_root() && config.part == Part::Whole;
            // Where a kubelet has given out devices its pods may have them still.
            let is_a_kubelets = default.join("kubelet_internal_checkpoint").exists();
            (is_ours && default.is_dir() && !is_a_kubelets).then(|| default.to_owned())
        }
    }
}

async fn report_idle_gpus(
    devices: Devices,
    channel: GpuChannel,
    to_loop: mpsc::Sender<DeviceEvent>,
) {
    loop {
        for event in devices.next_idle_warnings(&channel).await {
            let _gone = to_loop.send(DeviceEvent::Core(event)).await;
        }
    }
}

/// Checkpoints each change of the device list and reports it to the loop.
async fn report_changes(devices: Devices, store: SharedStore, to_loop: mpsc::Sender<DeviceEvent>) {
    let mut changes = devices.changes();
    let mut stored = Vec::new();
    let (mut pause, mut last) = (UPDATE_INTERVAL.0, Instant::now());
    loop {
        let known = devices.known();
        if known != stored {
            let record = Entry::Devices(CheckpointDevices {
                devices: known.clone(),
            });
            let record = record.to_record();
            let written = store.with(move |store| store.keep(&[record])).await;
            if let Err(error) = written.and_then(|written| written) {
                tracing::warn!(%error, "cannot checkpoint the device list");
            }
            stored = known;
        }
        // The agent is shutting down.
        let _gone = to_loop.send(DeviceEvent::Listed(devices.list())).await;
        let is_stable = last.elapsed() > UPDATE_INTERVAL.1 * 2;
        pause = if is_stable {
            UPDATE_INTERVAL.0
        } else {
            (pause * 2).min(UPDATE_INTERVAL.1)
        };
        last = Instant::now();
        tokio::time::sleep(pause).await;
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use mete_model::device::WHOLE;
    use mete_model::{ClassPath, FrameworkId, Resources, RunId, Span, TaskId, TaskSpec};
    use mete_proto::internal::v1::KnownDevice;
    use tempfile::TempDir;
    use uuid::Uuid;

    use super::super::store::Store;
    use super::*;
    use crate::checkpoint::Checkpoint;
    use crate::device::Settings;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// An agent with a known device whose plugin is disconnected.
    fn run_devices(home: &TempDir, settings: Settings) -> RunDevices {
        let id = Uuid::from_u128(1);
        let (checkpoint, found) = Checkpoint::open(home.path(), id, id).expect("always opens");
        let store = Store::new(checkpoint, Folded::of(&found.records));
        let known = KnownDevice {
            resource: "a.com/gpu".to_owned(),
            id: "0".to_owned(),
            nodes: Vec::new(),
        };
        let devices = Devices::new(settings, Vec::new(), &[known]);
        RunDevices::new(devices, SharedStore::new(store), (home.path(), &[]), None)
    }

    fn start(launch_timeout: Span) -> StartTask {
        let share = DeviceShare {
            id: DeviceId::new("a.com/gpu/0").expect("an id"),
            class: ClassPath::new("gpu/a.com").expect("a class"),
            milli: WHOLE,
        };
        StartTask {
            resources: Resources {
                devices: vec![share],
                ..Resources::default()
            },
            spec: Arc::new(TaskSpec {
                launch_timeout: Some(launch_timeout),
                ..TaskSpec::default()
            }),
            ..StartTask::bare(RunKey {
                framework: FrameworkId(Uuid::from_u128(3)),
                run: RunId::new(TaskId::new("t").expect("a name"), 1),
            })
        }
    }

    async fn end(run_devices: &mut RunDevices) -> RunEnd {
        let update = tokio::time::timeout(TIMEOUT, run_devices.next()).await;
        let Ok(DeviceEvent::Core(Event::Ended { end, .. })) = update else {
            panic!("no end: {update:?}");
        };
        end
    }

    #[tokio::test]
    async fn plugin_timeout_names_device() {
        let home = tempfile::tempdir().expect("a directory");
        let mut run_devices = run_devices(&home, Settings::default());
        assert_eq!(run_devices.allocate(start(Span(20))), None, "it waits");
        let update = tokio::time::timeout(TIMEOUT, run_devices.next()).await;
        let Ok(DeviceEvent::Allocated(_, Err(Ending::LaunchTimeout(stage)))) = update else {
            panic!("it is late: {update:?}");
        };
        assert_eq!(
            stage,
            "awaiting devices: a.com/gpu/0 has no connected plugin"
        );
    }

    #[tokio::test]
    async fn unknown_user_fails_launch() {
        let home = tempfile::tempdir().expect("a directory");
        let mut run_devices = run_devices(&home, Settings::default());
        let mut launch = start(Span::minutes(1));
        launch.resources.devices.clear();
        Arc::make_mut(&mut launch.spec).user = "mete-no-such-user".to_owned();
        assert_eq!(
            run_devices.allocate(launch),
            None,
            "the lookup is not inline"
        );
        let update = tokio::time::timeout(TIMEOUT, run_devices.next()).await;
        let Ok(DeviceEvent::Allocated(_, Err(Ending::ExecFailed(_, text)))) = update else {
            panic!("it is not refused: {update:?}");
        };
        assert!(text.contains("mete-no-such-user"), "{text}");
    }

    #[tokio::test]
    async fn earlier_device_failure_ends_task() {
        let home = tempfile::tempdir().expect("a directory");
        let mut late = start(Span::minutes(1));
        Arc::make_mut(&mut late.spec).end_with_device = true;
        let missing = home.path().join("missing").display().to_string();
        let parts = vec![missing.parse().expect("a path")];
        let settings = Settings {
            parts: [(late.resources.devices[0].id.clone(), parts)].into(),
            ..Settings::default()
        };
        let mut run_devices = run_devices(&home, settings);
        run_devices.allocate(late);
        let update = tokio::time::timeout(TIMEOUT, run_devices.next()).await;
        let Ok(DeviceEvent::Core(Event::Kill(kill))) = update else {
            panic!("it is not killed: {update:?}");
        };
        assert_eq!(kill.reason, Code::DeviceGone);
    }

    #[tokio::test]
    async fn cancelled_allocation_sends_no_event() {
        let home = tempfile::tempdir().expect("a directory");
        let mut run_devices = run_devices(&home, Settings::default());
        let late = start(Span(1));
        let key = late.key.clone();
        run_devices.allocate(late);
        // Its result may already be queued.
        let some = Duration::from_millis(50);
        while !run_devices
            .allocating
            .values()
            .all(|(_, task)| task.is_finished())
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(run_devices.cancel(&key), "it was not launched");
        assert!(!run_devices.cancel(&key), "once");
        let received = tokio::time::timeout(some, run_devices.next()).await;
        assert!(received.is_err(), "{received:?}");
    }

    #[tokio::test]
    async fn end_waits_for_clean_up() {
        let home = tempfile::tempdir().expect("a directory");
        let program = home.path().join("reset");
        let script = format!(
            "#!/bin/sh\nsleep 0.1\necho $* > {}.log\n",
            program.display()
        );
        std::fs::write(&program, script).expect("a script");
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(&program, mode).expect("it may run");
        let class = ClassPath::new("gpu").expect("a class");
        let settings = Settings {
            clean_up: [(class, program)].into(),
            ..Settings::default()
        };
        let mut run_devices = run_devices(&home, settings);
        let run = start(Span::minutes(1));
        let hold = run_devices.holds(&run).expect("it has a device");
        run_devices.devices.adopt(&hold);
        let event = run_devices.ended(run.key, RunEnd::bare(Ending::Code(0)));
        assert!(event.is_none(), "not yet: {event:?}");
        end(&mut run_devices).await;
        let cleaned = std::fs::read_to_string(home.path().join("reset.log"));
        assert_eq!(cleaned.expect("it has run"), "a.com/gpu/0\n");
    }
}
