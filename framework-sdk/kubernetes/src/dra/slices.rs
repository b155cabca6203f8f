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

/// On a slice: a digest of its whole pool, to tell whether that has changed.
const DIGEST: &str = "mete/digest";

/// A device, and its NUMA node if that is one.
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
pub(super) async fn publish(shared: &Shared, known: &DraStores) -> kube::Result<()> {
    if !shared.capacity.is_fresh() {
        return Ok(());
    }
    let changes = changes(shared, known);
    let nodes: BTreeSet<&str> = changes.iter().map(|change| &*change.node).collect();
    for claim in known.claims.state() {
        // A device of theirs may have failed.
        if results(&claim).any(|it| it.driver == DRIVER && nodes.contains(&*it.pool)) {
            requeue_users(shared, &claim);
        }
    }
    let written = futures_util::stream::iter(changes).map(|change| write(shared, change));
    let mut written: Vec<_> = written.buffer_unordered(MAX_CONCURRENT).collect().await;
    let classes: Api<DeviceClass> = Api::all(shared.client.clone());
    for (name, class) in missing_classes(shared, known) {
        let (params, object) = (PatchParams::apply(MANAGER), device_class(&name, &class));
        let made = classes.patch(&name, &params, &Patch::Apply(object)).await;
        written.push(ignore_stale(made));
    }
    written.into_iter().collect()
}

/// By node, what pods were granted by way of a ResourceClaim.
fn held(shared: &Shared, known: &DraStores) -> BTreeMap<String, BTreeSet<DeviceId>> {
    let mut held: BTreeMap<String, BTreeSet<DeviceId>> = BTreeMap::new();
    for claim in known.claims.state() {
        for result in results(&claim).filter(|result| result.driver == DRIVER) {
            let runs = users(&claim).filter_map(|uid| shared.runs.run_of(uid).ok()?.1);
            let ids = runs.flat_map(|run| run.resources.devices).map(|it| it.id);
            let ids = ids.filter(|id| device_name(id) == result.device);
            held.entry(result.pool.clone()).or_default().extend(ids);
        }
    }
    held
}

fn listed<'a>(place: &'a NodeCapacity, held: Option<&BTreeSet<DeviceId>>) -> Vec<Listed<'a>> {
    let numa = |id: &DeviceId| match place.agent.topology.as_ref()?.devices.get(id)?[..] {
        [node] => Some(node),
        _ => None,
    };
    let free = place.room.devices.iter().filter(|it| it.milli >= WHOLE);
    let ours: BTreeSet<&DeviceId> = free
        .map(|it| &it.id)
        .chain(held.into_iter().flatten())
        .collect();
    let devices = place.agent.devices.iter();
    devices
        .filter(|it| {
            it.healthy && it.class.as_str().len() <= MAX_VALUE_LEN && ours.contains(&it.id)
        })
        .map(|device| (device, numa(&device.id)))
        .collect()
}

fn changes(shared: &Shared, known: &DraStores) -> Vec<Change> {
    let mut pools: BTreeMap<String, Vec<Arc<ResourceSlice>>> = BTreeMap::new();
    for slice in known.slices.state() {
        pools
            .entry(slice.spec.pool.name.clone())
            .or_default()
            .push(slice);
    }
    let (held, mut changes) = (held(shared, known), Vec::new());
    for (node, place) in shared.capacity.lock().nodes() {
        if place.agent.devices.is_empty() || !shared.nodes.contains(node) {
            continue;
        }
        let before = pools.remove(node).unwrap_or_default();
        if let Some(after) = pool(node, &listed(place, held.get(node)), &before) {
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

/// The slices of a node's next generation; `None` = those that are there will do.
fn pool(
    node: &str,
    devices: &[Listed<'_>],
    before: &[Arc<ResourceSlice>],
) -> Option<BTreeMap<String, Value>> {
    // Another release may have another digest, and then writes once more.
    let mut digest = DefaultHasher::new();
    devices.hash(&mut digest);
    let digest = format!("{:016x}", digest.finish());
    let count = devices.len().div_ceil(MAX_DEVICES);
    let newest = before
        .iter()
        .map(|it| it.spec.pool.generation)
        .max()
        .unwrap_or(0);
    let is_good = |slice: &Arc<ResourceSlice>| {
        slice.spec.pool.generation == newest && slice.annotations().get(DIGEST) == Some(&digest)
    };
    if before.len() == count && before.iter().all(is_good) {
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
        let name = name.replace(|sign: char| !sign.is_ascii_alphanumeric(), "_");
        let begins_well = name.starts_with(|sign: char| !sign.is_ascii_digit());
        let number = value.parse::<i64>().ok().map(|it| json!({ "int": it }));
        let value = number.or_else(|| text(value))?;
        (begins_well && name.len() <= MAX_NAME_LEN).then_some((name, value))
    });
    let usual = [
        ("id", text(device.id.as_str())),
        ("class", text(device.class.as_str())),
        (
            "resource.kubernetes.io/numaNode",
            numa.map(|node| json!({ "int": node })),
        ),
    ];
    let mut attributes: Map<String, Value> = own.take(MAX_ATTRIBUTES - usual.len()).collect();
    for (name, value) in usual {
        attributes.extend(value.map(|value| (name.to_owned(), value)));
    }
    json!({ "name": device_name(&device.id), "attributes": attributes })
}

async fn write(shared: &Shared, change: Change) -> kube::Result<()> {
    let slices: Api<ResourceSlice> = Api::all(shared.client.clone());
    let params = PatchParams::apply(MANAGER).force();
    for (name, slice) in &change.after {
        slices.patch(name, &params, &Patch::Apply(slice)).await?;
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
fn missing_classes(shared: &Shared, known: &DraStores) -> BTreeMap<String, String> {
    let places = shared.capacity.lock();
    let devices = places.nodes().values().flat_map(|it| &it.agent.devices);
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
        .filter(|(name, _)| known.classes.get(&ObjectRef::new(name)).is_none())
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

/// What a device is called in its pool. Claims keep it, so it is the same in every release.
pub(super) fn device_name(id: &DeviceId) -> String {
    label(id.as_str())
}

/// A text as a DNS label. One that had to be changed ends with its hash, so that no two become one.
fn label(text: &str) -> String {
    let plain = text
        .chars()
        .take(46)
        .map(|sign| match sign.is_ascii_alphanumeric() {
            true => sign.to_ascii_lowercase(),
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
    fn names_that_kubernetes_takes_stay_and_others_stay_apart() {
        assert_eq!(label("gpu-0"), "gpu-0");
        assert_eq!(label("A"), "a-af63fc4c860222ec");
        assert_ne!(label("gpu/0"), label("gpu.0"));
        assert_eq!(label(&"x".repeat(128)).len(), 63);
        assert_eq!(label("//").len(), 16);
    }

    #[test]
    fn attributes_are_typed_and_those_that_would_be_refused_are_left_out() {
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
    fn a_pool_of_several_slices_is_written_whole_and_only_when_it_has_changed() {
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
