//! The devices that the kubelet's pods hold. This module does no I/O.

use mete_model::{DeviceId, DeviceShare};
use serde::{Deserialize, Serialize};

use crate::device::names::overlap;

/// How a pod got a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Via {
    /// As an extended resource of this name.
    Resource(String),
    /// Through a ResourceClaim.
    Claim {
        uid: String,
        request: String,
        name: String,
    },
    /// From a vendor's DRA driver, through the ResourceClaim with this UID.
    Driver(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    /// The kubelet has it assigned to this many containers; one for a claim.
    Assigned(usize),
    /// The kubelet has released it, but the pod may still have processes.
    Released,
    /// The pod is gone, and the clean-up program is running.
    Cleaning,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) device: DeviceShare,
    /// The pod's UID. `Allocate` does not name it, so it is `None` until the kubelet's checkpoint
    /// does.
    pub(super) pod: Option<String>,
    pub(super) via: Via,
    pub(super) phase: Phase,
}

impl Record {
    pub(super) fn new(device: DeviceShare, pod: Option<String>, via: Via) -> Self {
        let phase = Phase::Assigned(1);
        Self {
            device,
            pod,
            via,
            phase,
        }
    }

    pub(super) fn is_of(&self, pod: &str) -> bool {
        self.pod.as_deref() == Some(pod)
    }

    pub(super) fn is_assigned(&self) -> bool {
        matches!(self.phase, Phase::Assigned(_))
    }

    pub(super) fn resource(&self) -> Option<&str> {
        match &self.via {
            Via::Resource(name) => Some(name),
            Via::Claim { .. } | Via::Driver(_) => None,
        }
    }

    pub(super) fn driver_claim(&self) -> Option<&str> {
        match &self.via {
            Via::Driver(uid) => Some(uid),
            Via::Resource(_) | Via::Claim { .. } => None,
        }
    }

    pub(super) fn is_in_claim(&self, claim: &str) -> bool {
        self.is_assigned() && matches!(&self.via, Via::Claim { uid, .. } if uid == claim)
    }

    pub(super) fn describe(&self) -> String {
        match &self.pod {
            Some(uid) => format!("the pod {uid} holds {}", self.device.id),
            None => format!("the kubelet is giving {} to a pod", self.device.id),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        (&self.device.id, &self.pod, &self.via) == (&other.device.id, &other.pod, &other.via)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Records(pub(super) Vec<Record>);

impl Records {
    pub(super) fn of_device(&self, id: &DeviceId) -> impl Iterator<Item = &Record> {
        self.0.iter().filter(move |it| overlap(&it.device.id, id))
    }

    /// Applies the kubelet's assignments: one per device and container, or pod for a vendor's driver.
    pub(super) fn apply(&mut self, assigned: &[Record]) {
        for new in assigned {
            if !self.0.iter().any(|it| it.is_same(new)) {
                let phase = Phase::Assigned(0);
                self.0.push(Record {
                    phase,
                    ..new.clone()
                });
            }
        }
        let mut confirmed = Vec::new();
        for record in &mut self.0 {
            if record.pod.is_none() || matches!(record.via, Via::Claim { .. }) {
                continue;
            }
            let count = assigned.iter().filter(|it| it.is_same(record)).count();
            if matches!(record.phase, Phase::Assigned(before) if count > before) {
                confirmed.push(record.device.id.clone());
            }
            if count > 0 {
                record.phase = Phase::Assigned(count);
            } else if record.is_assigned() {
                record.phase = Phase::Released;
            }
        }
        self.0
            .retain(|it| it.pod.is_some() || !confirmed.contains(&it.device.id));
    }

    /// Drops the released records of pods that are gone. Returns the devices to clean up, whose
    /// records stay until that is done.
    pub(super) fn collect(
        &mut self,
        is_gone: impl Fn(&str) -> bool,
        needs_cleaning: impl Fn(&DeviceShare) -> bool,
    ) -> Vec<DeviceShare> {
        let is_over =
            |it: &mut Record| it.phase == Phase::Released && it.pod.as_deref().is_none_or(&is_gone);
        let mut dirty = Vec::new();
        for record in self.0.extract_if(.., is_over).collect::<Vec<_>>() {
            if needs_cleaning(&record.device) && self.of_device(&record.device.id).count() == 0 {
                dirty.push(record.device.clone());
                self.0.push(Record {
                    phase: Phase::Cleaning,
                    ..record
                });
            }
        }
        dirty
    }

    /// Marks the matching records as released by the kubelet.
    pub(super) fn release(&mut self, matches: impl Fn(&Record) -> bool) {
        for record in self.0.iter_mut().filter(|it| matches(it)) {
            record.phase = Phase::Released;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(pod: Option<&str>) -> Record {
        let device = DeviceShare {
            id: "a".parse().expect("an id"),
            class: "gpu".parse().expect("a class"),
            milli: 1000,
        };
        Record::new(
            device,
            pod.map(str::to_owned),
            Via::Resource("mete/gpu".to_owned()),
        )
    }

    #[test]
    fn new_assignment_confirms_allocation() {
        let mut records = Records(vec![record(Some("p")), record(None)]);
        records.apply(&[record(Some("p"))]);
        assert_eq!(records.0.len(), 2, "the checkpoint is stale");
        // A container reuses the device of an init container.
        records.apply(&[record(Some("p")), record(Some("p"))]);
        assert_eq!(records.0.len(), 1);
    }

    #[test]
    fn held_until_pod_is_removed() {
        let mut records = Records::default();
        records.apply(&[record(Some("p"))]);
        assert_eq!(records.collect(|_| true, |_| true), []);
        records.apply(&[]);
        assert_eq!(records.collect(|_| false, |_| true), []);
        assert_eq!(records.collect(|_| true, |_| true).len(), 1);
        assert_eq!(records.0[0].phase, Phase::Cleaning);
    }
}
