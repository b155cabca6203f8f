//! Finds the GPUs behind a device id, and whether two devices are the same hardware.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::{ClassPath, DeviceId};

use super::{Gpu, Vendor, without_replica};
use crate::device::{Devices, Part, of_plugin};

/// The source of a device, in ascending order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Discovered,
    Static,
    Plugin,
}

/// The hardware that a device stands for.
#[derive(Debug)]
pub(super) struct Claim<'a> {
    pub(super) id: &'a DeviceId,
    pub(super) source: Source,
    /// The GPUs that it is known to be.
    pub(super) gpus: Vec<&'a Gpu>,
    /// The UUIDs that it may use. A GPU in MIG mode stands for its instances.
    pub(super) uuids: BTreeSet<&'a str>,
    /// It is a GPU that cannot be identified, so `uuids` has every candidate.
    pub(super) is_guess: bool,
}

impl Claim<'_> {
    /// Overlaps within one source are deliberate: replicas, or partitions with counters. A guess
    /// never overrides what an operator has set up.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        self.source != other.source
            && (self.source.min(other.source) == Source::Discovered
                || !(self.is_guess || other.is_guess))
            && !self.uuids.is_disjoint(&other.uuids)
    }
}

/// The vendor of a plugin resource or CDI kind for GPUs. NVIDIA's network plugins share the domain.
pub(in crate::device) fn vendor_of(resource: &str) -> Option<Vendor> {
    match resource.split_once('/')? {
        ("nvidia.com", name) if name.starts_with("gpu") || name.starts_with("mig-") => {
            Some(Vendor::Nvidia)
        }
        ("amd.com", name) if name == "gpu" || name.contains("_nps") => Some(Vendor::Amd),
        _ => None,
    }
}

fn is_nvidia_uuid(name: &str) -> bool {
    matches!(name.split_once('-'), Some(("GPU" | "MIG", rest)) if uuid::Uuid::try_parse(rest).is_ok())
}

fn is_part_of(part: &Part, gpu: &Gpu) -> bool {
    match part {
        Part::Path { path, .. } if path.starts_with("/dev") => {
            let own = if gpu.parent.is_some() {
                gpu.nodes.last()
            } else {
                gpu.nodes.first()
            };
            own.is_some_and(|own| own == path || path.canonicalize().is_ok_and(|it| it == *own))
        }
        Part::Cdi(name) => name.split_once('=').is_some_and(|(kind, name)| {
            vendor_of(kind) == Some(gpu.vendor) && (name == "all" || gpu.is_named(name))
        }),
        Part::Path { .. } | Part::Slice(_) => false,
    }
}

impl Devices {
    /// All GPUs of the machine, including those that are not offered.
    #[must_use]
    pub fn gpus(&self) -> Arc<Vec<Gpu>> {
        self.0.discovery.monitor.gpus()
    }

    /// The GPUs behind a discovered, static or plugin device.
    #[must_use]
    pub fn gpus_of(&self, id: &DeviceId) -> Vec<Gpu> {
        self.resolve(id, &self.gpus())
            .into_iter()
            .cloned()
            .collect()
    }

    fn static_class(&self, id: &DeviceId) -> Option<&ClassPath> {
        self.0
            .fixed
            .iter()
            .find(|it| it.device.id == *id)
            .map(|it| &it.device.class)
    }

    /// Whether only the driver could supply a device's nodes, and it does not report the GPU.
    pub(super) fn is_unreported(&self, claim: &Claim<'_>) -> bool {
        let settings = &self.0.settings;
        claim.gpus.is_empty()
            && match claim.source {
                Source::Discovered => true,
                Source::Static => {
                    !(claim.is_guess
                        || settings.gpus.is_off()
                        || settings.parts.contains_key(claim.id))
                }
                Source::Plugin => false,
            }
    }

    /// Tries the UUID, then the configured parts, then names that are unique only among GPUs.
    fn resolve<'a>(&self, id: &DeviceId, all: &'a [Gpu]) -> Vec<&'a Gpu> {
        let (resource, name) = of_plugin(id).unwrap_or(("", id.as_str()));
        let parts = self.0.settings.parts.get(id).map_or(&[][..], Vec::as_slice);
        let is_bare_gpu =
            || parts.is_empty() && self.static_class(id).is_some_and(ClassPath::is_gpu);
        let tests: [&dyn Fn(&Gpu) -> bool; 3] = [
            &|gpu| gpu.has_uuid(name),
            &|gpu| parts.iter().any(|part| is_part_of(part, gpu)),
            &|gpu| gpu.is_named(name) && (vendor_of(resource) == Some(gpu.vendor) || is_bare_gpu()),
        ];
        let mut matches = tests
            .iter()
            .map(|test| all.iter().filter(|it| test(it)).collect::<Vec<_>>());
        let found = matches.find(|it| !it.is_empty()).unwrap_or_default();
        // The parts of a MIG instance include its parent's node.
        let is_parent = |gpu: &Gpu| found.iter().any(|it| it.parent.as_ref() == Some(&gpu.uuid));
        found.iter().copied().filter(|it| !is_parent(it)).collect()
    }

    /// `None` for a device that is not a GPU.
    pub(super) fn claim<'a>(
        &self,
        id: &'a DeviceId,
        class: &ClassPath,
        all: &'a [Gpu],
    ) -> Option<Claim<'a>> {
        let (resource, name) = of_plugin(id).unwrap_or(("", id.as_str()));
        let (gpus, vendor, name) = (
            self.resolve(id, all),
            vendor_of(resource),
            without_replica(name),
        );
        if gpus.is_empty() && vendor.is_none() && !class.is_gpu() {
            return None;
        }
        let source = if self.static_class(id).is_some() {
            Source::Static
        } else if !resource.is_empty() {
            Source::Plugin
        } else if is_nvidia_uuid(name) || gpus.iter().any(|it| it.uuid == name) {
            Source::Discovered
        } else {
            // A run still holds a device that was removed from the settings.
            Source::Static
        };
        let is_guess = gpus.is_empty() && !is_nvidia_uuid(name);
        let is_covered = |gpu: &&Gpu| {
            is_guess && vendor.is_none_or(|it| it == gpu.vendor)
                || gpus
                    .iter()
                    .any(|it| it.uuid == gpu.uuid || gpu.parent.as_ref() == Some(&it.uuid))
        };
        let mut uuids: BTreeSet<&str> = all
            .iter()
            .filter(is_covered)
            .map(|it| it.uuid.as_str())
            .collect();
        // A UUID identifies a GPU even while NVML is unusable.
        uuids.extend(is_nvidia_uuid(name).then_some(name));
        Some(Claim {
            id,
            source,
            gpus,
            uuids,
            is_guess,
        })
    }
}
