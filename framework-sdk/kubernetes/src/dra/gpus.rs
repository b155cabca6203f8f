//! Reads the GPUs of other DRA drivers from their ResourceSlices, and counts those of a claim.
//!
//! A GPU driver's name starts with `gpu.`, as NVIDIA's, AMD's and Intel's do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    Device as SliceDevice, DeviceClass, DeviceRequestAllocationResult, ResourceClaim, ResourceSlice,
};
use kube::ResourceExt as _;
use mete_proto::kubelet::devices::{DRA_NAME, PRODUCT};
use mete_sdk::FreeAgent;
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::task::KubeletGpus;
use mete_sdk::model::{Device, DeviceShare, DeviceWant};

use super::claims::{cached_claim, pod_claims};
use super::{results, users};
use crate::capacity::Capacity;
use crate::pod::fields::{is_finished, node_of, uid_of};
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

/// A string attribute, whose name may omit the driver's domain.
pub(super) fn text<'a>(driver: &str, device: &'a SliceDevice, name: &str) -> Option<&'a str> {
    let all = device.attributes.as_ref()?;
    let value = all
        .get(name)
        .or_else(|| all.get(&format!("{driver}/{name}")));
    value?.string.as_deref()
}

/// The UUID or PCI address of a device; `None` if it has none, or is not one fixed piece of hardware.
fn hardware<'a>(driver: &str, device: &'a SliceDevice) -> Option<&'a str> {
    let is_fixed = device.consumes_counters.is_none()
        && device.allow_multiple_allocations != Some(true)
        && identify(driver, device).is_some();
    let names = ["uuid", "resource.kubernetes.io/pciBusID", "pciBusID"];
    names
        .into_iter()
        .find_map(|it| text(driver, device, it))
        .filter(|_| is_fixed)
}

/// A device's source and product; `None` for a second listing of a GPU, for passthrough.
fn identify(driver: &str, device: &SliceDevice) -> Option<(String, String)> {
    let text = |name| text(driver, device, name);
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

/// The GPUs in these slices, by Node name. `shared` is filled in if each of a driver's devices on the
/// node is a GPU of its own, so that no allocation of one touches another.
pub(crate) fn by_node<'a>(
    slices: impl Iterator<Item = &'a ResourceSlice>,
) -> BTreeMap<String, Vec<KubeletGpus>> {
    // While a pool changes, a device is listed twice.
    let mut drivers = BTreeMap::<_, BTreeMap<_, _>>::new();
    for spec in slices
        .map(|it| &it.spec)
        .filter(|it| is_gpu_driver(&it.driver))
    {
        for device in spec.devices.iter().flatten() {
            if let Some(node) = spec.node_name.as_ref().or(device.node_name.as_ref()) {
                let devices = drivers.entry((node, &spec.driver)).or_default();
                devices.insert((&spec.pool.name, &device.name), device);
            }
        }
    }
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for ((node, driver), devices) in drivers {
        let names = BTreeSet::from_iter(devices.values().map(|it| &it.name));
        let ids = BTreeSet::from_iter(devices.values().filter_map(|it| hardware(driver, it)));
        let is_shareable = names.len().min(ids.len()) == devices.len();
        let mut kinds = BTreeMap::<_, KubeletGpus>::new();
        for device in devices.into_values() {
            let Some(kind) = identify(driver, device) else {
                continue;
            };
            let gpus = kinds.entry(kind.clone()).or_default();
            (gpus.resource, gpus.product) = kind;
            gpus.count = gpus.count.saturating_add(1);
            let id = hardware(driver, device).filter(|_| is_shareable);
            gpus.shared
                .extend(id.map(|it| (device.name.clone(), it.to_owned())));
        }
        if !kinds.is_empty() {
            nodes
                .entry(node.clone())
                .or_default()
                .extend(kinds.into_values());
        }
    }
    nodes
}

/// The DRA driver of a source, if it has one.
pub(crate) fn driver_of(source: &str) -> Option<&str> {
    Some(source.strip_suffix("/mig").unwrap_or(source)).filter(|it| is_gpu_driver(it))
}

/// The DRA driver that has a device, if tasks share it.
pub(super) fn shared_by(device: &Device) -> Option<&str> {
    driver_of(units::source_of(device)?).filter(|_| !device.id.is_pod_only())
}

/// The claim of the oldest offer with a shared GPU of an agent. A scheduler takes the first GPUs that it
/// finds free, but the masters may have set each aside for one claim. So the claims take turns: the
/// scheduler sees only this one's GPUs, and only its pods pass the filter.
pub(crate) fn turn<'a>(capacity: &'a Capacity, agent: &FreeAgent) -> Option<&'a str> {
    let is_shared = |share: &DeviceShare| {
        agent
            .devices
            .iter()
            .any(|it| it.id == share.id && shared_by(it).is_some())
    };
    let mut offers = capacity
        .offers()
        .filter(|it| it.agent == agent.agent && it.resources.devices.iter().any(is_shared));
    offers.find_map(|it| Some(it.claim.as_ref()?.as_str()))
}

/// The device among a node's that a driver has under this name, if tasks share it.
pub(super) fn shared_device<'a>(
    devices: &'a [Device],
    driver: &str,
    name: &str,
) -> Option<&'a Device> {
    devices.iter().find(|it| {
        it.attributes.get(DRA_NAME).is_some_and(|it| it == name) && shared_by(it) == Some(driver)
    })
}

/// The GPUs of other drivers that a pod is charged for a claim. Of several pods, the first pays.
pub(super) fn charged<'a>(
    pod: &Pod,
    claim: &'a ResourceClaim,
) -> impl Iterator<Item = &'a DeviceRequestAllocationResult> + use<'a> {
    let is_first = users(claim).next() == Some(uid_of(pod));
    results(claim)
        .filter(move |it| is_first && is_gpu_driver(&it.driver) && it.admin_access != Some(true))
}

/// A GPU of a claim that a claim in use has as well. Schedulers do not see each other's latest choices.
pub(super) fn allocated_twice(shared: &Shared, claim: &ResourceClaim) -> Option<String> {
    let is_whole = |it: &&DeviceRequestAllocationResult| {
        is_gpu_driver(&it.driver) && it.admin_access != Some(true) && it.share_id.is_none()
    };
    let own = Vec::from_iter(results(claim).filter(is_whole));
    let others = shared.dra.get().filter(|_| !own.is_empty())?.claims.state();
    let others = others.iter().filter(|it| {
        it.uid() != claim.uid()
            && users(it).any(|uid| {
                shared
                    .pods
                    .get(uid)
                    .is_some_and(|pod| node_of(&pod).is_some() && !is_finished(&pod))
            })
    });
    let mut taken = others.flat_map(|it| results(it)).filter(is_whole);
    let twice = taken.find(|it| {
        own.iter()
            .any(|own| (&own.driver, &own.pool, &own.device) == (&it.driver, &it.pool, &it.device))
    });
    twice.map(|it| it.device.clone())
}

/// The UIDs of the claims that only monitor GPUs, by the name of a pool that they use.
pub(crate) fn admin_claims(claims: &[Arc<ResourceClaim>]) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for claim in claims {
        let gpus = || results(claim).filter(|it| is_gpu_driver(&it.driver));
        if gpus().all(|it| it.admin_access == Some(true)) {
            all.extend(gpus().map(|it| (it.pool.clone(), claim.uid().unwrap_or_default())));
        }
    }
    all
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

/// The pod-only devices that a pod is charged for a claim, each with its source. `None` if the node's
/// `devices` in the ledger lack such a GPU.
pub(super) fn allocated(
    shared: &Shared,
    pod: &Pod,
    claim: &ResourceClaim,
    devices: &[Device],
) -> Option<Vec<(String, DeviceWant)>> {
    let own =
        charged(pod, claim).filter(|it| shared_device(devices, &it.driver, &it.device).is_none());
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
    fn shares_only_distinct_gpus() {
        let shared = |second: serde_json::Value| {
            let first = json!({ "name": "a", "attributes": { "uuid": { "string": "GPU-a" } } });
            let spec = json!({ "driver": "gpu.amd.com", "nodeName": "n", "pool": { "name": "n" }, "devices": [first, second] });
            let slice: ResourceSlice = from_value(json!({ "spec": spec })).expect("a slice");
            Vec::from_iter(
                by_node([&slice].into_iter())["n"][0]
                    .shared
                    .values()
                    .cloned(),
            )
        };
        let named =
            |key: &str, id: &str| json!({ "name": "b", "attributes": { key: { "string": id } } });
        assert_eq!(
            shared(named("pciBusID", "0000:07:00.0")),
            ["GPU-a", "0000:07:00.0"]
        );
        let mut partition = named("uuid", "MIG-b");
        partition["consumesCounters"] = json!([]);
        for other in [named("uuid", "GPU-a"), named("index", "1"), partition] {
            assert_eq!(shared(other), [""; 0]);
        }
    }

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
