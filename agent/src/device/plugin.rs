//! The connection to one device plugin: follows its `ListAndWatch` stream and reconnects with
//! backoff.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_common::Backoff;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::Devices;
use super::names::device_id;
use super::registry::PluginDevice;
use crate::kubelet::deviceplugin::device_plugin_client::DevicePluginClient;
use crate::kubelet::deviceplugin::{
    ContainerPreferredAllocationRequest, Device, DevicePluginOptions, Empty, ListAndWatchResponse,
    PreferredAllocationRequest,
};

/// The timeout for connecting to a plugin and for its metadata calls.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
const MAX_RESOURCES: usize = 256;
/// Link groups are not queried for a plugin with more devices than this.
const MAX_LINKED: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct PluginConnection {
    pub(super) client: DevicePluginClient<Channel>,
    pub(super) options: DevicePluginOptions,
}

/// Connects to a Unix socket with `localhost` as the authority. The default would be the socket's
/// path, which many servers reject.
pub(super) async fn dial(socket: &Path) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
    let origin = tonic::codegen::http::Uri::from_static("http://localhost");
    endpoint
        .origin(origin)
        .connect_timeout(CONNECT_TIMEOUT)
        .connect()
        .await
}

impl Devices {
    /// Starts watching a plugin that has registered, replacing any earlier one for the resource.
    ///
    /// # Errors
    /// A message for the plugin that says why it is rejected.
    pub(super) fn register_plugin(&self, resource: &str, socket: PathBuf) -> Result<(), String> {
        let class = self.0.settings.classes.of(resource);
        let class = class.map_err(|bad| bad.to_string())?;
        let session = self.change(|registry| {
            let has_capacity = registry.resources() < MAX_RESOURCES;
            has_capacity.then(|| registry.register(resource, Instant::now()))
        });
        let Some(session) = session else {
            return Err(format!(
                "the agent already serves the maximum of {MAX_RESOURCES} plugin resources; \
                 remove unused plugins"
            ));
        };
        tracing::info!(resource, %class, socket = %socket.display(), "device plugin registered");
        let follower = Follower {
            devices: self.clone(),
            resource: resource.to_owned(),
            session,
            socket,
        };
        let task = mete_client::spawn(follower.run());
        self.follow(resource, task.abort_handle());
        Ok(())
    }
}

struct Follower {
    devices: Devices,
    resource: String,
    session: u64,
    socket: PathBuf,
}

impl Follower {
    /// Returns when the plugin's socket is gone or has not answered for the grace period.
    async fn run(self) {
        let (mut backoff, mut last_contact) = (Backoff::new(BACKOFF.0, BACKOFF.1), Instant::now());
        loop {
            let mut has_listed = false;
            let end = self.listen(&mut has_listed).await;
            let now = Instant::now();
            self.devices
                .change(|registry| registry.disconnect(&self.resource, self.session, now));
            let why = end
                .err()
                .unwrap_or_else(|| "the plugin closed its ListAndWatch stream".to_owned());
            tracing::warn!(resource = self.resource, why, "device plugin disconnected");
            if has_listed {
                backoff.reset();
                last_contact = now;
            }
            let is_removed = !self.socket.exists();
            if is_removed || last_contact.elapsed() > self.devices.0.settings.grace {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn listen(&self, has_listed: &mut bool) -> Result<(), String> {
        let channel = dial(&self.socket).await;
        let channel = channel.map_err(|error| format!("cannot connect: {}", chain(&error)))?;
        let mut client = DevicePluginClient::new(channel);
        let call =
            tokio::time::timeout(CONNECT_TIMEOUT, client.get_device_plugin_options(Empty {})).await;
        let options = match call {
            Ok(Ok(options)) => options.into_inner(),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                DevicePluginOptions::default()
            }
            Ok(Err(status)) => {
                return Err(format!(
                    "GetDevicePluginOptions failed: {}",
                    status.message()
                ));
            }
            Err(_) => return Err("GetDevicePluginOptions timed out".to_owned()),
        };
        let mut connection = PluginConnection { client, options };
        let list = connection.client.list_and_watch(Empty {}).await;
        let mut list = list
            .map_err(|status| format!("ListAndWatch failed: {}", status.message()))?
            .into_inner();
        loop {
            let message = list.message().await;
            let message = message.map_err(|status| {
                format!("the ListAndWatch stream failed: {}", status.message())
            })?;
            let Some(message) = message else {
                return Ok(());
            };
            let mut devices = self.read(message);
            if connection.options.get_preferred_allocation_available {
                self.link(&mut connection, &mut devices).await;
            }
            let is_ours = self.devices.change(|registry| {
                registry.update(&self.resource, self.session, &connection, devices)
            });
            if !is_ours {
                return Err("another plugin registered for the same resource".to_owned());
            }
            *has_listed = true;
        }
    }

    fn read(&self, message: ListAndWatchResponse) -> BTreeMap<String, PluginDevice> {
        let total = message.devices.len();
        if total > super::MAX_DEVICES {
            let max = super::MAX_DEVICES;
            tracing::warn!(
                resource = self.resource,
                total,
                "the plugin lists too many devices; using only {max}"
            );
        }
        let nameable = |device: &Device| match device_id(&self.resource, &device.id) {
            Ok(_) => true,
            Err(bad) => {
                tracing::warn!("ignoring a device: {bad}");
                false
            }
        };
        let devices = message.devices.into_iter().take(super::MAX_DEVICES);
        devices
            .filter(nameable)
            .map(|device| {
                let nodes = device.topology.into_iter().flat_map(|it| it.nodes);
                let reported = PluginDevice {
                    healthy: device.health == "Healthy",
                    nodes: nodes
                        .filter_map(|node| u32::try_from(node.id).ok())
                        .collect(),
                    link: None,
                };
                (device.id, reported)
            })
            .collect()
    }

    /// Pairs up devices with `GetPreferredAllocation`. The result is only a placement hint.
    async fn link(
        &self,
        connection: &mut PluginConnection,
        devices: &mut BTreeMap<String, PluginDevice>,
    ) {
        let healthy = devices.iter().filter(|(_, reported)| reported.healthy);
        let mut left: Vec<String> = healthy.map(|(id, _)| id.clone()).collect();
        if left.len() > MAX_LINKED {
            return;
        }
        while let [first, _, ..] = left.as_slice() {
            let first = first.clone();
            let request = PreferredAllocationRequest {
                container_requests: vec![ContainerPreferredAllocationRequest {
                    available_device_i_ds: left.clone(),
                    must_include_device_i_ds: vec![first.clone()],
                    allocation_size: 2,
                }],
            };
            let call = connection.client.get_preferred_allocation(request);
            let Ok(Ok(answer)) = tokio::time::timeout(CONNECT_TIMEOUT, call).await else {
                tracing::debug!(
                    resource = self.resource,
                    "GetPreferredAllocation failed; devices have no link groups"
                );
                return;
            };
            let pair = answer.into_inner().container_responses.into_iter().next();
            let pair = pair.map(|pair| pair.device_i_ds).unwrap_or_default();
            for id in pair.iter().filter(|id| left.contains(id)) {
                if let Some(reported) = devices.get_mut(id) {
                    reported.link = Some(first.clone());
                }
            }
            left.retain(|id| *id != first && !pair.contains(id));
        }
    }
}

/// Formats an error with its causes, since the outermost message says little.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
