//! A scriptable device plugin, which can also misbehave.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use mete_agent::kubelet::deviceplugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use mete_agent::kubelet::deviceplugin::registration_client::RegistrationClient;
use mete_agent::kubelet::deviceplugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse,
    ContainerPreferredAllocationResponse, Device, DevicePluginOptions, Empty, ListAndWatchResponse,
    NumaNode, PreStartContainerRequest, PreStartContainerResponse, PreferredAllocationRequest,
    PreferredAllocationResponse, RegisterRequest, TopologyInfo,
};
use mete_agent::kubelet::pluginregistration::registration_server::{
    Registration, RegistrationServer,
};
use mete_agent::kubelet::pluginregistration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};

/// How a plugin responds to `Allocate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allocates {
    Well,
    /// Never answers.
    Hangs,
    Refuses,
}

#[derive(Debug)]
struct Script {
    devices: watch::Sender<Vec<Device>>,
    allocates: Mutex<Allocates>,
    calls: Mutex<Vec<String>>,
    options: DevicePluginOptions,
}

/// A plugin on a socket of its own; gone when it is dropped.
#[derive(Debug)]
pub(crate) struct Plugin {
    pub(crate) socket: PathBuf,
    script: Arc<Script>,
    /// Its own async runtime, so that dropping it closes every connection.
    runtime: Option<Runtime>,
}

pub(crate) fn device(id: &str, healthy: bool, nodes: &[i64]) -> Device {
    let health = if healthy { "Healthy" } else { "Unhealthy" };
    let nodes: Vec<_> = nodes.iter().map(|id| NumaNode { id: *id }).collect();
    Device {
        id: id.to_owned(),
        health: health.to_owned(),
        topology: (!nodes.is_empty()).then_some(TopologyInfo { nodes }),
    }
}

impl Plugin {
    /// Begins to serve; it does not register by itself.
    pub(crate) fn begin(
        socket: PathBuf,
        devices: Vec<Device>,
        options: DevicePluginOptions,
    ) -> Self {
        let script = Arc::new(Script {
            devices: watch::Sender::new(devices),
            allocates: Mutex::new(Allocates::Well),
            calls: Mutex::default(),
            options,
        });
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let inside = runtime.enter();
        let listener = UnixListener::bind(&socket).expect("a socket");
        let service = DevicePluginServer::new(Served(Arc::clone(&script)));
        tokio::spawn(async move {
            let connections = UnixListenerStream::new(listener);
            let server = tonic::transport::Server::builder().add_service(service);
            server
                .serve_with_incoming(connections)
                .await
                .expect("it serves");
        });
        drop(inside);
        Self {
            socket,
            script,
            runtime: Some(runtime),
        }
    }

    /// Registers at the `kubelet.sock` in its directory.
    pub(crate) async fn register(&self, resource: &str) -> Result<(), Status> {
        let endpoint = self.socket.file_name().expect("a name").to_string_lossy();
        let request = RegisterRequest {
            version: "v1beta1".to_owned(),
            endpoint: endpoint.into_owned(),
            resource_name: resource.to_owned(),
            options: Some(self.script.options),
        };
        register(self.socket.parent().expect("a directory"), request).await
    }

    pub(crate) fn has(&self, devices: Vec<Device>) {
        self.script.devices.send_replace(devices);
    }

    pub(crate) fn allocates(&self, behaviour: Allocates) {
        *self.script.allocates.lock() = behaviour;
    }

    /// Every call for devices that it got: `allocate a b`, `start a b`.
    pub(crate) fn asked(&self) -> Vec<String> {
        self.script.calls.lock().clone()
    }

    /// Dies, with its connections.
    pub(crate) fn die(self) {
        drop(std::fs::remove_file(&self.socket));
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) async fn register(directory: &Path, request: RegisterRequest) -> Result<(), Status> {
    let socket = directory.join("kubelet.sock");
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
    let channel = endpoint.expect("a path").connect().await;
    let unavailable = |error| Status::unavailable(format!("nobody serves: {error}"));
    let mut client = RegistrationClient::new(channel.map_err(unavailable)?);
    client.register(request).await.map(drop)
}

struct Served(Arc<Script>);

impl Served {
    fn note(&self, what: &str, ids: &[String]) {
        let line = format!("{what} {}", ids.join(" "));
        self.0.calls.lock().push(line);
    }
}

type List = Pin<Box<dyn Stream<Item = Result<ListAndWatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl DevicePlugin for Served {
    type ListAndWatchStream = List;

    async fn get_device_plugin_options(
        &self,
        _request: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(self.0.options))
    }

    async fn list_and_watch(&self, _request: Request<Empty>) -> Result<Response<List>, Status> {
        let lists = WatchStream::new(self.0.devices.subscribe());
        let lists = lists.map(|devices| Ok(ListAndWatchResponse { devices }));
        Ok(Response::new(Box::pin(lists)))
    }

    /// Devices whose ids end in the same letter are adjacent.
    async fn get_preferred_allocation(
        &self,
        request: Request<PreferredAllocationRequest>,
    ) -> Result<Response<PreferredAllocationResponse>, Status> {
        let wanted = request.into_inner().container_requests.pop().expect("one");
        let first = wanted
            .must_include_device_i_ds
            .first()
            .expect("one")
            .clone();
        let near = |id: &&String| id.chars().last() == first.chars().last();
        let device_i_ds = wanted
            .available_device_i_ds
            .iter()
            .filter(near)
            .cloned()
            .collect();
        Ok(Response::new(PreferredAllocationResponse {
            container_responses: vec![ContainerPreferredAllocationResponse { device_i_ds }],
        }))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        let ids = request
            .into_inner()
            .container_requests
            .pop()
            .expect("one")
            .devices_ids;
        self.note("allocate", &ids);
        let behaviour = *self.0.allocates.lock();
        match behaviour {
            Allocates::Well => {}
            Allocates::Hangs => std::future::pending().await,
            Allocates::Refuses => return Err(Status::internal("the card is on fire")),
        }
        let response = ContainerAllocateResponse {
            envs: [("CARDS".to_owned(), ids.join(","))].into(),
            ..ContainerAllocateResponse::default()
        };
        Ok(Response::new(AllocateResponse {
            container_responses: vec![response],
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        self.note("start", &request.into_inner().devices_ids);
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

/// A plugin that waits in a directory to be found.
#[derive(Debug)]
pub(crate) struct Found(Arc<Waiting>);

#[derive(Debug)]
struct Waiting {
    info: PluginInfo,
    registration_error: Mutex<Option<String>>,
}

impl Found {
    pub(crate) fn begin(socket: &Path, kind: &str, endpoint: &str) -> Self {
        let info = PluginInfo {
            r#type: kind.to_owned(),
            name: "a.com/gpu".to_owned(),
            endpoint: endpoint.to_owned(),
            supported_versions: vec!["v1".to_owned(), "v1beta1".to_owned()],
        };
        Self::with_info(socket, info)
    }

    pub(crate) fn with_info(socket: &Path, info: PluginInfo) -> Self {
        let waiting = Arc::new(Waiting {
            info,
            registration_error: Mutex::default(),
        });
        let listener = UnixListener::bind(socket).expect("a socket");
        let service = RegistrationServer::new(RegistrationService(Arc::clone(&waiting)));
        let server = tonic::transport::Server::builder().add_service(service);
        tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(listener)));
        Self(waiting)
    }

    /// Why it was refused; empty: it was not.
    pub(crate) fn registration_error(&self) -> Option<String> {
        self.0.registration_error.lock().clone()
    }
}

struct RegistrationService(Arc<Waiting>);

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn get_info(
        &self,
        _request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.0.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        *self.0.registration_error.lock() = Some(request.into_inner().error);
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
