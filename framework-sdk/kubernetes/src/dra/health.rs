//! Reports the health of a pod's DRA devices in each container's `allocatedResourcesStatus`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceHealth, ResourceStatus};
use k8s_openapi::api::resource::v1::DeviceRequestAllocationResult;
use mete_sdk::node::groups::{DeviceHealth, GroupState};

use super::claims::{device_of, named, watched};
use super::{DRIVER, results};
use crate::shared::Shared;

/// Adds device health to a status. `group` has the reports of other drivers.
pub(crate) fn show(shared: &Shared, pod: &Pod, group: Option<&GroupState>, status: &mut PodStatus) {
    let mut of_containers: BTreeMap<String, Vec<ResourceStatus>> = BTreeMap::new();
    for one in named(pod) {
        let Some(claim) = one.name.and_then(|name| watched(shared, pod, &name)) else {
            continue;
        };
        for used in one.uses {
            let request = used.request.as_str();
            let devices = results(&claim)
                .filter(|it| request.is_empty() || it.request.split('/').next() == Some(request));
            let mut devices: Vec<_> = devices.map(|it| health(shared, group, it)).collect();
            devices.sort_by(|a, b| a.resource_id.cmp(&b.resource_id));
            devices.dedup_by(|a, b| a.resource_id == b.resource_id);
            let status = ResourceStatus {
                name: match request {
                    "" => format!("claim:{}", one.alias),
                    request => format!("claim:{}/{request}", one.alias),
                },
                resources: (!devices.is_empty()).then_some(devices),
            };
            of_containers
                .entry(used.container)
                .or_default()
                .push(status);
        }
    }
    let all = [
        &mut status.init_container_statuses,
        &mut status.container_statuses,
    ];
    for container in all.into_iter().flatten().flatten() {
        container.allocated_resources_status = of_containers.remove(&container.name);
    }
}

fn health(
    shared: &Shared,
    group: Option<&GroupState>,
    result: &DeviceRequestAllocationResult,
) -> ResourceHealth {
    let resource_id = format!("{}/{}/{}", result.driver, result.pool, result.device);
    let known = if result.driver == DRIVER {
        device_of(shared, result).map(|device| DeviceHealth {
            healthy: device.healthy,
            message: String::new(),
        })
    } else {
        group.and_then(|group| group.health.get(&resource_id).cloned())
    };
    let health = match &known {
        Some(known) if known.healthy => "Healthy",
        Some(_) => "Unhealthy",
        None => "Unknown",
    };
    ResourceHealth {
        health: Some(health.to_owned()),
        message: known.map(|it| it.message).filter(|it| !it.is_empty()),
        resource_id,
    }
}
