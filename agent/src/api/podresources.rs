//! The kubelet's pod resources API, which tells monitoring tools who has which cores and devices.
//!
//! Every answer is computed from the agent's ledger. A pod's name and namespace come from its
//! task's labels. Any other task appears as a pod in a namespace named after its framework.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use mete_model::{CpuSet, Device, DeviceId, DeviceShare, Inventory, TaskSpec};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use crate::core::LedgerRow;
use crate::cri::CriRuntime;
use crate::device::of_plugin;
use crate::driver::{self, LedgerSnapshot, Query};
use crate::kubelet::authority;
use crate::kubelet::podresources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use crate::kubelet::podresources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerDevices, ContainerMemory,
    ContainerResources, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, NumaNode, PodResources, TopologyInfo,
};
use crate::not_found::if_found;
use crate::task_dir::run_name;

/// The service of one agent.
#[derive(Clone, Debug)]
pub struct PodResourcesApi {
    queries: mpsc::Sender<Query>,
    /// Knows which container has which cores.
    containers: Option<CriRuntime>,
}

/// Serves at `socket` until the agent ends; the loop answers `queries`.
///
/// # Errors
/// The socket is in use or cannot be created.
pub async fn serve(
    socket: &Path,
    queries: mpsc::Sender<Query>,
    containers: Option<CriRuntime>,
) -> io::Result<()> {
    if UnixStream::connect(socket).await.is_ok() {
        let text = "a kubelet or another agent already serves this socket";
        return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
    }
    if let Some(directory) = socket.parent() {
        std::fs::create_dir_all(directory)?;
    }
    if_found(std::fs::remove_file(socket))?;
    let connections = authority::incoming(crate::private_dir::private_socket(socket)?);
    let api = PodResourcesListerServer::new(PodResourcesApi {
        queries,
        containers,
    });
    let server = tonic::transport::Server::builder().add_service(api);
    let served = server.serve_with_incoming(connections).await;
    served.map_err(io::Error::other)
}

/// Like [`serve`], but only logs a failure.
pub async fn serve_or_log(socket: PathBuf, queries: mpsc::Sender<Query>, containers: CriRuntime) {
    if let Err(error) = serve(&socket, queries, Some(containers)).await {
        let socket = socket.display();
        tracing::warn!(%socket, %error, "cannot serve the pod resources API");
    }
}

impl PodResourcesApi {
    async fn query_ledger(&self) -> Result<LedgerSnapshot, Status> {
        let stopping = || Status::unavailable("the agent is stopping; try again later");
        driver::ledger(&self.queries).await.ok_or_else(stopping)
    }
}

#[tonic::async_trait]
impl PodResourcesLister for PodResourcesApi {
    async fn list(
        &self,
        _request: Request<ListPodResourcesRequest>,
    ) -> Result<Response<ListPodResourcesResponse>, Status> {
        let LedgerSnapshot {
            rows, inventory, ..
        } = self.query_ledger().await?;
        let pod_resources = pods(&rows, &inventory, self.containers.as_ref());
        Ok(Response::new(ListPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _request: Request<AllocatableResourcesRequest>,
    ) -> Result<Response<AllocatableResourcesResponse>, Status> {
        let inventory = self.query_ledger().await?.inventory;
        Ok(Response::new(AllocatableResourcesResponse {
            devices: devices(&inventory.total.devices, &inventory),
            cpu_ids: cpu_ids(&inventory.total.cores),
            memory: memory(&inventory.total),
        }))
    }

    async fn get(
        &self,
        request: Request<GetPodResourcesRequest>,
    ) -> Result<Response<GetPodResourcesResponse>, Status> {
        let wanted = request.into_inner();
        let LedgerSnapshot {
            rows, inventory, ..
        } = self.query_ledger().await?;
        let mut pods = pods(&rows, &inventory, self.containers.as_ref()).into_iter();
        let pod =
            pods.find(|pod| pod.name == wanted.pod_name && pod.namespace == wanted.pod_namespace);
        let GetPodResourcesRequest {
            pod_name,
            pod_namespace,
        } = wanted;
        let missing = || Status::not_found(format!("no pod {pod_namespace}/{pod_name} runs here"));
        Ok(Response::new(GetPodResourcesResponse {
            pod_resources: Some(pod.ok_or_else(missing)?),
        }))
    }
}

/// Namespace and name, if a task is a pod.
pub(super) fn pod_of(spec: &TaskSpec) -> Option<(String, String)> {
    (spec.pod.namespace.clone())
        .zip(spec.pod.name.clone())
        .filter(|_| spec.containers.is_some())
}

/// The live runs that have started, by pod.
fn pods(
    rows: &[LedgerRow],
    inventory: &Inventory,
    runtime: Option<&CriRuntime>,
) -> Vec<PodResources> {
    let mut pods: BTreeMap<(String, String), Vec<ContainerResources>> = BTreeMap::new();
    let live = rows
        .iter()
        .filter(|row| !row.waits && !row.phase.is_terminal());
    for row in live {
        let as_task = || (row.framework_name.clone(), row.key.run.task.to_string());
        let pod = pod_of(&row.spec);
        pods.entry(pod.unwrap_or_else(as_task))
            .or_default()
            .extend(containers(row, inventory, runtime));
    }
    let pod = |((namespace, name), containers)| PodResources {
        name,
        namespace,
        containers,
        cpu_ids: Vec::new(),
        memory: Vec::new(),
    };
    pods.into_iter().map(pod).collect()
}

/// A run's long-lived containers; a process counts as one. The first reports the whole group's
/// memory.
fn containers(
    row: &LedgerRow,
    inventory: &Inventory,
    runtime: Option<&CriRuntime>,
) -> Vec<ContainerResources> {
    let granted = &row.resources;
    let mut memory = memory(granted);
    let mut one = |name: &str, shares: &[DeviceShare], cores: &CpuSet| ContainerResources {
        name: name.to_owned(),
        devices: devices(shares, inventory),
        cpu_ids: cpu_ids(cores),
        memory: std::mem::take(&mut memory),
        dynamic_resources: Vec::new(),
    };
    let Some(group) = &row.spec.containers else {
        return vec![one("main", &granted.devices, &granted.cores)];
    };
    let mut divided = group.divide_devices(&granted.devices);
    let runtime = runtime.filter(|_| !granted.cores.is_empty());
    let all = group.lasting().map(|it| {
        let cores = runtime.map(|runtime| runtime.cores_of(&run_name(&row.key), &it.name));
        one(
            &it.name,
            &divided.remove(&*it.name).unwrap_or_default(),
            &cores.unwrap_or_default(),
        )
    });
    all.collect()
}

fn cpu_ids(cores: &CpuSet) -> Vec<i64> {
    cores.iter().map(i64::from).collect()
}

/// One entry per device, as a kubelet reports them, since each has its own topology.
fn devices(shares: &[DeviceShare], inventory: &Inventory) -> Vec<ContainerDevices> {
    let known: BTreeMap<&DeviceId, &Device> = inventory
        .devices
        .iter()
        .map(|device| (&device.id, device))
        .collect();
    let device = |share: &DeviceShare| {
        // A configured device has no plugin resource, so its class stands in.
        let own = || (share.class.as_str(), share.id.as_str());
        let is_plugins = known
            .get(&share.id)
            .is_none_or(|device| device.attributes.contains_key("resource"));
        let (resource, id) = of_plugin(&share.id)
            .filter(|_| is_plugins)
            .unwrap_or_else(own);
        let topology = inventory.topology.as_ref();
        let nodes = topology.and_then(|topology| topology.devices.get(&share.id));
        ContainerDevices {
            resource_name: resource.to_owned(),
            device_ids: vec![id.to_owned()],
            topology: nodes.map(|nodes| topology_of(nodes.iter().copied())),
        }
    };
    shares.iter().map(device).collect()
}

fn memory(resources: &mete_model::Resources) -> Vec<ContainerMemory> {
    let local = resources.local.iter().map(|(location, amount)| {
        let memory_type = match location.page {
            None => "memory".to_owned(),
            Some(size) => format!("hugepages-{}", size.short()),
        };
        ContainerMemory {
            memory_type,
            size: location
                .page
                .map_or(amount, |size| size.0.saturating_mul(amount)),
            topology: Some(topology_of([location.node])),
        }
    });
    local.collect()
}

fn topology_of(nodes: impl IntoIterator<Item = u32>) -> TopologyInfo {
    let nodes: BTreeSet<u32> = nodes.into_iter().collect();
    TopologyInfo {
        nodes: nodes
            .into_iter()
            .map(|id| NumaNode { id: id.into() })
            .collect(),
    }
}
