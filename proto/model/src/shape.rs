//! What one task needs of a node.

use serde::{Deserialize, Serialize};

use crate::counts::Counts;
use crate::device::ClassPath;
use crate::ports::{PortSet, PortWant};
use crate::quantity::{Bytes, MilliCpu};
use crate::topology::{Layout, Pages};

/// A request for devices of one class.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeviceWant {
    /// A device class. Devices of its subclasses match too.
    pub class: ClassPath,
    /// How many devices, at least 1.
    pub count: u32,
    /// Thousandths of each, 1 to 1000; below 1000 only with count 1.
    pub milli: u32,
}

/// What one task of a claim needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Shape {
    /// Shared CPU. Together with `cores`, it serves the containers that have no exclusive cores.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
    /// Disk.
    pub disk: Bytes,
    /// Exclusive logical CPUs.
    pub cores: u32,
    /// Devices, sorted by class, each class once.
    pub devices: Vec<DeviceWant>,
    /// Cluster-wide counted resources, such as licences. The shape must also need a node resource.
    /// The field also stores [`Self::ports`].
    #[serde(flatten, with = "crate::counts::fields")]
    pub counted: Counts,
    /// Huge pages by size, in addition to `memory`.
    #[serde(default, skip_serializing_if = "Pages::is_empty")]
    pub pages: Pages,
    /// NUMA and cache alignment of the cores, memory, pages and devices.
    #[serde(default, skip_serializing_if = "Layout::is_any")]
    pub layout: Layout,
}

impl Shape {
    /// The total CPU: the shared amount plus 1000 for each exclusive core.
    #[must_use]
    pub fn cpu_in_all(&self) -> MilliCpu {
        MilliCpu(u64::from(self.cores).saturating_mul(1000)).saturating_add(self.cpu)
    }

    /// The ports that one task needs.
    #[must_use]
    pub fn ports(&self) -> &PortWant {
        self.counted.ports()
    }

    /// Requests the `fixed` ports and `count` more. Assigning to `counted` removes the request.
    #[must_use]
    pub fn with_ports(mut self, count: u16, fixed: PortSet) -> Self {
        self.counted.set_ports(PortWant { count, fixed });
        self
    }

    /// Whether the shape has no requirement on the machine's topology.
    #[must_use]
    pub fn is_anywhere(&self) -> bool {
        self.pages.is_empty() && self.layout.is_any()
    }

    /// Whether amounts alone decide the fit, with no devices, ports or topology to consider.
    #[must_use]
    pub fn is_numbers(&self) -> bool {
        self.devices.is_empty() && self.is_anywhere() && self.ports().is_empty()
    }

    /// Whether the shape needs no node resource.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        let Self {
            cpu,
            memory,
            disk,
            cores,
            devices,
            counted: _,
            pages,
            layout: _,
        } = self;
        (cpu.0, memory.0, disk.0, *cores) == (0, 0, 0, 0) && devices.is_empty() && pages.is_empty()
    }
}
