//! Devices of this node: who tells of them, and what a task gets with one.
//!
//! Some are in the configuration; the others come from plugins, which speak the kubelet's published
//! API and need no change. [`Devices`] lists them all and says when the list has changed. Before a
//! task starts, [`Devices::allocate`] asks the plugins for what it was granted, and
//! [`Devices::edits`] says what it gets, as [`Edits`]; the rooms that start tasks make it so. Every
//! call to a plugin has a deadline and holds no lock.
//!
//! It does not know cgroups, namespaces or processes, nor which run has which device: what a plugin
//! gave for a grant is kept by the caller, and brought back by it.

mod allocate;
mod cdi;
pub(crate) mod dra;
mod edits;
mod fixed;
mod listen;
mod names;
mod plugin;
mod registry;
mod rules;
pub mod slice;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mete_model::{ClassPath, Counters, Device, DeviceId};
use mete_proto::internal::v1::KnownDevice;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

pub use self::allocate::NotReady;
pub use self::dra::Drivers;
pub use self::edits::{Edits, MountEdit, NodeEdit};
pub(crate) use self::fixed::lacking;
pub use self::fixed::{BadPart, Part, placed};
pub use self::names::{Classes, check_resource, of_plugin};
pub(crate) use self::registry::{LINK, RESOURCE};
pub use self::rules::{Attribute, ClassRule};
pub use self::slice::Slice;

use self::plugin::Line;
use self::registry::{Registry, Standing};

/// The directory in which a kubelet serves its plugins.
pub const USUAL_DIRECTORY: &str = "/var/lib/kubelet/device-plugins";

/// Devices of one agent at the most: a master takes no more.
const MOST_DEVICES: usize = 4_096;

/// Whether plugins are served, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Plugins {
    /// In the kubelet's directory, if it is there, by an agent that is root and has the machine to
    /// itself.
    #[default]
    Usual,
    /// Not at all.
    Off,
    /// There; it is made when it is missing.
    At(PathBuf),
}

/// What the configuration says of devices.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where plugins are served.
    pub plugins: Plugins,
    /// Classes of what plugins call a resource.
    pub classes: Classes,
    /// What is known of devices.
    pub attributes: Vec<Attribute>,
    /// Classes that follow from it; the first that a device passes is its class.
    pub rules: Vec<ClassRule>,
    /// What tasks get with the devices of the configuration.
    pub parts: BTreeMap<DeviceId, Vec<Part>>,
    /// What devices of the configuration have in common.
    pub counters: Counters,
    /// A task with a device of such a class is ended when the device fails; else it goes on.
    pub end_with: Vec<ClassPath>,
    /// Programs that make a device ready for the next task, by class.
    pub clean_up: BTreeMap<ClassPath, PathBuf>,
    /// Where CDI specs are, the later before the earlier.
    pub cdi: Vec<PathBuf>,
    /// How long devices stay known whose plugin is away.
    pub grace: Duration,
    /// The longest time that a plugin may take for one answer.
    pub answer: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            plugins: Plugins::default(),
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
    /// As the broker hears of it.
    pub device: Device,
    /// By the kernel's numbers.
    pub nodes: Vec<u32>,
}

/// All devices of this node. Clones are the same.
#[derive(Clone, Debug)]
pub struct Devices(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: Settings,
    drivers: Drivers,
    /// Those of the configuration.
    fixed: Vec<Listed>,
    /// Which of them are not healthy, for want of which path.
    lacking: watch::Sender<BTreeMap<DeviceId, PathBuf>>,
    registry: Mutex<Registry<Line>>,
    /// Who follows which resource's plugin.
    followers: Mutex<BTreeMap<String, AbortHandle>>,
    /// Counts changes of the list.
    changes: watch::Sender<u64>,
    /// The kubelet's directory is served by this agent, and so nobody else gives out its devices.
    is_served: watch::Sender<bool>,
}

impl Devices {
    /// Knows the devices of the configuration, and those that plugins told an earlier agent of:
    /// these wait for their plugins.
    #[must_use]
    pub fn new(settings: Settings, fixed: Vec<Listed>, known: &[KnownDevice]) -> Self {
        let mut registry = Registry::new(settings.classes.clone(), settings.grace);
        registry.remember(known, Instant::now());
        Self(Arc::new(Shared {
            drivers: Drivers::new(settings.cdi.clone()),
            lacking: watch::Sender::new(lacking(&settings.parts)),
            settings,
            fixed,
            registry: Mutex::new(registry),
            followers: Mutex::default(),
            changes: watch::Sender::new(0),
            is_served: watch::Sender::new(false),
        }))
    }

    /// Serves plugins in a directory, for ever.
    pub async fn serve(&self, directory: PathBuf) {
        let registry = directory.parent().map(|it| it.join("plugins_registry"));
        tokio::join!(
            listen::serve(self, &directory),
            watcher::watch(self, registry),
            self.expire(),
        );
    }

    /// Looks each second whether what comes with the devices of the configuration is there.
    pub(crate) async fn watch_parts(&self) {
        while !self.0.settings.parts.is_empty() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let shared = Arc::clone(&self.0);
            let found = tokio::task::spawn_blocking(move || lacking(&shared.settings.parts));
            if let Ok(now) = found.await
                && self.0.lacking.send_replace(now.clone()) != now
            {
                tracing::info!(lacking = ?now, "parts of devices have come or gone");
                self.0.changes.send_modify(|count| *count += 1);
            }
        }
    }

    /// The DRA drivers, which are found where plugins are. Their devices are in no list here.
    #[must_use]
    pub fn drivers(&self) -> &Drivers {
        &self.0.drivers
    }

    /// The present list, in order of their ids.
    #[must_use]
    pub fn list(&self) -> Vec<Listed> {
        let mut lists = self.registry().list();
        let mut fixed = self.0.fixed.clone();
        for Listed { device, .. } in &mut fixed {
            device.healthy &= !self.0.lacking.borrow().contains_key(&device.id);
        }
        lists.push(fixed);
        let all = lists
            .into_iter()
            .flat_map(|list| list.into_iter().enumerate());
        let mut all: Vec<(usize, Listed)> = all.collect();
        if all.len() > MOST_DEVICES {
            let total = all.len();
            tracing::warn!(total, "only {MOST_DEVICES} devices are told of");
            // The longest lists lose most, so that none hides the others.
            all.sort_by_key(|(place, _)| *place);
            all.truncate(MOST_DEVICES);
        }
        let mut all: Vec<Listed> = all.into_iter().map(|(_, listed)| listed).collect();
        for listed in &mut all {
            self.0.settings.describe(&mut listed.device);
        }
        all.sort_by(|a, b| a.device.id.cmp(&b.device.id));
        all
    }

    /// Those of plugins, to be remembered.
    #[must_use]
    pub fn known(&self) -> Vec<KnownDevice> {
        self.registry().known()
    }

    /// Changes whenever the list does.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Those of a task's devices that have failed. One whose plugin is away has not.
    #[must_use]
    pub fn failed<'a>(&self, devices: impl Iterator<Item = &'a DeviceId>) -> Vec<DeviceId> {
        let registry = self.registry();
        let has_failed = |id: &&DeviceId| {
            self.0.lacking.borrow().contains_key(id)
                || of_plugin(id).is_some()
                    && match registry.standing(id) {
                        Standing::Failed | Standing::Gone => true,
                        Standing::Usable(_) | Standing::Away => false,
                    }
        };
        devices.filter(has_failed).cloned().collect()
    }

    /// Says whether tasks end when a device of this class fails under them.
    #[must_use]
    pub fn ends_task(&self, class: &ClassPath) -> bool {
        self.0
            .settings
            .end_with
            .iter()
            .any(|listed| class.is_within(listed))
    }

    fn registry(&self) -> MutexGuard<'_, Registry<Line>> {
        // Each change of it is whole before anything can panic.
        let locked = self.0.registry.lock();
        locked.unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes what is known of plugins, and tells if the list is another one then.
    fn change<T>(&self, change: impl FnOnce(&mut Registry<Line>) -> T) -> T {
        let mut registry = self.registry();
        let before = registry.revision();
        let result = change(&mut registry);
        if registry.revision() != before {
            self.0.changes.send_modify(|count| *count += 1);
        }
        result
    }

    /// Forgets devices whose plugin has been away for too long.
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

    /// Somebody else gives out the devices of these plugins from now on: none is offered any more.
    fn drop_plugins(&self) {
        self.0.is_served.send_replace(false);
        let followers = self.0.followers.lock();
        let mut followers = followers.unwrap_or_else(PoisonError::into_inner);
        for follower in std::mem::take(&mut *followers).into_values() {
            follower.abort();
        }
        drop(followers);
        self.change(|registry| registry.leave_all(Instant::now()));
    }

    /// Lets one follower be the only one of a resource.
    fn follow(&self, resource: &str, follower: AbortHandle) {
        let followers = self.0.followers.lock();
        let mut followers = followers.unwrap_or_else(PoisonError::into_inner);
        if let Some(before) = followers.insert(resource.to_owned(), follower) {
            before.abort();
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let followers = self.followers.get_mut();
        for follower in followers.unwrap_or_else(PoisonError::into_inner).values() {
            follower.abort();
        }
    }
}

/// The classes of these devices, each once.
fn classes<'a>(
    shares: impl Iterator<Item = &'a mete_model::DeviceShare>,
) -> BTreeSet<&'a ClassPath> {
    shares.map(|share| &share.class).collect()
}
