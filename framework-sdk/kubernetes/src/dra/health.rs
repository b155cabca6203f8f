//! Reports the health of a pod's DRA devices in each container's `allocatedResourcesStatus`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceHealth, ResourceStatus};
use k8s_openapi::api::resource::v1::DeviceRequestAllocationResult;
use mete_sdk::node::groups::{DeviceHealth, GroupState};

use super::claims::{cached_claim, device_of, pod_claims};
use super::{DRIVER, results};
use crate::shared::Shared;

/// Adds device health to a status. `group` has the reports of other drivers.
pub(crate) fn add_health(
    shared: &Shared,
    pod: &Pod,
    group: Option<&GroupState>,
    status: &mut PodStatus,
) {
    let mut by_container: BTreeMap<String, Vec<ResourceStatus>> = BTreeMap::new();
    for claim_ref in pod_claims(pod) {
        let Some(claim) = claim_ref
            .name
            .and_then(|name| cached_claim(shared, pod, &name))
        else {
            continue;
        };
        for used in claim_ref.uses {
            let request = used.request.as_str();
            let devices = results(&claim)
                .filter(|it| request.is_empty() || it.request.split('/').next() == Some(request));
            let mut devices: Vec<_> = devices.map(|it| health(shared, group, it)).collect();
            devices.sort_by(|a, b| a.resource_id.cmp(&b.resource_id));
            devices.dedup_by(|a, b| a.resource_id == b.resource_id);
            let status = ResourceStatus {
                name: match request {
                    "" => format!("claim:{}", claim_ref.alias),
                    request => format!("claim:{}/{request}", claim_ref.alias),
                },
                resources: (!devices.is_empty()).then_some(devices),
            };
            by_container.entry(used.container).or_default().push(status);
        }
    }
    let all = [
        &mut status.init_container_statuses,
        &mut status.container_statuses,
    ];
    for container in all.into_iter().flatten().flatten() {
        container.allocated_resources_status = by_container.remove(&container.name);
    }
}

fn health(
    shared: &Shared,
    group: Option<&GroupState>,
    result: &DeviceRequestAllocationResult,
) -> ResourceHealth {
    let resource_id = format!("{}/{}/{}", result.driver, result.pool, result.device);
    let report = if result.driver == DRIVER {
        device_of(shared, result).map(|device| DeviceHealth {
            healthy: device.healthy,
            message: String::new(),
        })
    } else {
        group.and_then(|group| group.health.get(&resource_id).cloned())
    };
    let health = match &report {
        Some(report) if report.healthy => "Healthy",
        Some(_) => "Unhealthy",
        None => "Unknown",
    };
    ResourceHealth {
        health: Some(health.to_owned()),
        message: report.map(|it| it.message).filter(|it| !it.is_empty()),
        resource_id,
    }
}
