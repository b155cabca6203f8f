//! The device plugin that the kubelet calls for one extended resource.

use std::sync::Weak;
use std::time::Duration;

use mete_model::DeviceShare;
use mete_proto::internal::v1::DeviceAllocation;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::WatchStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::records::{Record, Via};
use super::view::{kubelet_id, whole};
use super::{SYNC_INTERVAL, Sharing, container, retry};
use crate::device::of_plugin;
use crate::kubelet::deviceplugin::device_plugin_server::DevicePlugin;
use crate::kubelet::deviceplugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse,
    ContainerPreferredAllocationResponse, Device, DevicePluginOptions, Empty, ListAndWatchResponse,
    PreStartContainerRequest, PreStartContainerResponse, PreferredAllocationRequest,
    PreferredAllocationResponse,
};

#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) sharing: Sharing,
    pub(super) resource: String,
    pub(super) options: DevicePluginOptions,
    /// Weak, so that the kubelet's stream ends with the registration.
    pub(super) list: Weak<watch::Sender<Vec<Device>>>,
}

/// Marks the time in which the kubelet allocates, and a moment after the call.
struct Allocating<'a>(&'a Sharing);

impl Drop for Allocating<'_> {
    fn drop(&mut self) {
        self.0.allocating_for(SYNC_INTERVAL);
    }
}

impl Proxy {
    fn timeout(&self) -> Duration {
        self.sharing.devices.0.settings.answer
    }

    fn allocating(&self) -> Allocating<'_> {
        self.sharing.allocating_for(self.timeout());
        Allocating(&self.sharing)
    }

    fn refuse(&self, reason: String) -> Status {
        tracing::warn!(resource = self.resource, reason, "refused devices to a pod");
        Status::failed_precondition(reason)
    }

    fn shares(&self, ids: &[String]) -> Result<Vec<DeviceShare>, String> {
        let known = self
            .sharing
            .resources()
            .remove(&self.resource)
            .unwrap_or_default();
        let find = |id: &String| {
            let found = known
                .iter()
                .find(|it| kubelet_id(&self.resource, &it.device.id) == id);
            found
                .map(|it| whole(&it.device))
                .ok_or_else(|| format!("the device {id} is gone"))
        };
        ids.iter().map(find).collect()
    }

    /// Whether all devices belong to the vendor's plugin for this resource.
    fn is_vendors(&self, shares: &[DeviceShare]) -> bool {
        shares
            .iter()
            .all(|it| of_plugin(&it.id).is_some_and(|(name, _)| name == self.resource))
    }

    /// Waits for the devices' previous pod. The kubelet reuses the devices of a force-deleted pod
    /// while its containers still run.
    async fn wait_for_release(&self, shares: &[DeviceShare], until: Instant) -> Result<(), String> {
        let holders = || async {
            self.sharing.sync().await?;
            let mut records = self.sharing.state().records.lock().0.clone();
            records.retain(|it| shares.iter().any(|share| share.id == it.device.id));
            Ok::<_, String>(records)
        };
        if holders().await?.is_empty() {
            return Ok(());
        }
        // What is still assigned afterwards belongs to an init container of the same pod.
        self.sharing.refresh_checkpoint().await;
        retry(until, || async {
            let previous = holders().await?.into_iter().find(|it| !it.is_assigned());
            previous.map_or(Ok(()), |it| Err(it.describe()))
        })
        .await
    }

    async fn record(&self, shares: &[DeviceShare]) -> Result<(), String> {
        self.sharing.with_usage(|usage| {
            let before = usage.records.0.len();
            for share in shares {
                if let Some(reason) = usage.conflict(&self.resource, &share.id) {
                    usage.records.0.truncate(before);
                    return Err(reason);
                }
                let via = Via::Resource(self.resource.clone());
                usage.records.0.push(Record::new(share.clone(), None, via));
            }
            Ok(())
        })?;
        self.sharing.sync().await
    }

    async fn allocate_one(&self, ids: &[String]) -> Result<ContainerAllocateResponse, String> {
        let (_allocating, until) = (self.allocating(), Instant::now() + self.timeout());
        let (devices, shares) = (&self.sharing.devices, self.shares(ids)?);
        self.wait_for_release(&shares, until).await?;
        self.record(&shares).await?;
        if self.is_vendors(&shares) {
            let replies = devices.allocate(&shares, Vec::new(), until).await;
            if let Some(vendors) = replies.map_err(|it| it.to_string())?.pop() {
                let reply = ContainerAllocateResponse::decode(vendors.reply.as_ref());
                return reply.map_err(|it| it.to_string());
            }
        }
        container::edits(devices, &shares, until)
            .await
            .map(container::reply)
    }
}

#[tonic::async_trait]
impl DevicePlugin for Proxy {
    type ListAndWatchStream = BoxStream<ListAndWatchResponse>;

    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(Response::new(self.options))
    }

    async fn list_and_watch(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let list = self.list.upgrade();
        let list = list.ok_or_else(|| Status::unavailable("the registration has ended"))?;
        let lists =
            WatchStream::new(list.subscribe()).map(|devices| ListAndWatchResponse { devices });
        Ok(Response::new(Box::pin(lists.map(Ok))))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<PreferredAllocationRequest>,
    ) -> Result<Response<PreferredAllocationResponse>, Status> {
        let (_allocating, mut container_responses) = (self.allocating(), Vec::new());
        for request in request.into_inner().container_requests {
            let chosen = self.sharing.choose(&self.resource, &request).await;
            let device_i_ds = chosen.map_err(|reason| self.refuse(reason))?;
            container_responses.push(ContainerPreferredAllocationResponse { device_i_ds });
        }
        Ok(Response::new(PreferredAllocationResponse {
            container_responses,
        }))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        let mut container_responses = Vec::new();
        for request in request.into_inner().container_requests {
            let reply = self.allocate_one(&request.devices_ids).await;
            container_responses.push(reply.map_err(|reason| self.refuse(reason))?);
        }
        Ok(Response::new(AllocateResponse {
            container_responses,
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        let (resource, ids) = (self.resource.clone(), request.into_inner().devices_ids);
        if self.is_vendors(&self.shares(&ids).map_err(|reason| self.refuse(reason))?) {
            let allocation = DeviceAllocation {
                resource,
                ids,
                ..DeviceAllocation::default()
            };
            let started = self
                .sharing
                .devices
                .pre_start(&allocation, Instant::now() + self.timeout());
            started
                .await
                .map_err(|reason| self.refuse(reason.to_string()))?;
        }
        Ok(Response::new(PreStartContainerResponse {}))
    }
}
