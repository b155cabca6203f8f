//! Translates extended resources, of pods and of Nodes, into the ledger's devices.
//!
//! A device names the resource that yields it in an attribute. So a pod that asks for
//! `nvidia.com/gpu` gets such a device whatever its class, and a fraction of it if it has time slices.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use mete_proto::kubelet::devices::{DOMAIN, DRA_NAME, RESOURCE, SLICES, UNENFORCED, resource_of};
use mete_sdk::model::constraints::POD_ONLY;
use mete_sdk::model::device::WHOLE;
use mete_sdk::model::task::KubeletGpus;
use mete_sdk::model::{ClassPath, Device, DeviceWant};
use mete_sdk::{Claim, Resources, Shape};

use crate::pod::whole;

/// A longer list would make a constraint too long, and rules out little.
const MAX_DRA_NAMES: usize = 16;

/// Whether an extended resource counts GPUs or their partitions, and not such things as their memory.
pub(crate) fn is_gpu_resource(resource: &str) -> bool {
    match resource.split_once('/') {
        None | Some((DOMAIN, _)) => false,
        Some(("gpu.intel.com", name)) => ["i915", "xe"].contains(&name),
        Some(("amd.com", name)) if name.contains("_nps") => true,
        Some((_, name)) => ["gpu", "gpu.shared"].contains(&name) || name.starts_with("mig-"),
    }
}

/// The GPUs that a Node has as extended resources, with what the vendors' labels say of them.
pub(crate) fn advertised_gpus(node: &Node) -> Vec<KubeletGpus> {
    let status = node.status.clone().unwrap_or_default();
    let present = status
        .capacity
        .iter()
        .flatten()
        .filter(|(name, it)| is_gpu_resource(name) && whole(it) > Some(0));
    let all = present.map(|(resource, _)| {
        let label = |suffix: &str| {
            node.labels().get(&format!(
                "{}.{suffix}",
                resource.trim_end_matches(".shared")
            ))
        };
        let product = label("product").or_else(|| label("product-name"));
        let product = product.or_else(|| node.labels().get("cloud.google.com/gke-accelerator"));
        let healthy = status
            .allocatable
            .as_ref()
            .and_then(|it| whole(it.get(resource)?));
        let mut gpus = KubeletGpus::default();
        gpus.resource.clone_from(resource);
        product
            .map_or("", |it| it.trim_end_matches("-SHARED"))
            .clone_into(&mut gpus.product);
        gpus.slices = label("replicas")
            .and_then(|it| it.parse().ok())
            .unwrap_or(1)
            .max(1);
        gpus.count = u32::try_from(healthy.unwrap_or(0))
            .unwrap_or(u32::MAX)
            .div_ceil(gpus.slices);
        gpus
    });
    all.collect()
}

/// The extended resource or DRA driver that yields a device.
pub(crate) fn source_of(device: &Device) -> Option<&str> {
    device.attributes.get(RESOURCE).map(String::as_str)
}

/// What one unit of a resource is in the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unit {
    pub(crate) class: ClassPath,
    /// The units of one device.
    pub(crate) slices: u32,
}

impl Unit {
    /// The narrowest class and the largest share that cover all these devices.
    pub(crate) fn of<'a>(devices: impl IntoIterator<Item = &'a Device>) -> Option<Self> {
        let mut units = devices.into_iter().map(|it| Self {
            class: it.class.clone(),
            slices: it
                .attributes
                .get(SLICES)
                .and_then(|it| it.parse().ok())
                .unwrap_or(1)
                .max(1),
        });
        let first = units.next()?;
        units.try_fold(first, |mut all, one| {
            while !one.class.is_within(&all.class) {
                all.class = all.class.as_str().rsplit_once('/')?.0.parse().ok()?;
            }
            all.slices = all.slices.min(one.slices);
            Some(all)
        })
    }

    /// The units by resource, without GPUs whose quota is not enforced.
    pub(crate) fn all<'a>(devices: impl IntoIterator<Item = &'a Device>) -> BTreeMap<String, Self> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for device in devices
            .into_iter()
            .filter(|it| !it.class.as_str().starts_with(UNENFORCED))
        {
            if let Some(source) = source_of(device) {
                groups.entry(source).or_default().push(device);
            }
        }
        let units = groups
            .into_iter()
            .filter_map(|(source, all)| Some((source.to_owned(), Self::of(all)?)));
        units.collect()
    }

    /// Thousandths of a device.
    pub(crate) fn milli(&self) -> u32 {
        (WHOLE / self.slices).max(1)
    }

    /// A request can have only one fraction, so more slices than a device has count as whole devices.
    pub(crate) fn want(&self, count: u32) -> DeviceWant {
        let (count, milli) = match count < self.slices {
            true => (1, (count * self.milli()).min(WHOLE)),
            false => (count.div_ceil(self.slices), WHOLE),
        };
        DeviceWant {
            class: self.class.clone(),
            count,
            milli,
        }
    }
}

/// Adds requests to a shape, which names each class once.
pub(crate) fn add(wants: impl IntoIterator<Item = DeviceWant>, shape: &mut Shape) {
    for new in wants {
        match shape
            .devices
            .iter_mut()
            .find(|want| want.class == new.class)
        {
            Some(want) if want.milli + new.milli <= WHOLE => want.milli += new.milli,
            Some(want) => (want.count, want.milli) = (want.count.saturating_add(new.count), WHOLE),
            None => shape.devices.push(new),
        }
    }
    shape.devices.sort();
}

/// Replaces the requests for these resources by the devices that they yield.
pub(crate) fn translate(mut shape: Shape, units: &BTreeMap<String, Unit>) -> Shape {
    let wants = std::mem::take(&mut shape.devices).into_iter();
    let wants = wants.map(|it| {
        units
            .get(&resource_of(&it.class))
            .map_or(it.clone(), |unit| unit.want(it.count))
    });
    add(wants, &mut shape);
    shape
}

/// Where a pod's GPUs may come from. A class alone does not say that.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    /// Extended resources and DRA drivers.
    pub(crate) names: BTreeSet<String>,
    /// The pod also asks for GPUs by class.
    pub(crate) has_others: bool,
    /// The Nodes with GPUs that its selectors can match, if they rule out any.
    pub(crate) nodes: Option<BTreeSet<String>>,
    /// The names of those GPUs in their drivers; empty for any.
    pub(crate) dra_names: BTreeSet<String>,
}

impl Sources {
    pub(crate) fn constrain(&self, mut claim: Claim) -> Claim {
        if (1..=MAX_DRA_NAMES).contains(&self.dra_names.len()) {
            let names = Vec::from_iter(self.dra_names.iter().map(String::as_str)).join("|");
            claim = claim.only_where(&format!("dev/gpu:{DRA_NAME}={names}"));
        }
        let names = Vec::from_iter(self.names.iter().map(String::as_str)).join("|");
        match (names.is_empty(), self.has_others) {
            (true, _) => claim,
            (false, true) => claim.tolerate(POD_ONLY),
            (false, false) => claim
                .tolerate(POD_ONLY)
                .only_where(&format!("dev/gpu:{RESOURCE}={names}")),
        }
    }

    /// Drops the free devices that the pod cannot use, given all `devices` of the node.
    pub(crate) fn narrow(&self, free: &mut Resources, devices: &[Device]) {
        free.devices.retain(|share| {
            let source = devices
                .iter()
                .find(|it| it.id == share.id)
                .and_then(source_of);
            let is_named = source.is_some_and(|it| self.names.contains(it));
            if !share.id.is_pod_only() {
                return is_named
                    || self.names.is_empty()
                    || self.has_others
                    || !share.class.is_gpu();
            }
            // Beside the agent's own devices, these stand only for pods that are running already.
            is_named
                && !devices
                    .iter()
                    .any(|it| !it.id.is_pod_only() && source_of(it) == source)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(class: &str, slices: &str) -> Device {
        let attributes = [(RESOURCE, "nvidia.com/gpu"), (SLICES, slices)];
        Device {
            id: "0".parse().expect("an id"),
            class: class.parse().expect("a class"),
            attributes: attributes
                .map(|(name, it)| (name.to_owned(), it.to_owned()))
                .into(),
            healthy: true,
        }
    }

    #[test]
    fn request_covers_every_device_of_its_resource() {
        let wanted = |devices: &[Device], count| {
            let class = "gpu/nvidia.com".parse().expect("a class");
            let shape = Shape {
                devices: vec![DeviceWant {
                    class,
                    count,
                    milli: WHOLE,
                }],
                ..Shape::default()
            };
            let want = translate(shape, &Unit::all(devices)).devices.remove(0);
            format!("{} {}x{}", want.class, want.count, want.milli)
        };
        let (sliced, whole) = (device("gpu/a100", "4"), device("gpu/t4", ""));
        assert_eq!(
            [1, 3, 4, 5].map(|it| wanted(std::slice::from_ref(&sliced), it)),
            [
                "gpu/a100 1x250",
                "gpu/a100 1x750",
                "gpu/a100 1x1000",
                "gpu/a100 2x1000"
            ]
        );
        assert_eq!(wanted(&[sliced, whole], 2), "gpu 2x1000");
        assert_eq!(
            wanted(&[device("kubelet-gpu/t4", "")], 1),
            "gpu/nvidia.com 1x1000"
        );
    }

    #[test]
    fn tells_gpus_from_their_memory() {
        let gpus = [
            "nvidia.com/gpu",
            "nvidia.com/gpu.shared",
            "nvidia.com/mig-1g.5gb",
            "amd.com/cpx_nps4",
        ];
        assert!(gpus.into_iter().all(is_gpu_resource));
        assert!(
            ![
                "nvidia.com/gpumem",
                "mete/gpu",
                "gpu.intel.com/tiles",
                "cpu"
            ]
            .into_iter()
            .any(is_gpu_resource)
        );
    }
}
