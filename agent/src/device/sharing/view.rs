//! Decides which devices pods and tasks may use, and how the kubelet names them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::device::WHOLE;
use mete_model::{Counters, Device, DeviceId, DeviceShare};
use mete_proto::kubelet::devices::{DRA_NAME, resource_of};

use super::Sharing;
use super::records::{Record, Records};
use crate::device::gpu::{Hold, without_replica};
use crate::device::{Devices, Listed, RESOURCE, of_plugin};
use crate::kubelet::podresources::ContainerDevices;

/// The extended resources that can yield a device: its plugin's, its class and the class's
/// ancestors. Only a plugin's device gets a vendor's name, which would otherwise displace a plugin
/// that is registered with the kubelet.
pub(super) fn resources_of(device: &Device) -> BTreeSet<String> {
    let class = Some(device.class.as_str());
    let classes = std::iter::successors(class, |it| Some(it.rsplit_once('/')?.0));
    let names = classes.filter_map(|it| Some(resource_of(&it.parse().ok()?)));
    let plugin = device
        .attributes
        .get(RESOURCE)
        .filter(|_| !device.attributes.contains_key(DRA_NAME));
    names
        .filter(|it| plugin.is_some() || it.starts_with("mete/"))
        .chain(plugin.cloned())
        .collect()
}

/// A device keeps its plugin's id under the plugin's resource, because monitoring tools and network
/// plugins read that id from the kubelet.
pub(super) fn kubelet_id<'a>(resource: &str, id: &'a DeviceId) -> &'a str {
    of_plugin(id)
        .filter(|(own, _)| *own == resource)
        .map_or(id.as_str(), |(_, id)| id)
}

pub(super) fn is_listed(list: &[ContainerDevices], resource: &str, id: &DeviceId) -> bool {
    let entries = list.iter().filter(|it| it.resource_name == resource);
    entries
        .flat_map(|it| &it.device_ids)
        .any(|it| [it, without_replica(it)].contains(&kubelet_id(resource, id)))
}

pub(super) fn whole(device: &Device) -> DeviceShare {
    DeviceShare {
        id: device.id.clone(),
        class: device.class.clone(),
        milli: WHOLE,
    }
}

/// Whether the devices in use leave too little of a counter that `id` draws on.
fn is_excluded(counters: &Counters, id: &DeviceId, is_used: impl Fn(&DeviceId) -> bool) -> bool {
    let own = counters.draws().find(|(it, _)| *it == id);
    own.zip(counters.left().cloned())
        .is_some_and(|((_, own), mut left)| {
            for (_, draw) in counters.draws().filter(|(it, _)| *it != id && is_used(it)) {
                left.subtract(draw);
            }
            left.shortage(own).is_some()
        })
}

/// The holders of all devices at one moment.
pub(super) struct Usage<'a> {
    pub(super) holds: &'a [Arc<Hold>],
    pub(super) records: &'a mut Records,
    counters: &'a Counters,
}

impl Usage<'_> {
    pub(super) fn is_used(&self, id: &DeviceId) -> bool {
        self.holds.iter().any(|it| it.has(id)) || self.records.of_device(id).next().is_some()
    }

    /// Why the kubelet must not use a device for an extended resource. The kubelet itself keeps
    /// apart the pods that use the same resource.
    pub(super) fn conflict(&self, resource: &str, id: &DeviceId) -> Option<String> {
        let other = self
            .records
            .of_device(id)
            .find(|it| it.resource() != Some(resource));
        let run = self
            .holds
            .iter()
            .filter(|it| it.excludes(id))
            .find_map(|it| match it.pod.get() {
                None => Some(format!("a mete task holds {id}")),
                Some(pod) => pod
                    .claims(id)
                    .then(|| format!("a ResourceClaim holds {id}")),
            });
        other.map(Record::describe).or(run).or_else(|| {
            is_excluded(self.counters, id, |it| self.is_used(it))
                .then(|| format!("{id} overlaps a device that is in use"))
        })
    }
}

impl Sharing {
    /// No run acquires a device, and no record changes, while `action` runs.
    pub(super) fn with_usage<T>(&self, action: impl FnOnce(Usage<'_>) -> T) -> T {
        let counters = &self.devices.0.settings.counters;
        self.devices.with_holds(|holds| {
            let records = &mut *self.state().records.lock();
            action(Usage {
                holds,
                records,
                counters,
            })
        })
    }

    /// The devices that containers can use, by extended resource.
    pub(super) fn resources(&self) -> BTreeMap<String, Vec<Listed>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for listed in self.devices.described() {
            let parts = self.devices.0.settings.parts.get(&listed.device.id);
            if parts.into_iter().flatten().all(|it| it.slice().is_none()) {
                for resource in resources_of(&listed.device) {
                    all.entry(resource).or_default().push(listed.clone());
                }
            }
        }
        all
    }
}

impl Devices {
    /// The devices that the kubelet's pods hold.
    pub(in crate::device) fn pod_shares(&self) -> Vec<DeviceShare> {
        let records = self.0.sharing.records.lock();
        records.0.iter().map(|it| it.device.clone()).collect()
    }

    /// Why a pod keeps a run from its devices. `live` are the other runs.
    pub(in crate::device) fn pod_conflict(
        &self,
        hold: &Hold,
        live: &[Arc<Hold>],
    ) -> Option<String> {
        let records = self.0.sharing.records.lock();
        let is_own = |it: &Record| hold.pod.get().is_some_and(|pod| pod.owns(it));
        let conflicting = |id: &DeviceId| {
            records
                .of_device(id)
                .find(|it| !is_own(it) && (it.device.id == *id || hold.excludes(&it.device.id)))
                .map(Record::describe)
        };
        let is_granted = |id: &DeviceId| hold.has(id) || live.iter().any(|it| it.has(id));
        let counters = &self.0.settings.counters;
        hold.shares.iter().find_map(|DeviceShare { id, .. }| {
            let overlaps = is_excluded(counters, id, |it| {
                is_granted(it) || conflicting(it).is_some()
            }) && !is_excluded(counters, id, is_granted);
            conflicting(id).or_else(|| overlaps.then(|| format!("{id} overlaps a device of a pod")))
        })
    }

    /// Whether a pod has one of these devices without a grant.
    pub(crate) fn any_ungranted(&self, shares: &[DeviceShare]) -> bool {
        let held = self.held_without_grant();
        shares.iter().any(|it| held.contains_key(&it.id))
    }

    /// The devices that the masters must not grant, because they do not know that a pod holds them.
    /// Each comes with the pod's UID, or with `None` if it only overlaps such a device.
    pub(in crate::device) fn held_without_grant(&self) -> BTreeMap<DeviceId, Option<String>> {
        let holds = self.live_holds();
        let mut all = BTreeMap::new();
        for record in &self.0.sharing.records.lock().0 {
            let runs = holds.iter().filter(|it| it.has(&record.device.id));
            let is_granted = runs.filter_map(|it| it.pod.get()).any(|it| it.owns(record));
            if record.pod.is_some() && !is_granted {
                all.insert(record.device.id.clone(), record.pod.clone());
            }
        }
        let counters = &self.0.settings.counters;
        for (id, _) in counters.draws() {
            if is_excluded(counters, id, |it| all.get(it).is_some_and(Option::is_some)) {
                all.entry(id.clone()).or_default();
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vendor_name_requires_plugin() {
        let mut device = Device {
            id: DeviceId::new("0").expect("an id"),
            class: "gpu/nvidia.com".parse().expect("a class"),
            attributes: BTreeMap::new(),
            healthy: true,
        };
        assert_eq!(Vec::from_iter(resources_of(&device)), ["mete/gpu"]);
        device
            .attributes
            .insert(RESOURCE.into(), "nvidia.com/gpu".into());
        assert!(resources_of(&device).contains("nvidia.com/gpu"));
    }
}
