//! Reads the kubelet's view of devices: its pod resources API and its device checkpoint.
//!
//! The API is current, but has neither pod UIDs nor init containers and is down with the kubelet.
//! The checkpoint has both and is written before a container starts, but it lists ended pods until
//! the kubelet has another reason to write it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::{Sharing, retry};
use crate::device::plugin::dial;
use crate::kubelet::podresources::pod_resources_lister_client::PodResourcesListerClient;
use crate::kubelet::podresources::{
    AllocatableResourcesRequest, ContainerDevices, ListPodResourcesRequest, PodResources,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CheckpointFile {
    data: Checkpoint,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Checkpoint {
    /// May be null but not absent: an unknown format must not read as "no device is in use".
    #[serde(deserialize_with = "Option::deserialize")]
    pod_device_entries: Option<Vec<Entry>>,
    registered_devices: BTreeMap<String, Option<Vec<String>>>,
}

#[derive(Debug, Deserialize)]
struct Entry {
    #[serde(rename = "PodUID")]
    pod: String,
    #[serde(rename = "ResourceName")]
    resource: String,
    #[serde(rename = "DeviceIDs")]
    ids_by_numa_node: BTreeMap<String, Vec<String>>,
}

impl Checkpoint {
    /// The pod's UID, the resource and the device id, for each device of each container.
    pub(super) fn assignments(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.pod_device_entries.iter().flatten().flat_map(|it| {
            let ids = it.ids_by_numa_node.values().flatten();
            ids.map(|id| (&*it.pod, &*it.resource, &**id))
        })
    }

    /// The ids of each resource's healthy devices.
    pub(super) fn healthy(&self) -> BTreeMap<String, Vec<String>> {
        let all = self.registered_devices.clone().into_iter();
        all.filter_map(|(resource, ids)| Some((resource, ids?)))
            .collect()
    }

    /// The resources that are registered or in use.
    pub(super) fn resources(&self) -> impl Iterator<Item = &str> {
        let used = self.assignments().map(|(_, resource, _)| resource);
        self.registered_devices
            .keys()
            .map(String::as_str)
            .chain(used)
    }
}

/// Reads a JSON file. A missing one yields the default.
pub(super) fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T, String> {
    let read = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    read.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

impl Sharing {
    fn checkpoint_path(&self) -> PathBuf {
        self.kubelet_directory().join("kubelet_internal_checkpoint")
    }

    pub(super) fn checkpoint(&self) -> Result<Checkpoint, String> {
        read_json(&self.checkpoint_path()).map(|it: CheckpointFile| it.data)
    }

    /// Makes the kubelet write its checkpoint, as it does for every device list that it receives.
    pub(super) async fn refresh_checkpoint(&self) {
        let path = self.checkpoint_path();
        let written = || path.metadata().and_then(|it| it.modified()).ok();
        let before = written();
        if self.state().resend.send(()).is_ok() {
            let changed = || async { (written() != before).then_some(()).ok_or(()) };
            // A stale checkpoint only delays a release.
            let _stale = retry(Instant::now() + CALL_TIMEOUT, changed).await;
        }
    }

    async fn client(&self) -> Option<PodResourcesListerClient<Channel>> {
        let socket = self.kubelet.root_dir.join("pod-resources/kubelet.sock");
        dial(&socket).await.ok().map(PodResourcesListerClient::new)
    }

    /// The active pods, including one that is being admitted. As a side effect, the kubelet releases
    /// the devices of all other pods.
    pub(super) async fn active_pods(&self) -> Option<Vec<PodResources>> {
        let mut client = self.client().await?;
        let call = timeout(CALL_TIMEOUT, client.list(ListPodResourcesRequest {}));
        Some(call.await.ok()?.ok()?.into_inner().pod_resources)
    }

    /// The devices that the kubelet considers healthy.
    pub(super) async fn allocatable(&self) -> Option<Vec<ContainerDevices>> {
        let mut client = self.client().await?;
        let call = client.get_allocatable_resources(AllocatableResourcesRequest {});
        Some(
            timeout(CALL_TIMEOUT, call)
                .await
                .ok()?
                .ok()?
                .into_inner()
                .devices,
        )
    }
}
