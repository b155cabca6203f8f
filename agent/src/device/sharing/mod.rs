//! Shares the node's devices with the pods of a kubelet.
//!
//! ```text
//! advertised the GPUs that the kubelet gives out by itself, and the classes of all its GPUs
//! records    the durable list of devices that pods hold
//! sync       updates that list from the kubelet's state, which `source` reads
//! view       decides which devices the kubelet may use, under which resource names
//! endpoints  registers one device plugin per resource, which `proxy` implements
//! steer      makes the kubelet choose the devices that a pod was granted
//! claims     the kubelet plugin of the DRA driver `devices.mete`
//! drivers    the GPUs of the vendors' DRA drivers
//! container  what a container gets with its devices
//! ```
//!
//! Promise: a pod and a task never hold the same device. A pod's record and a task's hold are each
//! created under one lock, after checking the other kind. A record is on disk before the kubelet
//! gets its answer, and stays until the kubelet has released the device and the pod's cgroup is gone.

mod advertised;
mod claims;
mod container;
mod drivers;
mod endpoints;
mod proxy;
mod records;
mod source;
mod steer;
mod sync;
mod view;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::records::Records;
pub(crate) use self::steer::PodRun;
use super::gpu::Vendor;
use super::{DEFAULT_DIRECTORY, Devices, Plugins};
use crate::kubelet::{Kubelet, Pairing};

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a caller checks a condition that it waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The device manager's state for sharing. It stays empty without a kubelet.
#[derive(Debug, Default)]
pub(super) struct State {
    pairing: OnceLock<Pairing>,
    /// Sharing was asked for: by the settings, a pod's run or the directory for plugins.
    is_wanted: AtomicBool,
    records: Mutex<Records>,
    /// The records on disk, once they are loaded. Locked for the whole of a sync.
    saved: Mutex<Option<Records>>,
    /// The GPU vendors whose plugin or DRA driver has registered with the kubelet itself.
    direct: Mutex<BTreeSet<Vendor>>,
    advertised: Mutex<advertised::Advertised>,
    /// When the kubelet's latest allocation was finished, or will be at the latest.
    allocating_until: Mutex<Option<Instant>>,
    /// When a wait for a pod's grant last timed out.
    missed_grant: Mutex<Option<Instant>>,
    /// Makes the endpoints send their lists again.
    resend: watch::Sender<()>,
    wake: Notify,
}

/// The devices of an agent that is paired with a kubelet.
#[derive(Clone, Debug)]
pub(crate) struct Sharing {
    devices: Devices,
    kubelet: Kubelet,
}

impl Devices {
    /// Shares the devices as soon as the agent is paired and sharing is wanted.
    pub(crate) fn set_pairing(&self, pairing: Pairing) {
        self.0.sharing.pairing.get_or_init(|| pairing);
    }

    /// Lets the paired kubelet use the devices from now on.
    pub(crate) fn want_sharing(&self) {
        self.0.sharing.is_wanted.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_paired(&self) -> bool {
        let pairing = self.0.sharing.pairing.get();
        pairing.is_some_and(|it| it.borrow().is_some())
    }

    /// `None` until the agent is paired and sharing is wanted.
    pub(crate) fn sharing(&self) -> Option<Sharing> {
        let kubelet = self.0.sharing.pairing.get()?.borrow().clone()?;
        let devices = self.clone();
        let sharing = Sharing { devices, kubelet };
        let is_wanted = self.0.sharing.is_wanted.load(Ordering::Relaxed);
        if !is_wanted && !sharing.own_directory().exists() {
            return None;
        }
        self.want_sharing();
        Some(sharing)
    }

    /// Waits until the devices are shared.
    pub(crate) async fn paired(&self) -> Sharing {
        if let Some(mut pairing) = self.0.sharing.pairing.get().cloned()
            && pairing.wait_for(Option::is_some).await.is_ok()
        {
            loop {
                if let Some(sharing) = self.sharing() {
                    return sharing;
                }
                tokio::time::sleep(SYNC_INTERVAL).await;
            }
        }
        std::future::pending().await
    }

    /// Whether the kubelet hands out a vendor's GPUs without asking the agent.
    pub(super) fn is_left_to_kubelet(&self, vendor: Vendor) -> bool {
        self.0.sharing.direct.lock().contains(&vendor)
    }
}

impl Sharing {
    /// Serves the vendors' plugins and the kubelet. Never returns.
    pub(crate) async fn serve(&self) {
        // Plugins in the kubelet's directory are the kubelet's from now on.
        self.devices.drop_plugins();
        let vendors = async {
            if let Some(directory) = self.vendor_directory() {
                self.devices.serve(directory).await;
            }
        };
        tokio::join!(vendors, self.keep_in_sync(), self.serve_claims());
    }

    fn state(&self) -> &State {
        &self.devices.0.sharing
    }

    /// Lies below the kubelet's root, so that resetting the kubelet also resets the records.
    fn own_directory(&self) -> PathBuf {
        self.kubelet.root_dir.join("mete")
    }

    /// Upstream kubelets ignore their root directory here, but some distributions do not.
    fn kubelet_directory(&self) -> PathBuf {
        let below_root = self.kubelet.root_dir.join("device-plugins");
        if below_root.is_dir() {
            below_root
        } else {
            DEFAULT_DIRECTORY.into()
        }
    }

    fn registry_directory(&self) -> PathBuf {
        self.kubelet.root_dir.join("plugins_registry")
    }

    /// Where the vendors' plugins register with the agent.
    fn vendor_directory(&self) -> Option<PathBuf> {
        let is_kubelets = |path: &Path| {
            path == Path::new(DEFAULT_DIRECTORY) || path.parent() == Some(&self.kubelet.root_dir)
        };
        match &self.devices.0.settings.plugins {
            Plugins::Off => None,
            Plugins::At(directory) if !is_kubelets(directory) => Some(directory.clone()),
            Plugins::At(_) | Plugins::Usual => Some(self.own_directory().join("device-plugins")),
        }
    }
}

/// Repeats an attempt until it succeeds. After `until`, returns its last error.
async fn retry<T, E, F>(until: Instant, attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    loop {
        match attempt().await {
            Err(_) if Instant::now() < until => {}
            outcome => return outcome,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
