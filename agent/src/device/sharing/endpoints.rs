//! Keeps one device plugin registered with the kubelet for each extended resource.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::service::Routes;

use super::proxy::Proxy;
use super::view::kubelet_id;
use super::{SYNC_INTERVAL, Sharing};
use crate::device::listen::{SOCKET, VERSION};
use crate::device::plugin::dial;
use crate::device::registry::Availability;
use crate::device::{Listed, RESOURCE};
use crate::kubelet::authority;
use crate::kubelet::deviceplugin::device_plugin_server::DevicePluginServer;
use crate::kubelet::deviceplugin::registration_client::RegistrationClient;
use crate::kubelet::deviceplugin::{
    Device, DevicePluginOptions, NumaNode, RegisterRequest, TopologyInfo,
};

const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);

/// One resource as advertised to the kubelet.
#[derive(Clone, Debug, PartialEq)]
struct Advertised {
    options: DevicePluginOptions,
    devices: Vec<Device>,
}

/// The endpoints' tasks. Each ends when its sender is dropped.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    senders: BTreeMap<String, watch::Sender<Advertised>>,
    tasks: JoinSet<()>,
}

impl Endpoints {
    pub(super) fn update(&mut self, sharing: &Sharing) {
        let mut previous = std::mem::take(&mut self.senders);
        for (resource, devices) in sharing.resources() {
            let Some(now) = advertised(sharing, &resource, &devices) else {
                continue;
            };
            let sender = previous.remove(&resource).unwrap_or_else(|| {
                let (sender, receiver) = watch::channel(now.clone());
                self.tasks
                    .spawn(keep_registered(sharing.clone(), resource.clone(), receiver));
                sender
            });
            if *sender.borrow() != now {
                sender.send_replace(now);
            }
            self.senders.insert(resource, sender);
        }
        while self.tasks.try_join_next().is_some() {}
    }
}

/// `None` while the resource's own plugin is disconnected: it may be moving back to the kubelet.
fn advertised(sharing: &Sharing, resource: &str, devices: &[Listed]) -> Option<Advertised> {
    // Only if the vendor needs it, because containers then cannot restart while the agent is down.
    let mut pre_start_required = false;
    for Listed { device, .. } in devices {
        if device
            .attributes
            .get(RESOURCE)
            .is_some_and(|it| it == resource)
        {
            match sharing.devices.0.registry.lock().availability(&device.id) {
                Availability::Disconnected => return None,
                Availability::Usable(it) => pre_start_required = it.options.pre_start_required,
                Availability::Failed | Availability::Gone => {}
            }
        }
    }
    let devices = sharing.with_usage(|usage| {
        let describe = |Listed { device, nodes }: &Listed| {
            let is_usable = device.healthy && usage.conflict(resource, &device.id).is_none();
            let nodes: Vec<_> = nodes
                .iter()
                .map(|id| NumaNode { id: (*id).into() })
                .collect();
            Device {
                id: kubelet_id(resource, &device.id).to_owned(),
                health: if is_usable { "Healthy" } else { "Unhealthy" }.to_owned(),
                topology: (!nodes.is_empty()).then_some(TopologyInfo { nodes }),
            }
        };
        devices.iter().map(describe).collect()
    });
    let options = DevicePluginOptions {
        pre_start_required,
        get_preferred_allocation_available: true,
    };
    Some(Advertised { options, devices })
}

async fn keep_registered(
    sharing: Sharing,
    resource: String,
    mut wanted: watch::Receiver<Advertised>,
) {
    let mut is_failing = false;
    while wanted.has_changed().is_ok() {
        let error = register(&sharing, &resource, &mut wanted)
            .await
            .err()
            .map(|it| it.to_string());
        if let Some(error) = error.as_ref().filter(|_| !is_failing) {
            tracing::warn!(
                resource,
                error,
                "cannot register devices with the kubelet; retrying"
            );
        }
        is_failing = error.is_some();
        sleep(SYNC_INTERVAL).await;
    }
}

/// Serves one registration, until the kubelet drops it or the options change.
async fn register(
    sharing: &Sharing,
    resource: &str,
    wanted: &mut watch::Receiver<Advertised>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let directory = sharing.kubelet_directory();
    let mut kubelet = RegistrationClient::new(dial(&directory.join(SOCKET)).await?);
    let Advertised { options, devices } = wanted.borrow_and_update().clone();
    let list = Arc::new(watch::Sender::new(devices));
    let proxy = Proxy {
        sharing: sharing.clone(),
        resource: resource.to_owned(),
        options,
        list: Arc::downgrade(&list),
    };
    let endpoint = format!("mete-{:08x}.sock", crc32c::crc32c(resource.as_bytes()));
    let routes = Routes::new(DevicePluginServer::new(proxy));
    let server = SocketServer::start(&directory.join(&endpoint), routes)?;
    let request = RegisterRequest {
        version: VERSION.to_owned(),
        endpoint,
        resource_name: resource.to_owned(),
        options: Some(options),
    };
    timeout(REGISTER_TIMEOUT, kubelet.register(request)).await??;
    tracing::info!(resource, "registered devices with the kubelet");
    let (since, mut resend) = (Instant::now(), sharing.state().resend.subscribe());
    // A kubelet that starts deletes the socket.
    while server.is_reachable() && (!list.is_closed() || since.elapsed() < REGISTER_TIMEOUT) {
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { break },
            Ok(()) = resend.changed() => {}
            () = sleep(SYNC_INTERVAL) => continue,
        }
        let now = wanted.borrow_and_update().clone();
        if now.options != options {
            break;
        }
        list.send_replace(now.devices);
    }
    Ok(())
}

/// A gRPC server on a Unix socket. Dropping it removes the socket.
#[derive(Debug)]
pub(super) struct SocketServer {
    path: PathBuf,
    task: tokio::task::AbortHandle,
}

impl SocketServer {
    pub(super) fn start(path: &Path, routes: Routes) -> std::io::Result<Self> {
        let _absent = std::fs::remove_file(path);
        let incoming = authority::incoming(crate::private_dir::private_socket(path)?);
        let server = tonic::transport::Server::builder().add_routes(routes);
        let task = mete_client::spawn(server.serve_with_incoming(incoming)).abort_handle();
        Ok(Self {
            path: path.to_owned(),
            task,
        })
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.path.exists() && !self.task.is_finished()
    }
}

impl Drop for SocketServer {
    fn drop(&mut self) {
        self.task.abort();
        let _absent = std::fs::remove_file(&self.path);
    }
}
