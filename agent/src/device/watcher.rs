//! Plugins that do not register but wait to be found: each has a socket in a directory that is
//! watched. Only device plugins and DRA drivers are served.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::task::JoinSet;

use super::Devices;
use super::plugin::dial;
use crate::kubelet::pluginregistration::registration_client::RegistrationClient;
use crate::kubelet::pluginregistration::{InfoRequest, PluginInfo, RegistrationStatus};

const KIND: &str = "DevicePlugin";
const DRIVER: &str = "DRAPlugin";
const VERSION: &str = "v1beta1";
/// How often the directory is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// The longest time that one plugin may take to say what it is.
const ANSWER: Duration = Duration::from_secs(10);
/// Sockets that are looked at, at the most.
const MOST: usize = 256;
/// Between two questions to one that has not answered any of the first ones.
const SELDOM: Duration = Duration::from_secs(30);
/// So many come quickly.
const TRIES: u32 = 10;

/// What tells a socket from the one before it at its path: its inode, which may be given out again
/// at once, and when it was made.
type Identity = (u64, Option<SystemTime>);

/// Looks for plugins in `directory` for ever, whether it is there yet or not.
pub(super) async fn watch(devices: &Devices, directory: Option<PathBuf>) {
    let Some(directory) = directory else { return };
    let mut served = devices.0.is_served.subscribe();
    let mut seen: BTreeMap<PathBuf, Identity> = BTreeMap::new();
    let mut meetings = JoinSet::new();
    loop {
        if !*served.borrow_and_update() {
            // A kubelet asks them; what it is told by others would end them.
            seen.clear();
            meetings.abort_all();
            devices.drivers().keep_only(|_| false);
            if served.changed().await.is_err() {
                return;
            }
            continue;
        }
        let found = sockets(&directory);
        for (path, identity) in &found {
            if seen.get(path) != Some(identity) {
                meetings.spawn(meet_in_time(devices.clone(), path.clone(), *identity));
            }
        }
        devices.drivers().keep_only(|path| found.contains_key(path));
        seen = found;
        while meetings.try_join_next().is_some() {}
        tokio::time::sleep(LOOK).await;
    }
}

/// Tries again for as long as this socket is there. One that is slow keeps no other waiting.
async fn meet_in_time(devices: Devices, socket: PathBuf, identity: Identity) {
    let mut quick = 0..TRIES;
    while identity_of(&socket) == Some(identity) {
        let why = match tokio::time::timeout(ANSWER, meet(&devices, &socket)).await {
            Ok(Ok(())) => return,
            Ok(Err(why)) => why,
            Err(_) => "no answer in time".to_owned(),
        };
        if quick.next().is_none() {
            tokio::time::sleep(SELDOM).await;
            continue;
        }
        tracing::warn!(socket = %socket.display(), why, "a plugin cannot be asked what it is");
        tokio::time::sleep(LOOK).await;
    }
}

fn sockets(directory: &Path) -> BTreeMap<PathBuf, Identity> {
    // Absent on most machines.
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| Some((entry.path(), identity_of(&entry.path())?)));
    sockets.take(MOST).collect()
}

fn identity_of(socket: &Path) -> Option<Identity> {
    let found = socket.symlink_metadata().ok()?;
    found
        .file_type()
        .is_socket()
        .then(|| (found.ino(), found.modified().ok()))
}

/// Asks a plugin what it is, and tells it what became of it.
async fn meet(devices: &Devices, socket: &Path) -> Result<(), String> {
    let channel = dial(socket).await.map_err(|error| error.to_string())?;
    let mut client = RegistrationClient::new(channel);
    let info = client.get_info(InfoRequest {}).await;
    let info = info
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    if info.r#type != KIND && info.r#type != DRIVER {
        // Drivers of other types end when they are refused, and are no matter of this agent's.
        tracing::debug!(
            plugin = info.name,
            kind = info.r#type,
            "a plugin is left alone"
        );
        return Ok(());
    }
    let taken = take_in(devices, socket, &info);
    if let Err(why) = &taken {
        tracing::warn!(plugin = info.name, why, "a plugin is refused");
    }
    let status = RegistrationStatus {
        plugin_registered: taken.is_ok(),
        error: taken.err().unwrap_or_default(),
    };
    let told = client.notify_registration_status(status).await;
    told.map(drop).map_err(|status| status.message().to_owned())
}

fn take_in(devices: &Devices, socket: &Path, info: &PluginInfo) -> Result<(), String> {
    if info.r#type == DRIVER {
        return devices.drivers().take_in(socket, info);
    }
    if !info
        .supported_versions
        .iter()
        .any(|version| version == VERSION)
    {
        let spoken = info.supported_versions.join(", ");
        return Err(format!(
            "none of its versions is spoken here: {spoken}; only {VERSION} is"
        ));
    }
    let own = if info.endpoint.is_empty() {
        socket.to_owned()
    } else {
        PathBuf::from(&info.endpoint)
    };
    devices.take_in(&info.name, own)
}
