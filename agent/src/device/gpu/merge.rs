//! Merges discovered GPUs with static and plugin devices, so that each GPU is offered once.
//!
//! A GPU keeps the id under which a run holds it. Otherwise a plugin's device wins over a static
//! one, and that over the discovered one.

use std::collections::BTreeMap;
use std::path::Path;

use mete_model::{ClassPath, Device, DeviceId};

use super::claim::{Claim, Source};
use super::monitor::POLL_INTERVAL;
use super::{Gpu, GpuName, Selector};
use crate::device::registry::FAULT;
use crate::device::{DEFAULT_DIRECTORY, Devices, Listed};

/// The result of a merge.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Merged {
    /// The devices to report.
    pub(crate) listed: Vec<Listed>,
    /// How many GPUs were left out, by reason. Mere duplicates are not counted.
    pub(crate) withheld: BTreeMap<String, usize>,
    /// Driver errors, unhealthy GPUs and settings that match nothing.
    pub(crate) problems: Vec<String>,
}

fn discovered(gpu: &Gpu) -> Option<Listed> {
    let device = Device {
        id: DeviceId::new(&gpu.uuid).ok()?,
        class: ClassPath::new(&format!("gpu/{}", gpu.model)).ok()?,
        attributes: BTreeMap::new(),
        healthy: true,
    };
    (!gpu.is_split).then_some(Listed {
        device,
        nodes: Vec::new(),
    })
}

impl Devices {
    /// The devices of all sources, including duplicates and those that are withheld.
    pub(in crate::device) fn unmerged(&self) -> Vec<Listed> {
        let (all, mut devices) = (self.gpus(), self.declared());
        devices.extend(all.iter().filter_map(discovered));
        for listed in &mut devices {
            let Device { id, class, .. } = listed.device.clone();
            if let Some(claim) = self.claim(&id, &class, &all) {
                *listed = self.annotate(listed.clone(), &claim);
            }
            self.describe(&mut listed.device);
        }
        devices
    }

    /// Merges the discovered GPUs into the static and plugin devices.
    pub(crate) fn merged(&self) -> Merged {
        let (all, holds, mut devices) = (self.gpus(), self.live_holds(), self.declared());
        let is_new = |new: &Listed| self.0.fixed.iter().all(|it| it.device.id != new.device.id);
        devices.extend(all.iter().filter_map(discovered).filter(is_new));
        let of_pods = self.pod_shares();
        let shares = holds.iter().flat_map(|it| &it.shares).chain(&of_pods);
        let held: Vec<_> = shares
            .filter_map(|it| self.claim(&it.id, &it.class, &all))
            .collect();
        let claims: Vec<_> = devices
            .iter()
            .map(|it| self.claim(&it.device.id, &it.device.class, &all))
            .collect();
        let mut merged = Merged {
            problems: self.gpu_problems(&all),
            ..Merged::default()
        };
        for (listed, claim) in devices.iter().zip(&claims) {
            let Some(claim) = claim else {
                merged.listed.push(listed.clone());
                continue;
            };
            let is_held = held.iter().any(|it| it.id == claim.id);
            let stronger = claims
                .iter()
                .flatten()
                .filter(|it| it.source > claim.source);
            let conflicting = held
                .iter()
                .chain(stronger)
                .find(|it| !is_held && it.conflicts_with(claim));
            let reason = match conflicting {
                Some(conflicting) if conflicting.is_guess => {
                    Some(format!("the device {} may be the same GPU", conflicting.id))
                }
                Some(_) => continue,
                None => self.withheld(claim, &all),
            };
            match reason {
                Some(reason) => *merged.withheld.entry(reason).or_default() += 1,
                None => {
                    let mut listed = self.annotate(listed.clone(), claim);
                    if held.iter().all(|it| it.uuids.is_disjoint(&claim.uuids)) {
                        self.show_outside_use(&mut listed.device, claim);
                    }
                    merged.listed.push(listed);
                }
            }
        }
        merged
    }

    /// Why this agent must not hand out a device. If it may, the GPUs are now locked for it.
    pub(super) fn withheld(&self, claim: &Claim<'_>, all: &[Gpu]) -> Option<String> {
        for gpu in &claim.gpus {
            let driver = gpu.vendor.dra_driver();
            if self
                .0
                .settings
                .gpus
                .exclude
                .iter()
                .any(|it| it.covers(gpu, all))
            {
                return Some("listed in devices.exclude_gpus".to_owned());
            }
            if gpu.is_prohibited {
                return Some("their compute mode is prohibited".to_owned());
            }
            if self.0.drivers.is_active(driver) {
                return Some(format!("managed by the DRA driver {driver}"));
            }
            if self.is_left_to_kubelet(gpu.vendor) {
                let vendor = gpu.vendor.name();
                return Some(format!(
                    "their vendor's plugin or DRA driver has registered with the kubelet; if it is \
                     uninstalled, remove mete/pod-only/{vendor} in the kubelet's directory"
                ));
            }
            if claim.source == Source::Discovered
                && let Some(reason) = self.unselected(gpu, all)
            {
                return Some(reason.to_owned());
            }
        }
        let locks = self
            .0
            .discovery
            .locks
            .as_ref()
            .filter(|_| !claim.is_guess)?;
        claim.uuids.iter().find_map(|uuid| locks.take(uuid).err())
    }

    fn unselected(&self, gpu: &Gpu, all: &[Gpu]) -> Option<&'static str> {
        let kubelet = Path::new(DEFAULT_DIRECTORY).join("kubelet_internal_checkpoint");
        match &self.0.settings.gpus.offer {
            Selector::Auto if self.in_driver(gpu).is_some() => None,
            Selector::Auto if !self.0.discovery.has_whole_machine => {
                Some("the agent has only part of the machine, and devices.gpus is not set")
            }
            // Only root may look into a kubelet's directory.
            Selector::Auto if self.is_paired() || kubelet.try_exists().unwrap_or(true) => {
                Some("a kubelet uses this machine, and devices.gpus is not set")
            }
            Selector::Auto | Selector::All => None,
            Selector::Only(names) if names.iter().any(|it| it.covers(gpu, all)) => None,
            Selector::Only(_) | Selector::Off => Some("not listed in devices.gpus"),
        }
    }

    /// Adds the driver's attributes to a device. A plugin still decides its devices' health.
    fn annotate(&self, mut listed: Listed, claim: &Claim<'_>) -> Listed {
        let device = &mut listed.device;
        if let [gpu] = claim.gpus[..] {
            for (name, value) in gpu.attributes() {
                device.attributes.entry(name).or_insert(value);
            }
        }
        let fault = |gpu: &&Gpu| gpu.problem().or_else(|| self.0.discovery.monitor.hang());
        if claim.source != Source::Plugin
            && let Some(fault) = claim.gpus.iter().find_map(fault)
        {
            device.healthy = false;
            device.attributes.insert(FAULT.to_owned(), fault);
        }
        listed
    }

    /// Shows the memory that processes outside mete hold on a free GPU. Above half, it is not offered.
    fn show_outside_use(&self, device: &mut Device, claim: &Claim<'_>) {
        let ([gpu], false) = (&claim.gpus[..], claim.source == Source::Plugin) else {
            return;
        };
        let bytes = self.0.discovery.monitor.outside_bytes(gpu);
        if bytes >> 30 > 0 {
            let attribute = ("outside_gib".to_owned(), (bytes >> 30).to_string());
            device.attributes.extend([attribute]);
            device.healthy &= bytes <= gpu.memory_bytes / 2;
        }
    }

    fn gpu_problems(&self, all: &[Gpu]) -> Vec<String> {
        let mut problems = self.0.discovery.monitor.problems();
        for gpu @ Gpu { uuid, is_split, .. } in all {
            let problem = gpu.problem().filter(|it| !problems.contains(it));
            problems.extend(problem.map(|it| format!("{uuid} is unhealthy: {it}")));
            if *is_split && all.iter().all(|it| it.parent.as_ref() != Some(uuid)) {
                problems.push(format!("{uuid} is in MIG mode but has no instances"));
            }
        }
        let is_unknown = |name: &&GpuName| !all.iter().any(|gpu| name.covers(gpu, all));
        let unknown = self.0.settings.gpus.names().filter(is_unknown);
        problems.extend(
            unknown.map(|name| format!("the settings name GPU {name}, which was not found")),
        );
        problems
    }

    /// Signals changes of the merged list, and measures runs. Never returns.
    pub(crate) async fn watch_gpus(&self) {
        let (mut before, mut listed_before) = (Merged::default(), None);
        loop {
            let devices = self.clone();
            let polled = tokio::task::spawn_blocking(move || {
                devices.measure();
                let mut merged = devices.merged();
                // Plugins and static devices signal their own changes.
                let listed = Some(std::mem::take(&mut merged.listed));
                (merged, listed.filter(|it| *it != devices.declared()))
            });
            if let Ok((now, listed)) = polled.await {
                for problem in now
                    .problems
                    .iter()
                    .filter(|it| !before.problems.contains(it))
                {
                    tracing::warn!("{problem}");
                }
                for (reason, count) in now
                    .withheld
                    .iter()
                    .filter(|_| now.withheld != before.withheld)
                {
                    tracing::info!(count, "GPUs are not offered: {reason}");
                }
                if now != before || listed != listed_before {
                    self.0.changes.send_modify(|count| *count += 1);
                }
                (before, listed_before) = (now, listed);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
