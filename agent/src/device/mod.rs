//! The device manager: lists the node's devices and prepares them for tasks.
//!
//! Devices come from GPU discovery, the configuration or unmodified kubelet device plugins.
//! [`Devices`] lists them and signals changes. Before a task starts, [`Devices::allocate`] calls the plugins and
//! [`Devices::edits`] returns the [`Edits`] that the runtime applies. Every plugin call has a
//! deadline and holds no lock.
//!
//! The caller stores the plugins' replies and passes them back.

pub(crate) mod access;
mod allocate;
pub(crate) mod cdi;
pub(crate) mod dra;
mod fixed;
pub mod gpu;
mod listen;
mod names;
mod plugin;
mod registry;
mod rules;
pub(crate) mod sharing;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mete_model::{ClassPath, Counters, Device, DeviceId};
use mete_proto::internal::v1::KnownDevice;
use mete_proto::kubelet::devices::HOLDER;
pub(crate) use mete_proto::kubelet::devices::RESOURCE;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

pub use self::allocate::NotReady;
pub use self::dra::Drivers;
pub(crate) use self::fixed::missing_paths;
pub use self::fixed::{BadPart, Part, with_numa_nodes};
pub use self::names::{Classes, check_resource, of_plugin};
pub(crate) use self::registry::{FAULT, LINK};
pub use self::rules::{Attribute, ClassRule};
pub use crate::cgroup::cache_slice::Slice;
pub use crate::runtime::edits::{Edits, MountEdit, NodeEdit};

use self::plugin::PluginConnection;
use self::registry::{Availability, Registry};

/// The directory in which a kubelet serves its plugins.
pub const DEFAULT_DIRECTORY: &str = "/var/lib/kubelet/device-plugins";

/// The maximum number of devices that a master accepts from one agent.
const MAX_DEVICES: usize = 4_096;

/// Whether plugins are served, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Plugins {
    /// In the kubelet's directory, if it exists and the agent is root and has the whole machine.
    /// Beside a kubelet, in `mete/device-plugins` below the kubelet's root directory.
    #[default]
    Usual,
    /// Not at all.
    Off,
    /// In this directory, which is created if missing.
    At(PathBuf),
}

/// The device settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where plugins are served.
    pub plugins: Plugins,
    /// Which discovered GPUs are offered.
    pub gpus: gpu::Selection,
    /// Device nodes that tasks get without a grant.
    pub common: Vec<PathBuf>,
    /// Device nodes that tasks get with any GPU.
    pub with_gpus: Vec<PathBuf>,
    /// Explicit classes of plugin resources.
    pub classes: Classes,
    /// Configured device attributes.
    pub attributes: Vec<Attribute>,
    /// Rules that assign classes by attribute. The first match wins.
    pub rules: Vec<ClassRule>,
    /// What tasks get with the devices of the configuration.
    pub parts: BTreeMap<DeviceId, Vec<Part>>,
    /// Counters that configured devices share.
    pub counters: Counters,
    /// A task with a device of such a class is ended when the device fails; else it goes on.
    pub end_with: Vec<ClassPath>,
    /// Programs that make a device ready for the next task, by class.
    pub clean_up: BTreeMap<ClassPath, PathBuf>,
    /// CDI spec directories. Later ones take precedence.
    pub cdi: Vec<PathBuf>,
    /// How long the devices of a disconnected plugin stay listed.
    pub grace: Duration,
    /// The timeout of a plugin call.
    pub answer: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            plugins: Plugins::default(),
            gpus: gpu::Selection::default(),
            common: [
                "/dev/fuse",
                "/dev/infiniband/uverbs*",
                "/dev/infiniband/rdma_cm",
            ]
            .map(PathBuf::from)
            .into(),
            with_gpus: vec!["/dev/gdrdrv".into(), "/dev/nvidia-fs*".into()],
            classes: Classes::default(),
            attributes: Vec::new(),
            rules: Vec::new(),
            parts: BTreeMap::new(),
            counters: Counters::NONE,
            end_with: Vec::new(),
            clean_up: BTreeMap::new(),
            cdi: vec!["/etc/cdi".into(), "/var/run/cdi".into()],
            grace: Duration::from_secs(300),
            answer: Duration::from_secs(30),
        }
    }
}

/// A device and the NUMA nodes that it is close to; none = unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The device as reported to the masters.
    pub device: Device,
    /// By the kernel's numbers.
    pub nodes: Vec<u32>,
}

/// A shared handle to all devices of this node.
#[derive(Clone, Debug)]
pub struct Devices(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: Settings,
    drivers: Drivers,
    discovery: gpu::Discovery,
    sharing: sharing::State,
    /// The configured devices.
    fixed: Vec<Listed>,
    /// The missing path of each unhealthy configured device.
    missing_paths: watch::Sender<BTreeMap<DeviceId, PathBuf>>,
    registry: Mutex<Registry<PluginConnection>>,
    /// The task that watches each resource's plugin.
    followers: Mutex<BTreeMap<String, AbortHandle>>,
    /// Counts changes of the list.
    changes: watch::Sender<u64>,
    /// Whether this agent, rather than a kubelet, serves the plugin directory.
    is_served: watch::Sender<bool>,
}

impl Devices {
    /// Starts with the configured devices and the `known` plugin devices from the checkpoint, which
    /// stay unavailable until their plugins connect.
    #[must_use]
    pub fn new(settings: Settings, fixed: Vec<Listed>, known: &[KnownDevice]) -> Self {
        Self::with_gpus(settings, fixed, known, gpu::Discovery::default())
    }

    /// Like [`Self::new`], with discovered GPUs.
    pub(crate) fn with_gpus(
        settings: Settings,
        fixed: Vec<Listed>,
        known: &[KnownDevice],
        discovery: gpu::Discovery,
    ) -> Self {
        let mut registry = Registry::new(settings.classes.clone(), settings.grace);
        registry.remember(known, Instant::now());
        Self(Arc::new_cyclic(|devices| Shared {
            drivers: Drivers::new(settings.cdi.clone(), devices.clone()),
            discovery,
            sharing: sharing::State::default(),
            missing_paths: watch::Sender::new(missing_paths(&settings.parts)),
            settings,
            fixed,
            registry: Mutex::new(registry),
            followers: Mutex::default(),
            changes: watch::Sender::new(0),
            is_served: watch::Sender::new(false),
        }))
    }

    /// Serves plugins in a directory, forever.
    pub async fn serve(&self, directory: PathBuf) {
        let registry = directory.parent().map(|it| it.join("plugins_registry"));
        tokio::join!(
            listen::serve(self, &directory),
            watcher::watch(self, registry),
            self.expire(),
        );
    }

    /// Checks every second that the paths of configured devices exist.
    pub(crate) async fn watch_parts(&self) {
        while !self.0.settings.parts.is_empty() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let shared = Arc::clone(&self.0);
            let found = tokio::task::spawn_blocking(move || missing_paths(&shared.settings.parts));
            if let Ok(now) = found.await
                && self.0.missing_paths.send_replace(now.clone()) != now
            {
                tracing::info!(lacking = ?now, "the set of missing device paths changed");
                self.0.changes.send_modify(|count| *count += 1);
            }
        }
    }

    /// The DRA drivers, which are found where plugins are. Their devices are in no list here.
    #[must_use]
    pub fn drivers(&self) -> &Drivers {
        &self.0.drivers
    }

    /// The present list, in order of their ids. A device that a kubelet's pod holds without a grant
    /// is listed as unhealthy, so that it is not offered.
    #[must_use]
    pub fn list(&self) -> Vec<Listed> {
        let (mut all, mut held) = (self.described(), self.held_without_grant());
        for Listed { device, .. } in &mut all {
            if let Some(pod) = held.remove(&device.id) {
                device.healthy = false;
                device
                    .attributes
                    .extend(pod.map(|uid| (HOLDER.to_owned(), uid)));
            }
        }
        self.with_kubelet_gpus(all)
    }

    /// The merged devices with their final classes and attributes.
    fn described(&self) -> Vec<Listed> {
        let mut all = self.merged().listed;
        if all.len() > MAX_DEVICES {
            let total = all.len();
            tracing::warn!(total, "too many devices; reporting only {MAX_DEVICES}");
            // Truncate the longest lists first, so that none displaces the others.
            let mut counts = BTreeMap::<Option<String>, usize>::new();
            all.sort_by_cached_key(|it| {
                let count = counts
                    .entry(it.device.attributes.get(RESOURCE).cloned())
                    .or_default();
                *count += 1;
                *count
            });
            all.truncate(MAX_DEVICES);
        }
        for listed in &mut all {
            self.describe(&mut listed.device);
        }
        all.sort_by(|a, b| a.device.id.cmp(&b.device.id));
        all
    }

    /// The devices of plugins and of the configuration.
    fn declared(&self) -> Vec<Listed> {
        let mut lists = self.0.registry.lock().list();
        let mut fixed = self.0.fixed.clone();
        for Listed { device, .. } in &mut fixed {
            if let Some(path) = self.0.missing_paths.borrow().get(&device.id) {
                set_fault(device, format!("{} is missing", path.display()));
            }
        }
        lists.push(fixed);
        lists.into_iter().flatten().collect()
    }

    /// The plugin devices, for the checkpoint.
    #[must_use]
    pub fn known(&self) -> Vec<KnownDevice> {
        self.0.registry.lock().known()
    }

    /// Changes whenever the list does.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// The given devices that have failed. A disconnected plugin does not count as a failure.
    #[must_use]
    pub fn failed<'a>(&self, devices: impl Iterator<Item = &'a DeviceId>) -> Vec<DeviceId> {
        let registry = self.0.registry.lock();
        let has_failed = |id: &&DeviceId| {
            self.0.missing_paths.borrow().contains_key(id)
                || of_plugin(id).is_none() && self.gpus_of(id).iter().any(|it| it.fault.is_some())
                || of_plugin(id).is_some()
                    && match registry.availability(id) {
                        Availability::Failed | Availability::Gone => true,
                        Availability::Usable(_) | Availability::Disconnected => false,
                    }
        };
        devices.filter(has_failed).cloned().collect()
    }

    /// Whether a device is a GPU whose memory cannot be trusted.
    #[must_use]
    pub fn is_corrupt(&self, id: &DeviceId) -> bool {
        self.gpus_of(id).iter().any(|it| it.is_corrupt)
    }

    /// Whether tasks end when a device of this class fails under them.
    #[must_use]
    pub fn ends_task(&self, class: &ClassPath) -> bool {
        self.0
            .settings
            .end_with
            .iter()
            .any(|listed| class.is_within(listed))
    }

    /// Updates the registry, and notifies watchers if the device list changed.
    fn change<T>(&self, change: impl FnOnce(&mut Registry<PluginConnection>) -> T) -> T {
        let mut registry = self.0.registry.lock();
        let before = registry.revision();
        let result = change(&mut registry);
        if registry.revision() != before {
            self.0.changes.send_modify(|count| *count += 1);
        }
        result
    }

    /// Forgets devices whose plugin has been disconnected for too long.
    async fn expire(&self) {
        let mut changes = self.changes();
        loop {
            let next = self.change(|registry| registry.expire(Instant::now()));
            let due = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = due => {}
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Disconnects all plugins, because another process has taken over their directory.
    fn drop_plugins(&self) {
        self.0.is_served.send_replace(false);
        let mut followers = self.0.followers.lock();
        for follower in std::mem::take(&mut *followers).into_values() {
            follower.abort();
        }
        drop(followers);
        self.change(|registry| registry.disconnect_all(Instant::now()));
    }

    /// Replaces the task that watches a resource's plugin.
    fn follow(&self, resource: &str, follower: AbortHandle) {
        let mut followers = self.0.followers.lock();
        if let Some(before) = followers.insert(resource.to_owned(), follower) {
            before.abort();
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        for follower in self.followers.get_mut().values() {
            follower.abort();
        }
    }
}

/// Makes a device unhealthy, with the reason that `mete status` shows.
fn set_fault(device: &mut Device, why: String) {
    device.healthy = false;
    device.attributes.insert(FAULT.to_owned(), why);
}

fn classes<'a>(
    shares: impl Iterator<Item = &'a mete_model::DeviceShare>,
) -> BTreeSet<&'a ClassPath> {
    shares.map(|share| &share.class).collect()
}
