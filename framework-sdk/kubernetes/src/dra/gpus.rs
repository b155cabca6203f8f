//! Reads the GPUs of other DRA drivers from their ResourceSlices, and counts those of a claim.
//!
//! A GPU driver's name starts with `gpu.`, as NVIDIA's, AMD's and Intel's do.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    Device as SliceDevice, DeviceClass, DeviceRequestAllocationResult, ResourceClaim, ResourceSlice,
};
use kube::ResourceExt as _;
use mete_proto::kubelet::devices::PRODUCT;
use mete_sdk::model::details::KubeletGpus;
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::{Device, DeviceWant};

use super::claims::{cached_claim, pod_claims};
use super::{results, users};
use crate::pod::fields::uid_of;
use crate::pod::milli;
use crate::shared::Shared;
use crate::units;

const MIG: &str = "mig";

pub(super) fn is_gpu_driver(driver: &str) -> bool {
    driver.starts_with("gpu.") && !driver.contains('/')
}

/// MIG instances are a source of their own, so that no request for a whole GPU reclaims them.
fn source(driver: &str, is_mig: bool) -> String {
    match is_mig {
        true => format!("{driver}/{MIG}"),
        false => driver.to_owned(),
    }
}

/// The source that a DeviceClass selects, judged by the strings in its expressions.
pub(super) fn source_of(class: &DeviceClass) -> Option<String> {
    let selectors = class.spec.iter().flat_map(|it| &it.selectors).flatten();
    let strings = selectors
        .flat_map(|it| &it.cel)
        .flat_map(|it| it.expression.split(['\'', '"']));
    let name = class.name_any();
    let driver = strings
        .clone()
        .chain([&*name])
        .find(|it| is_gpu_driver(it))?;
    Some(source(driver, strings.clone().any(|it| it == MIG)))
}

/// A device's source and product; `None` for a second listing of a GPU, for passthrough.
fn identify(driver: &str, device: &SliceDevice) -> Option<(String, String)> {
    let text = |name: &str| {
        let all = device.attributes.as_ref()?;
        all.get(name)
            .or_else(|| all.get(&format!("{driver}/{name}")))?
            .string
            .as_deref()
    };
    let mut product = text("productName")
        .or_else(|| text("model"))
        .unwrap_or_default()
        .to_owned();
    let is_mig = text("type") == Some(MIG);
    if let Some(profile) = text("profile").filter(|_| is_mig) {
        product = format!("{product} MIG {profile}");
        product.truncate(product.floor_char_boundary(128));
    }
    (text("type") != Some("vfio")).then(|| (source(driver, is_mig), product))
}

/// The GPUs in these slices, by Node name. While a pool changes, a device is listed twice.
pub(crate) fn by_node<'a>(
    slices: impl Iterator<Item = &'a ResourceSlice>,
) -> BTreeMap<String, Vec<KubeletGpus>> {
    let mut kinds = BTreeMap::<_, BTreeSet<_>>::new();
    for spec in slices
        .map(|it| &it.spec)
        .filter(|it| is_gpu_driver(&it.driver))
    {
        for device in spec.devices.iter().flatten() {
            let node = spec.node_name.as_ref().or(device.node_name.as_ref());
            if let Some(kind) = node.zip(identify(&spec.driver, device)) {
                kinds
                    .entry(kind)
                    .or_default()
                    .insert((&spec.pool.name, &device.name));
            }
        }
    }
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for ((node, (source, product)), devices) in kinds {
        let mut gpus = KubeletGpus::default();
        (gpus.resource, gpus.product) = (source, product);
        gpus.count = u32::try_from(devices.len()).unwrap_or(u32::MAX);
        nodes.entry(node.clone()).or_default().push(gpus);
    }
    nodes
}

/// The largest part of any capacity that an allocation consumes, in thousandths.
fn share_of(result: &DeviceRequestAllocationResult, device: &SliceDevice) -> u32 {
    let parts = result
        .consumed_capacity
        .iter()
        .flatten()
        .filter_map(|(name, used)| {
            let total = milli(&device.capacity.as_ref()?.get(name)?.value)?;
            let part = (u128::from(milli(used)?) * u128::from(WHOLE)).checked_div(total.into())?;
            u32::try_from(part).ok()
        });
    parts.max().unwrap_or(WHOLE).clamp(1, WHOLE)
}

/// The GPUs that a pod is charged for a claim, each with its source. Of several pods with one claim,
/// the first pays. `None` if the node's `devices` in the ledger lack such a GPU.
pub(super) fn allocated(
    shared: &Shared,
    pod: &Pod,
    claim: &ResourceClaim,
    devices: &[Device],
) -> Option<Vec<(String, DeviceWant)>> {
    let is_first = users(claim).next() == Some(uid_of(pod));
    let own = results(claim)
        .filter(|it| is_first && is_gpu_driver(&it.driver) && it.admin_access != Some(true));
    let mut wants = Vec::new();
    for result in own {
        let slices = shared.dra.get()?.slices.state();
        let pool = slices
            .iter()
            .filter(|it| it.spec.driver == result.driver && it.spec.pool.name == result.pool);
        let chosen = pool
            .clone()
            .flat_map(|it| &it.spec.devices)
            .flatten()
            .find(|it| it.name == result.device)?;
        // A GPU that is attached over a network belongs to no agent.
        if chosen.node_name.is_none() && pool.clone().all(|it| it.spec.node_name.is_none()) {
            continue;
        }
        let (source, product) = identify(&result.driver, chosen)
            .unwrap_or_else(|| (result.driver.clone(), String::new()));
        let is_equal = |it: &&Device| {
            units::source_of(it) == Some(&source)
                && (product.is_empty() || it.attributes.get(PRODUCT) == Some(&product))
        };
        let class = devices.iter().find(is_equal)?.class.clone();
        wants.push((
            source,
            DeviceWant {
                class,
                count: 1,
                milli: share_of(result, chosen),
            },
        ));
    }
    Some(wants)
}

/// The same for all claims of a bound pod, from the cache.
pub(crate) fn held(
    shared: &Shared,
    pod: &Pod,
    devices: &[Device],
) -> Option<Vec<(String, DeviceWant)>> {
    let names = BTreeSet::from_iter(pod_claims(pod).into_iter().filter_map(|it| it.name));
    let all = names
        .iter()
        .map(|name| allocated(shared, pod, &*cached_claim(shared, pod, name)?, devices));
    Some(all.collect::<Option<Vec<_>>>()?.concat())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn reads_nvidias_slices_and_classes() {
        let device = |name: &str, kind: &str| {
            let attributes = json!({ "type": { "string": kind }, "productName": { "string": "A100" }, "profile": { "string": "1g.5gb" } });
            json!({ "name": name, "attributes": attributes })
        };
        let devices = [
            device("a", "gpu"),
            device("b", "gpu"),
            device("c", "mig"),
            device("d", "vfio"),
        ];
        let spec = json!({ "driver": "gpu.nvidia.com", "nodeName": "n", "pool": { "name": "n" }, "devices": devices });
        let slice: ResourceSlice = from_value(json!({ "spec": spec })).expect("a slice");
        let found = by_node([&slice, &slice].into_iter())
            .remove("n")
            .expect("the node");
        let found = Vec::from_iter(
            found
                .iter()
                .map(|it| (&*it.resource, &*it.product, it.count)),
        );
        assert_eq!(
            found,
            [
                ("gpu.nvidia.com", "A100", 2),
                ("gpu.nvidia.com/mig", "A100 MIG 1g.5gb", 1)
            ]
        );

        let selected = |driver: &str, kind: &str| {
            let expression = format!(
                "device.driver == '{driver}' && device.attributes['{driver}'].type == '{kind}'"
            );
            source_of(
                &from_value(
                    json!({ "spec": { "selectors": [{ "cel": { "expression": expression } }] } }),
                )
                .expect("a class"),
            )
        };
        assert_eq!(
            selected("gpu.nvidia.com", "gpu").as_deref(),
            Some(found[0].0)
        );
        assert_eq!(
            selected("gpu.nvidia.com", "mig").as_deref(),
            Some(found[1].0)
        );
        assert_eq!(selected("compute-domain.nvidia.com", "channel"), None);
    }
}
