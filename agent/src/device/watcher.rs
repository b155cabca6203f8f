//! The kubelet's plugin watcher: polls a directory for plugin sockets and registers the device
//! plugins and DRA drivers behind them.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::task::JoinSet;

use super::Devices;
use super::plugin::dial;
use crate::kubelet::pluginregistration::registration_client::RegistrationClient;
use crate::kubelet::pluginregistration::{InfoRequest, PluginInfo, RegistrationStatus};

const DEVICE_PLUGIN: &str = "DevicePlugin";
const DRA_PLUGIN: &str = "DRAPlugin";
const VERSION: &str = "v1beta1";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_SOCKETS: usize = 256;
/// The retry interval after the quick attempts have failed.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const QUICK_ATTEMPTS: u32 = 10;

/// Distinguishes sockets at the same path by inode and modification time, since inodes are reused.
type Identity = (u64, Option<SystemTime>);

/// Polls `directory` for plugins forever, even before it exists.
pub(super) async fn watch(devices: &Devices, directory: Option<PathBuf>) {
    let Some(directory) = directory else { return };
    let mut served = devices.0.is_served.subscribe();
    let mut seen: BTreeMap<PathBuf, Identity> = BTreeMap::new();
    let mut handshakes = JoinSet::new();
    loop {
        if !*served.borrow_and_update() {
            // A kubelet owns the plugins, and a rejection from this agent would make them exit.
            seen.clear();
            handshakes.abort_all();
            devices.drivers().keep_only(|_| false);
            if served.changed().await.is_err() {
                return;
            }
            continue;
        }
        let found = sockets(&directory);
        for (path, identity) in &found {
            if seen.get(path) != Some(identity) {
                handshakes.spawn(retry_handshake(devices.clone(), path.clone(), *identity));
            }
        }
        devices.drivers().keep_only(|path| found.contains_key(path));
        seen = found;
        while handshakes.try_join_next().is_some() {}
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Retries the handshake while the socket exists. Each plugin has its own task, so a slow one
/// delays no other.
async fn retry_handshake(devices: Devices, socket: PathBuf, identity: Identity) {
    let mut quick = 0..QUICK_ATTEMPTS;
    while identity_of(&socket) == Some(identity) {
        let why = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(&devices, &socket)).await
        {
            Ok(Ok(())) => return,
            Ok(Err(why)) => why,
            Err(_) => "the handshake timed out".to_owned(),
        };
        if quick.next().is_none() {
            tokio::time::sleep(SLOW_RETRY_INTERVAL).await;
            continue;
        }
        tracing::warn!(socket = %socket.display(), why, "plugin registration handshake failed");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn sockets(directory: &Path) -> BTreeMap<PathBuf, Identity> {
    // Absent on most machines.
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| Some((entry.path(), identity_of(&entry.path())?)));
    sockets.take(MAX_SOCKETS).collect()
}

fn identity_of(socket: &Path) -> Option<Identity> {
    let found = socket.symlink_metadata().ok()?;
    found
        .file_type()
        .is_socket()
        .then(|| (found.ino(), found.modified().ok()))
}

/// Calls `GetInfo`, registers the plugin and sends it the result.
async fn handshake(devices: &Devices, socket: &Path) -> Result<(), String> {
    let channel = dial(socket).await.map_err(|error| error.to_string())?;
    let mut client = RegistrationClient::new(channel);
    let info = client.get_info(InfoRequest {}).await;
    let info = info
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    if info.r#type != DEVICE_PLUGIN && info.r#type != DRA_PLUGIN {
        // Other plugin types exit when rejected, so they get no answer.
        tracing::debug!(
            plugin = info.name,
            kind = info.r#type,
            "ignoring a plugin of an unsupported type"
        );
        return Ok(());
    }
    let taken = register_plugin(devices, socket, &info);
    if let Err(why) = &taken {
        tracing::warn!(plugin = info.name, why, "rejected a plugin");
    }
    let status = RegistrationStatus {
        plugin_registered: taken.is_ok(),
        error: taken.err().unwrap_or_default(),
    };
    let notified = client.notify_registration_status(status).await;
    notified
        .map(drop)
        .map_err(|status| status.message().to_owned())
}

fn register_plugin(devices: &Devices, socket: &Path, info: &PluginInfo) -> Result<(), String> {
    if info.r#type == DRA_PLUGIN {
        return devices.drivers().register_plugin(socket, info);
    }
    if !info
        .supported_versions
        .iter()
        .any(|version| version == VERSION)
    {
        let versions = info.supported_versions.join(", ");
        return Err(format!(
            "the plugin supports only {versions}, but the agent needs {VERSION}"
        ));
    }
    let own = if info.endpoint.is_empty() {
        socket.to_owned()
    } else {
        PathBuf::from(&info.endpoint)
    };
    devices.register_plugin(&info.name, own)
}
