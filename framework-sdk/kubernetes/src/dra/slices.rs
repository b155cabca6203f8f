//! Publishes the agents' devices as ResourceSlices, one pool per node, and their classes as
//! DeviceClasses.
//!
//! The scheduler assumes that a listed device is free unless a ResourceClaim has it. A pool
//! therefore lists the devices that are free, offered to this framework, or held through a
//! ResourceClaim.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use futures_util::StreamExt as _;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceSlice};
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt as _};
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::{ClassPath, Device, DeviceId};
use serde_json::{Map, Value, json};

use super::{CLASS, DRIVER, requeue_users, results, users};
use crate::capacity::NodeCapacity;
use crate::shared::{DraStores, Shared};
use crate::util::ignore_stale;
use crate::util::{MANAGER, hash};

/// The API server's limits on a slice and on a device's attributes.
const MAX_DEVICES: usize = 128;
const MAX_ATTRIBUTES: usize = 32;
const MAX_NAME_LEN: usize = 32;
const MAX_VALUE_LEN: usize = 64;

const MAX_CONCURRENT: usize = 16;

/// Slice annotation: a digest of the whole pool, to detect changes.
const DIGEST: &str = "mete/digest";

/// A device and its NUMA node, if it has exactly one.
type Listed<'a> = (&'a Device, Option<u32>);

/// A pool that must be rewritten.
#[derive(Debug)]
struct Change {
    node: String,
    before: Vec<Arc<ResourceSlice>>,
    /// By name.
    after: BTreeMap<String, Value>,
}

/// Writes the pools that changed. One failed write does not stop the others.
pub(super) async fn publish(shared: &Shared, stores: &DraStores) -> kube::Result<()> {
    if !shared.capacity.is_fresh() {
        return Ok(());
    }
    let changes = changes(shared, stores);
    let nodes: BTreeSet<&str> = changes.iter().map(|change| &*change.node).collect();
    for claim in stores.claims.state() {
        // One of the claim's devices may have failed.
        if results(&claim).any(|it| it.driver == DRIVER && nodes.contains(&*it.pool)) {
            requeue_users(shared, &claim);
        }
    }
    let written = futures_util::stream::iter(changes).map(|change| write(shared, change));
    let mut written: Vec<_> = written.buffer_unordered(MAX_CONCURRENT).collect().await;
    let classes: Api<DeviceClass> = Api::all(shared.client.clone());
    for (name, class) in missing_classes(shared, stores) {
        let (params, object) = (
            PatchParams::apply(MANAGER),
            shared.owned(device_class(&name, &class)),
        );
        let result = classes.patch(&name, &params, &Patch::Apply(object)).await;
        written.push(ignore_stale(result));
    }
    // An earlier release gave its classes no owner.
    let is_orphan = |it: &Arc<DeviceClass>| {
        it.name_any().starts_with("mete.") && it.owner_references().is_empty()
    };
    let owner = shared.owned(json!({}));
    for class in stores
        .classes
        .state()
        .into_iter()
        .filter(|it| is_orphan(it) && owner != json!({}))
    {
        let result = classes
            .patch(
                &class.name_any(),
                &PatchParams::default(),
                &Patch::Merge(&owner),
            )
            .await;
        written.push(ignore_stale(result));
    }
    written.into_iter().collect()
}

/// The devices granted through ResourceClaims, by node.
fn held_devices(shared: &Shared, stores: &DraStores) -> BTreeMap<String, BTreeSet<DeviceId>> {
    let mut held_devices: BTreeMap<String, BTreeSet<DeviceId>> = BTreeMap::new();
    for claim in stores.claims.state() {
        for result in results(&claim).filter(|result| result.driver == DRIVER) {
            let runs = users(&claim).filter_map(|uid| shared.runs.run_of(uid).ok()?.1);
            let ids = runs.flat_map(|run| run.resources.devices).map(|it| it.id);
            let ids = ids.filter(|id| device_name(id) == result.device);
            held_devices
                .entry(result.pool.clone())
                .or_default()
                .extend(ids);
        }
    }
    held_devices
}

fn available_devices<'a>(
    node_capacity: &'a NodeCapacity,
    held_devices: Option<&BTreeSet<DeviceId>>,
) -> Vec<Listed<'a>> {
    let numa = |id: &DeviceId| match node_capacity.agent.topology.as_ref()?.devices.get(id)?[..] {
        [node] => Some(node),
        _ => None,
    };
    let free = node_capacity
        .available
        .devices
        .iter()
        .filter(|it| it.milli >= WHOLE && !it.id.is_pod_only());
    let ours: BTreeSet<&DeviceId> = free
        .map(|it| &it.id)
        .chain(held_devices.into_iter().flatten())
        .collect();
    let devices = node_capacity.agent.devices.iter();
    devices
        .filter(|it| {
            it.healthy && it.class.as_str().len() <= MAX_VALUE_LEN && ours.contains(&it.id)
        })
        .map(|device| (device, numa(&device.id)))
        .collect()
}

fn changes(shared: &Shared, stores: &DraStores) -> Vec<Change> {
    let mut pools: BTreeMap<String, Vec<Arc<ResourceSlice>>> = BTreeMap::new();
    for slice in stores
        .slices
        .state()
        .into_iter()
        .filter(|it| it.spec.driver == DRIVER)
    {
        pools
            .entry(slice.spec.pool.name.clone())
            .or_default()
            .push(slice);
    }
    let (held_devices, mut changes) = (held_devices(shared, stores), Vec::new());
    for (node, node_capacity) in shared.capacity.lock().nodes() {
        if node_capacity.agent.devices.is_empty() || !shared.nodes.contains(node) {
            continue;
        }
        let before = pools.remove(node).unwrap_or_default();
        if let Some(after) = pool(
            node,
            &available_devices(node_capacity, held_devices.get(node)),
            &before,
        ) {
            let node = node.clone();
            changes.push(Change {
                node,
                before,
                after,
            });
        }
    }
    changes.extend(pools.into_iter().map(|(node, before)| Change {
        node,
        before,
        after: BTreeMap::new(),
    }));
    changes
}

/// The slices of a pool's next generation; `None` if the current ones are up to date.
fn pool(
    node: &str,
    devices: &[Listed<'_>],
    before: &[Arc<ResourceSlice>],
) -> Option<BTreeMap<String, Value>> {
    // The digest may differ between releases, which only costs one extra write.
    let mut digest = DefaultHasher::new();
    devices.hash(&mut digest);
    let digest = format!("{:016x}", digest.finish());
    let count = devices.len().div_ceil(MAX_DEVICES);
    let newest = before
        .iter()
        .map(|it| it.spec.pool.generation)
        .max()
        .unwrap_or(0);
    let is_current = |slice: &Arc<ResourceSlice>| {
        slice.spec.pool.generation == newest && slice.annotations().get(DIGEST) == Some(&digest)
    };
    if before.len() == count && before.iter().all(is_current) {
        return None;
    }
    let generation = newest.saturating_add(1);
    let slices = devices
        .chunks(MAX_DEVICES)
        .enumerate()
        .map(|(index, part)| {
            let name = format!("{}-{index}.{DRIVER}", label(node));
            let devices: Vec<Value> = part.iter().map(device).collect();
            let slice = json!({
                "apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice",
                "metadata": { "name": name, "annotations": { DIGEST: digest } },
                "spec": {
                    "driver": DRIVER, "nodeName": node, "devices": devices,
                    "pool": { "name": node, "generation": generation, "resourceSliceCount": count },
                },
            });
            (name, slice)
        });
    Some(slices.collect())
}

/// Attributes that Kubernetes would refuse are left out.
fn device((device, numa): &Listed<'_>) -> Value {
    let text = |text: &str| (text.len() <= MAX_VALUE_LEN).then(|| json!({ "string": text }));
    let own = device.attributes.iter().filter_map(|(name, value)| {
        let name = name.replace(|ch: char| !ch.is_ascii_alphanumeric(), "_");
        let has_valid_start = name.starts_with(|ch: char| !ch.is_ascii_digit());
        let number = value.parse::<i64>().ok().map(|it| json!({ "int": it }));
        let value = number.or_else(|| text(value))?;
        (has_valid_start && name.len() <= MAX_NAME_LEN).then_some((name, value))
    });
    let standard = [
        ("id", text(device.id.as_str())),
        ("class", text(device.class.as_str())),
        (
            "resource.kubernetes.io/numaNode",
            numa.map(|node| json!({ "int": node })),
        ),
    ];
    let mut attributes: Map<String, Value> = own.take(MAX_ATTRIBUTES - standard.len()).collect();
    for (name, value) in standard {
        attributes.extend(value.map(|value| (name.to_owned(), value)));
    }
    json!({ "name": device_name(&device.id), "attributes": attributes })
}

async fn write(shared: &Shared, change: Change) -> kube::Result<()> {
    let slices: Api<ResourceSlice> = Api::all(shared.client.clone());
    let params = PatchParams::apply(MANAGER).force();
    for (name, slice) in &change.after {
        slices
            .patch(name, &params, &Patch::Apply(shared.owned(slice.clone())))
            .await?;
    }
    for slice in &change.before {
        let name = slice.name_any();
        if !change.after.contains_key(&name) {
            ignore_stale(slices.delete(&name, &DeleteParams::default()).await)?;
        }
    }
    Ok(())
}

/// The device classes and their ancestors that lack a DeviceClass, by its name.
fn missing_classes(shared: &Shared, stores: &DraStores) -> BTreeMap<String, String> {
    let capacity = shared.capacity.lock();
    let devices = capacity.nodes().values().flat_map(|it| &it.agent.devices);
    let devices = devices.filter(|it| !it.id.is_pod_only());
    let classes: BTreeSet<&ClassPath> = devices.map(|device| &device.class).collect();
    let classes = classes.into_iter().map(ClassPath::as_str);
    let all = classes
        .filter(|it| it.len() <= MAX_VALUE_LEN)
        .flat_map(|class| {
            std::iter::successors(Some(class), |class| Some(class.rsplit_once('/')?.0))
        });
    let named = all.map(|class| {
        let parts: Vec<String> = class.split(['/', '.']).map(label).collect();
        (format!("mete.{}", parts.join(".")), class.to_owned())
    });
    named
        .filter(|(name, _)| stores.classes.get(&ObjectRef::new(name)).is_none())
        .collect()
}

fn device_class(name: &str, class: &str) -> Value {
    let is_within = format!("(device.attributes['{DRIVER}'].class + '/').startsWith('{class}/')");
    let expression = format!("device.driver == '{DRIVER}' && {is_within}");
    json!({
        "apiVersion": "resource.k8s.io/v1", "kind": "DeviceClass",
        "metadata": { "name": name, "annotations": { CLASS: class } },
        "spec": { "selectors": [{ "cel": { "expression": expression } }] },
    })
}

/// A device's name in its pool. ResourceClaims store it, so it must be stable across releases.
pub(super) fn device_name(id: &DeviceId) -> String {
    label(id.as_str())
}

/// Converts text to a DNS label. A modified name gets a hash suffix to stay unique.
fn label(text: &str) -> String {
    let plain = text
        .chars()
        .take(46)
        .map(|ch| match ch.is_ascii_alphanumeric() {
            true => ch.to_ascii_lowercase(),
            false => '-',
        });
    match plain.collect::<String>().trim_matches('-') {
        "" => format!("{:016x}", hash(text)),
        plain if plain == text => plain.to_owned(),
        plain => format!("{plain}-{:016x}", hash(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu(id: &str) -> Device {
        Device {
            id: DeviceId::new(id).expect("an id"),
            class: ClassPath::new("gpu/a100").expect("a class"),
            attributes: BTreeMap::new(),
            healthy: true,
        }
    }

    #[test]
    fn sanitized_labels_stay_unique() {
        assert_eq!(label("gpu-0"), "gpu-0");
        assert_eq!(label("A"), "a-af63fc4c860222ec");
        assert_ne!(label("gpu/0"), label("gpu.0"));
        assert_eq!(label(&"x".repeat(128)).len(), 63);
        assert_eq!(label("//").len(), 16);
    }

    #[test]
    fn types_attributes_and_drops_invalid_ones() {
        let (mut one, long) = (gpu("g"), "x".repeat(65));
        for (name, value) in [("memory-mib", "80"), ("3d", "yes"), ("note", &long)] {
            one.attributes.insert(name.to_owned(), value.to_owned());
        }
        let wanted = json!({
            "id": { "string": "g" }, "class": { "string": "gpu/a100" }, "memory_mib": { "int": 80 },
            "resource.kubernetes.io/numaNode": { "int": 1 },
        });
        assert_eq!(device(&(&one, Some(1)))["attributes"], wanted);
    }

    #[test]
    fn pool_is_rewritten_only_on_change() {
        let all: Vec<Device> = (0..129).map(|it| gpu(&format!("g{it}"))).collect();
        let all: Vec<Listed<'_>> = all.iter().map(|device| (device, None)).collect();
        let written = |devices: &[Listed<'_>], before: &[Arc<ResourceSlice>]| {
            let slices = pool("n1", devices, before)?.into_values();
            let slices = slices.map(|it| Arc::new(serde_json::from_value(it).expect("a slice")));
            Some(slices.collect::<Vec<Arc<ResourceSlice>>>())
        };
        let first = written(&all, &[]).expect("it is new");
        assert_eq!((first.len(), written(&all, &first)), (2, None));
        assert!(written(&all, &first[..1]).is_some(), "one is missing");
        let second = written(&all[1..], &first).expect("one device less");
        let pool = &second[0].spec.pool;
        assert_eq!((pool.generation, pool.resource_slice_count), (2, 1));
    }
}
