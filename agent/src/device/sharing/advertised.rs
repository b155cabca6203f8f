//! Lists the GPUs that Kubernetes advertises on this node, as the framework describes them in a run.
//!
//! The kubelet or the scheduler chooses such a GPU without asking. So the ledger gets as many
//! interchangeable pod-only devices, which name no hardware. A plugin that is registered with the
//! agent has real devices, and the description decides only their class. So does a shared DRA driver.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::POD_ONLY_PREFIX;
use mete_model::task::KubeletGpus;
use mete_model::{ClassPath, Device, DeviceId};
use mete_proto::kubelet::devices::{
    DRA_NAME, HOLDER, PRODUCT, RESOURCE, SLICES, UNENFORCED, resource_of,
};

use crate::core::RunKey;
use crate::device::gpu::{short_name, without_replica};
use crate::device::{Classes, Devices, Listed, MAX_DEVICES};

#[derive(Debug, Default)]
pub(super) struct Advertised {
    /// The newest counts. The framework starts a description before it ends the previous one.
    descriptions: Vec<(RunKey, Vec<KubeletGpus>)>,
    /// The kubelet's ids of the healthy devices, by resource.
    ids: BTreeMap<String, Vec<String>>,
}

/// The class of GPUs, given the product name from the best source.
fn class_of(gpus: &KubeletGpus, product: &str) -> Option<ClassPath> {
    if gpus.is_enforced && gpus.keeps_class {
        return Classes::default().of(&gpus.resource).ok();
    }
    let model = match gpus.resource.split_once('/') {
        _ if !product.is_empty() => short_name(product),
        Some((_, name)) if name.starts_with("mig") => name.replace('.', "-"),
        Some((vendor, _)) => vendor.to_owned(),
        None => gpus.resource.trim_start_matches("gpu.").to_owned(),
    };
    let root = if gpus.is_enforced { "gpu" } else { UNENFORCED };
    ClassPath::new(&format!("{root}/{model}")).ok()
}

/// The id contains the class, so that a pod's grant moves to new devices when that changes.
fn pod_only(gpus: &KubeletGpus, class: &ClassPath, number: usize) -> Option<Listed> {
    let id = format!("{POD_ONLY_PREFIX}{}:{class}:{number}", gpus.resource);
    let attributes = [
        (RESOURCE, Some(gpus.resource.clone())),
        (
            PRODUCT,
            Some(gpus.product.clone()).filter(|it| !it.is_empty()),
        ),
        (SLICES, (gpus.slices > 1).then(|| gpus.slices.to_string())),
    ];
    let attributes = attributes
        .into_iter()
        .filter_map(|(name, it)| Some((name.to_owned(), it?)));
    let device = Device {
        id: DeviceId::new(&id).ok()?,
        class: class.clone(),
        attributes: attributes.collect(),
        healthy: true,
    };
    Some(Listed {
        device,
        nodes: Vec::new(),
    })
}

/// Replaces the time slices of each GPU by the GPU, except where a run holds one by its own id.
fn join_slices(slices: Vec<Listed>, held: &BTreeSet<&str>) -> Vec<Listed> {
    let mut gpus = BTreeMap::<String, Vec<Listed>>::new();
    for slice in slices {
        let id = without_replica(slice.device.id.as_str());
        gpus.entry(id.to_owned()).or_default().push(slice);
    }
    let joined = gpus.into_iter().flat_map(|(id, slices)| {
        // A slice that is not offered speaks for its GPU.
        let worst = slices.iter().min_by_key(|it| it.device.healthy);
        let is_joined = |it: &&Listed| it.device.id.as_str() != id && !held.contains(&*id);
        let Some((mut gpu, id)) = worst
            .filter(is_joined)
            .cloned()
            .zip(DeviceId::new(&id).ok())
        else {
            return slices;
        };
        gpu.device.id = id;
        gpu.device
            .attributes
            .insert(SLICES.to_owned(), slices.len().to_string());
        vec![gpu]
    });
    joined.collect()
}

impl Devices {
    /// Takes a run's description. An empty one ends it.
    pub(crate) fn set_kubelet_gpus(&self, run: &RunKey, gpus: &[KubeletGpus]) {
        let descriptions = &mut self.0.sharing.advertised.lock().descriptions;
        let removed = descriptions.extract_if(.., |(it, _)| it == run).count();
        descriptions.extend((!gpus.is_empty()).then(|| (run.clone(), gpus.to_vec())));
        if removed + gpus.len() > 0 {
            self.0.changes.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn set_kubelet_ids(&self, mut ids: BTreeMap<String, Vec<String>>) {
        ids.values_mut().for_each(|it| it.sort());
        if std::mem::replace(&mut self.0.sharing.advertised.lock().ids, ids.clone()) != ids {
            self.0.changes.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn kubelet_gpus(&self) -> Vec<KubeletGpus> {
        let advertised = self.0.sharing.advertised.lock();
        advertised
            .descriptions
            .last()
            .map(|it| it.1.clone())
            .unwrap_or_default()
    }

    /// Gives a device its final class and attributes. The agent's own settings win.
    pub(in crate::device) fn describe(&self, device: &mut Device) {
        let settings = &self.0.settings;
        let mut named = settings.clean_up.keys().chain(&settings.end_with);
        let resource = device.attributes.get(RESOURCE);
        if let Some(resource) = resource.filter(|it| **it == resource_of(&device.class))
            && !named.any(|it| *it == device.class)
            && let Some(gpus) = self
                .kubelet_gpus()
                .iter()
                .find(|it| it.resource == *resource)
            && gpus.is_enforced
            && let Some(class) = class_of(
                gpus,
                device.attributes.get(PRODUCT).unwrap_or(&gpus.product),
            )
        {
            device.class = class;
        }
        if !device.attributes.contains_key(RESOURCE)
            && let Some((resource, name)) = self.device_in_driver(&device.id)
        {
            let attributes = [(RESOURCE, resource), (DRA_NAME, name)];
            device
                .attributes
                .extend(attributes.map(|(key, it)| (key.to_owned(), it)));
        }
        settings.describe(device);
    }

    /// Adds the pod-only devices to a list, and joins the time slices in it.
    pub(in crate::device) fn with_kubelet_gpus(&self, mut all: Vec<Listed>) -> Vec<Listed> {
        let (holds, mut counts) = (self.live_holds(), BTreeMap::<_, usize>::new());
        let shares = holds.iter().flat_map(|it| &it.shares);
        let sliced = shares
            .map(|it| it.id.as_str())
            .filter(|it| it.contains("::"));
        let held = sliced.map(without_replica).collect();
        for mut gpus in self.kubelet_gpus() {
            let is_own = |it: &mut Listed| {
                let attribute = |name| it.device.attributes.get(name);
                attribute(RESOURCE) == Some(&gpus.resource)
                    && attribute(DRA_NAME).is_none_or(|name| gpus.shared.contains_key(name))
                    && !it.device.id.is_pod_only()
            };
            let mut own = Vec::from_iter(all.extract_if(.., is_own));
            let product = self.complete(&mut gpus);
            if gpus.is_enforced {
                own = join_slices(own, &held);
            }
            // Of the agent's own GPUs, the ledger lacks only those that pods hold without a grant.
            let ungranted = own
                .iter()
                .filter(|it| it.device.attributes.contains_key(HOLDER));
            let count = match own.is_empty() {
                true => usize::try_from(gpus.count).unwrap_or(usize::MAX),
                false => ungranted.count(),
            };
            all.append(&mut own);
            let Some(class) = class_of(&gpus, &product) else {
                continue;
            };
            // Several products can have one class.
            let next = counts
                .entry((gpus.resource.clone(), class.clone()))
                .or_default();
            let numbers = (*next..).take(count.min(MAX_DEVICES.saturating_sub(all.len())));
            all.extend(numbers.filter_map(|it| pod_only(&gpus, &class, it)));
            *next = next.saturating_add(count);
        }
        all.sort_by(|a, b| a.device.id.cmp(&b.device.id));
        all
    }

    /// Adds what the kubelet's ids tell, since a Node may lack the vendor's labels. Returns the product.
    fn complete(&self, gpus: &mut KubeletGpus) -> String {
        let ids = self
            .0
            .sharing
            .advertised
            .lock()
            .ids
            .get(&gpus.resource)
            .cloned()
            .unwrap_or_default();
        let distinct = BTreeSet::from_iter(ids.iter().map(|it| without_replica(it)));
        if gpus.slices <= 1 && distinct.len() < ids.len() {
            gpus.slices = u32::try_from(ids.len() / distinct.len()).unwrap_or(1);
            gpus.count = gpus.count.div_ceil(gpus.slices);
        }
        let machine = self.gpus();
        let found = machine
            .iter()
            .filter(|gpu| distinct.iter().any(|id| gpu.is_named(id)));
        let products = BTreeSet::from_iter(found.map(|it| &it.product));
        let only = products
            .first()
            .filter(|_| products.len() == 1 && gpus.product.is_empty());
        only.map_or(&gpus.product, |it| it).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Settings;

    fn list(change: impl Fn(&mut KubeletGpus), ids: &[&str]) -> Vec<String> {
        let (devices, mut gpus) = (
            Devices::new(Settings::default(), Vec::new(), &[]),
            KubeletGpus::default(),
        );
        (gpus.resource, gpus.count, gpus.is_enforced) = ("nvidia.com/gpu".to_owned(), 2, true);
        change(&mut gpus);
        let ids = ids.iter().map(|it| (*it).to_owned()).collect();
        devices.set_kubelet_ids([(gpus.resource.clone(), ids)].into());
        devices.set_kubelet_gpus(&crate::task_dir::test_key(), &[gpus]);
        let listed = devices.list().into_iter().map(|it| it.device);
        let listed = listed
            .map(|it| format!("{} {:?}", it.class, it.attributes.get(SLICES)))
            .collect();
        devices.set_kubelet_gpus(&crate::task_dir::test_key(), &[]);
        assert_eq!(devices.list(), []);
        listed
    }

    #[test]
    fn class_follows_description() {
        let t4 = |it: &mut KubeletGpus| it.product = "Tesla-T4".to_owned();
        assert_eq!(list(t4, &[]), ["gpu/t4 None"; 2]);
        assert_eq!(list(|_| (), &[]), ["gpu/nvidia.com None"; 2]);
        assert_eq!(
            list(
                |it| {
                    t4(it);
                    it.keeps_class = true;
                },
                &[]
            ),
            ["gpu/nvidia.com None"; 2]
        );
        assert_eq!(
            list(
                |it| {
                    t4(it);
                    it.is_enforced = false;
                },
                &[]
            ),
            ["kubelet-gpu/t4 None"; 2]
        );
        assert_eq!(
            list(|it| it.resource = "nvidia.com/mig-1g.5gb".to_owned(), &[]),
            ["gpu/mig-1g-5gb None"; 2]
        );
    }

    #[test]
    fn time_slices_need_no_label() {
        assert_eq!(
            list(|_| (), &["GPU-a::0", "GPU-a::1"]),
            [r#"gpu/nvidia.com Some("2")"#]
        );
    }
}
