//! Pairs the agent with the kubelet of its machine.
//!
//! The pairing is stored, so it holds while the kubelet is down and when the agent starts first
//! after a reboot. It ends only when the agent starts and finds the kubelet's directory reset.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_common::fs;
use tokio::sync::watch;

use super::detect::{self, Kubelet};

/// The file in the state directory that describes the paired kubelet.
pub(crate) const FILE: &str = "kubelet.json";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The paired kubelet. It never returns to `None`.
pub type Pairing = watch::Receiver<Option<Kubelet>>;

/// Whether the agent shares its machine with a kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// If it is the machine's main agent: root, with the whole machine and the default run directory.
    Auto,
    /// As soon as a kubelet runs.
    On,
    /// Never.
    Off,
}

/// The `kubelet` section of the agent's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Whether to pair.
    pub share: Share,
    /// The kubelet's `--root-dir`.
    pub root_dir: PathBuf,
    /// The Node's name; `None` = detected.
    pub node_name: Option<String>,
    /// The NRI socket of the kubelet's container runtime.
    pub nri_socket: PathBuf,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            share: Share::Auto,
            root_dir: "/var/lib/kubelet".into(),
            node_name: None,
            nri_socket: "/var/run/nri/nri.sock".into(),
        }
    }
}

impl Settings {
    /// The kubelet that runs now.
    pub(crate) fn running(&self) -> Option<Kubelet> {
        detect::find(&self.root_dir).map(|it| self.named(it))
    }

    /// The kubelet of an earlier pairing.
    pub(crate) fn stored(&self, state_directory: &Path) -> Option<Kubelet> {
        let stored: Kubelet =
            serde_json::from_slice(&std::fs::read(state_directory.join(FILE)).ok()?).ok()?;
        (stored.root_dir == self.root_dir && detect::is_installed(&self.root_dir))
            .then(|| self.named(stored))
    }

    fn named(&self, kubelet: Kubelet) -> Kubelet {
        Kubelet {
            node_name: self.node_name.clone().unwrap_or(kubelet.node_name),
            ..kubelet
        }
    }
}

/// Looks for the kubelet now, and again each time it starts, until all receivers are dropped.
pub(crate) fn start(settings: &Settings, state_directory: &Path, is_enabled: bool) -> Pairing {
    if !is_enabled {
        return watch::channel(None).1;
    }
    let (settings, home) = (settings.clone(), state_directory.to_owned());
    let (sender, pairing) = watch::channel(settings.running().or_else(|| settings.stored(&home)));
    mete_client::spawn(async move {
        let mut known = None;
        while !sender.is_closed() {
            let instance = detect::instance(&settings.root_dir);
            if instance != known {
                let (settings, home) = (settings.clone(), home.clone());
                let find = move || settings.running().inspect(|it| store(&home, it));
                if let Ok(Some(kubelet)) = tokio::task::spawn_blocking(find).await {
                    known = instance;
                    sender.send_if_modified(|it| it.replace(kubelet.clone()) != Some(kubelet));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    pairing
}

fn store(state_directory: &Path, kubelet: &Kubelet) {
    let bytes = serde_json::to_vec(kubelet).unwrap_or_default();
    if let Err(error) = fs::replace(
        &state_directory.join(FILE),
        &bytes,
        0o600,
        fs::Sync::FileAndDirectory,
    ) {
        tracing::warn!(%error, "cannot store the pairing with the kubelet");
    }
}
