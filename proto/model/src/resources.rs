//! Resource vectors of one agent, and their arithmetic.
//!
//! A [`Resources`] value is a total, a free set, an offer or a grant. Named cores are included in
//! the CPU amount: a grant of cores 4-5 has `cpu = 2000`. One rule therefore covers shared and
//! exclusive use: a grant fits if its amounts fit and all its cores and devices are free.
//!
//! Offers and grants also carry cluster-wide counted resources, such as licences. Those never
//! affect the fit on an agent.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::counters::{Counters, Overdrawn};
use crate::counts::Counts;
use crate::cpu_set::CpuSet;
use crate::device::{Device, DeviceShare};
use crate::ports::{PortSet, PortWant};
use crate::quantity::{Bytes, MilliCpu};
use crate::topology::{Local, NodeMemory, Topology};

/// Amounts, cores and devices on one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resources {
    /// Total CPU, including 1000 for each named core.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
    /// Disk of the task directory's file system.
    pub disk: Bytes,
    /// Cores by name.
    pub cores: CpuSet,
    /// Devices by name, sorted by id, each id once, no zero share.
    pub devices: Vec<DeviceShare>,
    /// Cluster-wide counted resources, such as licences. They are added and subtracted, but never
    /// compared.
    /// The field also stores [`Self::ports`].
    #[serde(flatten, with = "crate::counts::fields")]
    pub counted: Counts,
    /// Per NUMA node: bound memory, which `memory` includes, and huge pages, which it does not.
    /// Unbound memory appears only in `memory`.
    #[serde(default, skip_serializing_if = "Local::is_empty")]
    pub local: Local,
    /// The shared counters of partitionable devices.
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub counters: Counters,
}

/// The first resource that does not fit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Less CPU than wanted.
    Cpu {
        /// Requested.
        want: MilliCpu,
        /// Free.
        have: MilliCpu,
    },
    /// Less memory than wanted.
    Memory {
        /// Requested.
        want: Bytes,
        /// Free.
        have: Bytes,
    },
    /// Less disk than wanted.
    Disk {
        /// Requested.
        want: Bytes,
        /// Free.
        have: Bytes,
    },
    /// These cores are not free.
    Cores(CpuSet),
    /// The device is missing, or too little of it is free. With a share of 0, `want.id` is a port
    /// that is not free.
    Device {
        /// Requested.
        want: DeviceShare,
        /// Thousandths free.
        have: u32,
    },
    /// The devices would overdraw a counter that they share with granted devices.
    Counter(Overdrawn),
    /// Less memory, or fewer huge pages, of a NUMA node than wanted.
    Local {
        /// The NUMA node and page size.
        of: NodeMemory,
        /// Requested, in bytes or pages.
        want: u64,
        /// Free.
        have: u64,
    },
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cpu { want, have } => write!(f, "wants {want} cpu, {have} free"),
            Self::Memory { want, have } => write!(f, "wants {want} memory, {have} free"),
            Self::Disk { want, have } => write!(f, "wants {want} disk, {have} free"),
            Self::Cores(cores) => write!(f, "cores {cores} are not free"),
            Self::Device { want, .. } if want.milli == 0 => {
                write!(f, "port {} is not free", want.id)
            }
            Self::Device { want, have } => {
                write!(
                    f,
                    "device {} has {have} of {} thousandths free",
                    want.id, want.milli
                )
            }
            Self::Counter(Overdrawn {
                counter,
                want,
                have,
            }) => {
                let counter = counter.as_str();
                write!(f, "the devices draw {want} of {counter}, {have} left")
            }
            Self::Local { of, want, have } => {
                let (node, page) = (of.node, of.page.map(|size| format!("pages of {size}")));
                let what = page.unwrap_or_else(|| "bytes of memory".to_owned());
                write!(f, "wants {want} {what} of NUMA node {node}, {have} free")
            }
        }
    }
}

impl Resources {
    /// Whether it is empty.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// The network ports.
    #[must_use]
    pub fn ports(&self) -> &PortSet {
        &self.counted.ports().fixed
    }

    /// Replaces the ports. Assigning to `counted` removes them.
    pub fn set_ports(&mut self, ports: PortSet) {
        self.counted.set_ports(PortWant {
            count: 0,
            fixed: ports,
        });
    }

    /// These resources with other ports.
    #[must_use]
    pub fn with_ports(mut self, ports: PortSet) -> Self {
        self.set_ports(ports);
        self
    }

    /// The CPUs and devices, which a suspended task lends to others.
    #[must_use]
    pub fn processors(&self) -> Self {
        Self {
            cpu: self.cpu,
            cores: self.cores.clone(),
            devices: self.devices.clone(),
            counters: self.counters.clone(),
            ..Self::default()
        }
    }

    /// The CPU amount without the named cores.
    #[must_use]
    pub fn shared_cpu(&self) -> MilliCpu {
        let named = u64::from(self.cores.len()).saturating_mul(1000);
        self.cpu.saturating_sub(MilliCpu(named))
    }

    /// Whether a task with this grant runs on the shared CPU pool.
    #[must_use]
    pub fn has_shared_cpu(&self) -> bool {
        self.cores.is_empty() || !self.shared_cpu().is_zero()
    }

    /// The first resource of `wanted` that this lacks, if any.
    #[must_use]
    pub fn shortage(&self, wanted: &Self) -> Option<Shortage> {
        if wanted.cpu > self.cpu {
            return Some(Shortage::Cpu {
                want: wanted.cpu,
                have: self.cpu,
            });
        }
        if wanted.memory > self.memory {
            return Some(Shortage::Memory {
                want: wanted.memory,
                have: self.memory,
            });
        }
        if wanted.disk > self.disk {
            return Some(Shortage::Disk {
                want: wanted.disk,
                have: self.disk,
            });
        }
        let missing = wanted.cores.difference(&self.cores);
        if !missing.is_empty() {
            return Some(Shortage::Cores(missing));
        }
        if let Some((of, want, have)) = self.local.shortage(&wanted.local) {
            return Some(Shortage::Local {
                of: *of,
                want,
                have,
            });
        }
        if let Some(port) = wanted.ports().difference(self.ports()).first() {
            return Some(Shortage::Device {
                want: DeviceShare::of_port(port),
                have: 0,
            });
        }
        if wanted.devices.is_empty() {
            return None;
        }
        let device = wanted.devices.iter().find_map(|want| {
            let have = self.share_of(want);
            let is_aside = || self.counters.aside().iter().any(|one| one.id == want.id);
            (have < want.milli && !is_aside()).then(|| Shortage::Device {
                want: want.clone(),
                have,
            })
        });
        device.or_else(|| {
            let wanted = (wanted.devices.as_slice(), &wanted.counters);
            let overdrawn = self.counters.overdrawn(&self.devices, wanted);
            overdrawn.map(Shortage::Counter)
        })
    }

    /// Whether this contains all of `wanted`.
    #[must_use]
    pub fn contains(&self, wanted: &Self) -> bool {
        self.shortage(wanted).is_none()
    }

    fn share_of(&self, want: &DeviceShare) -> u32 {
        self.devices
            .binary_search_by(|device| device.id.cmp(&want.id))
            .ok()
            .and_then(|at| self.devices.get(at))
            .filter(|device| device.class == want.class)
            .map_or(0, |device| device.milli)
    }

    /// Subtracts `taken`.
    ///
    /// # Errors
    /// The [`Shortage`], and nothing is changed.
    pub fn subtract(&mut self, taken: &Self) -> Result<(), Shortage> {
        if let Some(shortage) = self.shortage(taken) {
            return Err(shortage);
        }
        self.cpu = self.cpu.saturating_sub(taken.cpu);
        self.memory = self.memory.saturating_sub(taken.memory);
        self.disk = self.disk.saturating_sub(taken.disk);
        self.counted.subtract(&taken.counted);
        self.local.subtract(&taken.local);
        if !taken.cores.is_empty() {
            self.cores = self.cores.difference(&taken.cores);
        }
        self.take_ports(taken);
        self.take_devices(taken);
        Ok(())
    }

    /// Subtracts `taken`, saturating at zero. Needed when an agent shrinks below what it has
    /// granted.
    pub fn saturating_subtract(&mut self, taken: &Self) {
        self.cpu = self.cpu.saturating_sub(taken.cpu);
        self.memory = self.memory.saturating_sub(taken.memory);
        self.disk = self.disk.saturating_sub(taken.disk);
        self.counted.subtract(&taken.counted);
        self.local.subtract(&taken.local);
        self.cores = self.cores.difference(&taken.cores);
        self.take_ports(taken);
        self.take_devices(taken);
    }

    fn take_ports(&mut self, taken: &Self) {
        if !taken.ports().is_empty() {
            self.set_ports(self.ports().difference(taken.ports()));
        }
    }

    fn take_devices(&mut self, taken: &Self) {
        let shares = (taken.devices.as_slice(), &taken.counters);
        self.counters.take(&mut self.devices, shares);
    }

    /// Adds the amounts, saturating, and merges the cores, ports and devices.
    pub fn add(&mut self, added: &Self) {
        self.cpu = self.cpu.saturating_add(added.cpu);
        self.memory = self.memory.saturating_add(added.memory);
        self.disk = self.disk.saturating_add(added.disk);
        self.counted.add(&added.counted);
        self.local.add(&added.local);
        if !added.cores.is_empty() {
            self.cores = self.cores.union(&added.cores);
        }
        if !added.ports().is_empty() {
            self.set_ports(self.ports().union(added.ports()));
        }
        let shares = (added.devices.as_slice(), &added.counters);
        self.counters.put(&mut self.devices, shares);
    }

    /// The devices that can be held at once. Of overlapping partitions, the largest count.
    #[must_use]
    pub fn devices_together(&self) -> Cow<'_, [DeviceShare]> {
        self.counters.largest(&self.devices)
    }

    /// Thousandths of devices per exact class, in class order.
    #[must_use]
    pub fn device_milli_by_class(&self) -> BTreeMap<&crate::ClassPath, u64> {
        let mut sums: BTreeMap<&crate::ClassPath, u64> = BTreeMap::new();
        for share in &self.devices {
            let sum = sums.entry(&share.class).or_default();
            *sum = sum.saturating_add(u64::from(share.milli));
        }
        sums
    }
}

/// How an agent enforces a task's grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Enforcement {
    /// The kernel keeps the task within its grant.
    Enforced,
    /// The task starts on its cores but could leave them.
    AffinityOnly,
    /// Counted, not enforced.
    AccountedOnly,
}

/// The resources and properties that an agent reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Inventory {
    /// All grantable resources, excluding unhealthy devices.
    pub total: Resources,
    /// All devices with their attributes and health.
    pub devices: Vec<Device>,
    /// Labels of the node.
    pub labels: BTreeMap<String, String>,
    /// Raised when the hardware changes.
    pub topology_epoch: u64,
    /// Changes with each boot of the machine.
    pub boot_id: String,
    /// By kind: `cpu`, `memory`, `disk`, `cores`.
    pub enforcement: BTreeMap<String, Enforcement>,
    /// Release of the agent.
    pub version: String,
    /// Simulated: no process is ever started.
    pub fake: bool,
    /// Where the node API listens; empty when there is none.
    pub node_address: String,
    /// The CPU, NUMA and device topology; `None` = treat the machine as one domain.
    pub topology: Option<Arc<Topology>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{ClassPath, DeviceId};

    fn gpu(id: &str, milli: u32) -> DeviceShare {
        DeviceShare {
            id: DeviceId::new(id).expect("an id"),
            class: ClassPath::new("gpu/t4").expect("a class"),
            milli,
        }
    }

    #[test]
    fn subtract_is_atomic_and_reversible() {
        let total = Resources {
            cpu: MilliCpu(4000),
            memory: Bytes(100),
            disk: Bytes(10),
            cores: "0-3".parse().expect("a set"),
            devices: vec![gpu("a", 1000), gpu("b", 1000)],
            ..Resources::default()
        };
        let part = Resources {
            cpu: MilliCpu(1000),
            cores: "2".parse().expect("a set"),
            devices: vec![gpu("b", 400)],
            ..Resources::default()
        };

        let mut free = total.clone();
        free.subtract(&part).expect("fits");
        assert_eq!(free.cores.to_string(), "0-1,3");
        assert_eq!(free.share_of(&gpu("b", 1)), 600);
        let before = free.clone();
        let shortage = free.subtract(&part).expect_err("core 2 is gone");
        assert_eq!(shortage, Shortage::Cores("2".parse().expect("a set")));
        assert_eq!(free, before);
        free.add(&part);
        assert_eq!(free, total);
    }
}
