//! Shares the GPUs of a vendor's DRA driver with tasks.
//!
//! The scheduler allocates these GPUs and the driver prepares them, both without asking the agent. But
//! the kubelet saves what was prepared before it starts the pod's sandbox. So the records follow that
//! checkpoint, and the NRI plugin refuses the sandbox while another holds one of its GPUs. The kubelet
//! retries a sandbox without failing the pod.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::DeviceId;
use mete_proto::kubelet::devices::DRA_NAME;
use serde::Deserialize;

use super::Sharing;
use super::records::{Record, Via};
use super::source::read_json;
use super::view::{Usage, whole};
use crate::device::gpu::{Gpu, Vendor};
use crate::device::{Devices, Listed, RESOURCE};
use crate::kubelet::nri::SandboxGate;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CheckpointFile {
    /// A [`Checkpoint`] as JSON text.
    data: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Checkpoint {
    /// May be null but not absent: an unknown format must not read as "no GPU is in use".
    #[serde(deserialize_with = "Option::deserialize")]
    claim_info_state_list: Option<Vec<Claim>>,
}

#[derive(Debug, Deserialize)]
struct Claim {
    #[serde(rename = "ClaimUID")]
    uid: String,
    #[serde(rename = "PodUIDs")]
    pods: Option<BTreeMap<String, serde::de::IgnoredAny>>,
    #[serde(rename = "DriverState")]
    drivers: BTreeMap<String, DriverState>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DriverState {
    devices: Option<Vec<DriverDevice>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DriverDevice {
    device_name: String,
}

/// A GPU that a vendor's driver has prepared for a pod.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Prepared {
    pub(super) vendor: Vendor,
    name: String,
    claim: String,
    pod: String,
}

impl Prepared {
    /// `None` unless the GPU is shared.
    pub(super) fn record(&self, known: &[Listed]) -> Option<Record> {
        let mut devices = known.iter().map(|it| &it.device);
        let device = devices.find(|it| {
            it.attributes.get(DRA_NAME) == Some(&self.name)
                && (it.attributes.get(RESOURCE)).is_some_and(|source| is_from(source, self.vendor))
        })?;
        let via = Via::Driver(self.claim.clone());
        Some(Record::new(whole(device), Some(self.pod.clone()), via))
    }
}

fn parse(data: &str) -> serde_json::Result<BTreeSet<Prepared>> {
    let (checkpoint, mut all): (Checkpoint, _) = (serde_json::from_str(data)?, BTreeSet::new());
    for claim in checkpoint.claim_info_state_list.into_iter().flatten() {
        for vendor in [Vendor::Nvidia, Vendor::Amd] {
            let state = claim.drivers.get(vendor.dra_driver());
            for device in state.into_iter().flat_map(|it| &it.devices).flatten() {
                all.extend(claim.pods.iter().flatten().map(|(pod, _)| Prepared {
                    vendor,
                    name: device.device_name.clone(),
                    claim: claim.uid.clone(),
                    pod: pod.clone(),
                }));
            }
        }
    }
    Ok(all)
}

/// Whether a description's resource is this vendor's driver, or the driver's MIG instances.
pub(super) fn is_from(resource: &str, vendor: Vendor) -> bool {
    resource.split('/').next() == Some(vendor.dra_driver())
}

impl Devices {
    /// A shared GPU's resource, and its name in the driver.
    pub(in crate::device) fn in_driver(&self, gpu: &Gpu) -> Option<(String, String)> {
        let mut all = self.kubelet_gpus().into_iter();
        all.find_map(|gpus| {
            let (name, _) = gpus.shared.into_iter().find(|(_, id)| gpu.is_named(id))?;
            is_from(&gpus.resource, gpu.vendor).then_some((gpus.resource, name))
        })
    }

    /// The UIDs of the ResourceClaims that only monitor GPUs. The kubelet does not know that of them.
    pub(super) fn admin_claims(&self) -> BTreeSet<String> {
        let all = self.kubelet_gpus().into_iter();
        all.flat_map(|it| it.admin_claims).collect()
    }

    /// As [`Self::in_driver`], for the device that stands for the GPU.
    pub(super) fn device_in_driver(&self, id: &DeviceId) -> Option<(String, String)> {
        match &self.gpus_of(id)[..] {
            [gpu] => self.in_driver(gpu),
            _ => None,
        }
    }
}

impl Sharing {
    /// The GPUs in the kubelet's checkpoint of ResourceClaims, except those that are only monitored.
    pub(super) fn prepared(&self) -> Result<BTreeSet<Prepared>, String> {
        let path = self.kubelet.root_dir.join("dra_manager_state");
        let CheckpointFile { data } = read_json(&path)?;
        // A node without these drivers must not depend on the format.
        if !data.contains("\"gpu.") {
            return Ok(BTreeSet::new());
        }
        let mut all =
            parse(&data).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let monitors = self.devices.admin_claims();
        all.retain(|gpu| !monitors.contains(&gpu.claim));
        Ok(all)
    }

    /// The same for one pod. Without a readable checkpoint there are none, and no task starts with a GPU.
    fn prepared_for(&self, pod: &str) -> Vec<Prepared> {
        let all = self.prepared().unwrap_or_default();
        all.into_iter().filter(|it| it.pod == pod).collect()
    }

    /// Records a pod's GPUs, and fails if another holds one of them. Blocks.
    fn admit(&self, gpus: &[Prepared]) -> Result<(), String> {
        // The first sync follows the adoption of the previous agent's runs.
        if self.state().saved.lock().is_none() {
            return Err("the agent is starting".to_owned());
        }
        // Only the records in memory matter here, so a full disk does not stop pods.
        let _logged_later = self.sync_blocking();
        let known = self.devices.unmerged();
        let conflict =
            |usage: Usage<'_>| gpus.iter().find_map(|it| self.holder(&usage, it, &known));
        self.with_usage(conflict).map_or(Ok(()), Err)
    }

    /// Who else holds a prepared GPU. If two schedulers have given it to two pods, the driver prepares it for
    /// one. Holding that one back for the other's grant would leave both waiting.
    fn holder(&self, usage: &Usage<'_>, gpu: &Prepared, known: &[Listed]) -> Option<String> {
        let Some(Record { device, .. }) = gpu.record(known) else {
            // It could be any GPU of its vendor.
            let tasks = usage.holds.iter().filter(|it| it.pod.get().is_none());
            let mut held = tasks.flat_map(|it| self.devices.gpus_in(it));
            let held = held.find(|it| it.vendor == gpu.vendor)?;
            return Some(format!("a mete task holds {}", held.uuid));
        };
        let mut runs = usage.holds.iter().filter(|it| it.has(&device.id));
        if runs.any(|it| {
            it.pod.get().is_none_or(|pod| {
                pod.claimed
                    .get(&device.id)
                    .is_none_or(|it| it.name != gpu.name)
            })
        }) {
            return Some(format!("a mete task holds {}", device.id));
        }
        let mut records = usage.records.of_device(&device.id);
        records
            .find(|it| it.driver_claim().is_none())
            .map(Record::describe)
    }
}

impl SandboxGate for Devices {
    fn applies_to(&self, pod: &str) -> bool {
        self.sharing()
            .is_some_and(|it| !it.prepared_for(pod).is_empty())
    }

    fn admit(&self, pod: &str) -> Result<(), String> {
        self.sharing()
            .map_or(Ok(()), |it| it.admit(&it.prepared_for(pod)))
    }
}
