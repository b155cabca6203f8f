//! The builder for simulated nodes.

use std::time::Duration;

use mete_model::device::DeviceId;
use mete_model::task::FakeTask;
use mete_model::{Bytes, ClassPath, CpuSet, Device, DeviceShare, Inventory, MilliCpu, PortSet};

/// Describes a simulated node. The defaults are 4 CPUs, 8 GiB of memory and 100 GiB of disk.
#[derive(Clone, Debug)]
pub struct NodeBuilder {
    cpus: u32,
    memory: Bytes,
    disk: Bytes,
    ports: PortSet,
    devices: Vec<(String, u32)>,
    labels: Vec<(String, String)>,
    pub(crate) start_delay: Duration,
    pub(crate) default_task: FakeTask,
}

impl Default for NodeBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            cpus: 4,
            memory: Bytes(8 << 30),
            disk: Bytes(100 << 30),
            ports: mete_model::ports::DEFAULT_RANGE.into(),
            devices: Vec::new(),
            labels: Vec::new(),
            start_delay: Duration::from_millis(5),
            default_task: FakeTask {
                run: mete_model::Span::seconds(2),
                exit_code: 0,
            },
        }
    }

    /// Sets the number of logical CPUs, which are numbered from 0.
    #[must_use]
    pub fn cpus(mut self, count: u32) -> Self {
        self.cpus = count;
        self
    }

    /// Sets the memory in bytes.
    #[must_use]
    pub fn memory(mut self, memory: Bytes) -> Self {
        self.memory = memory;
        self
    }

    /// Sets the memory in GiB.
    #[must_use]
    pub fn memory_gib(mut self, gib: u64) -> Self {
        self.memory = Bytes(gib.saturating_mul(1 << 30));
        self
    }

    /// Sets the disk size in GiB.
    #[must_use]
    pub fn disk_gib(mut self, gib: u64) -> Self {
        self.disk = Bytes(gib.saturating_mul(1 << 30));
        self
    }

    /// Sets the network ports, such as `8000..=8009`. The default is 61000 to 65535.
    #[must_use]
    pub fn ports(mut self, ports: impl IntoIterator<Item = u16>) -> Self {
        self.ports = ports.into_iter().collect();
        self
    }

    /// Adds `count` GPUs of class `gpu/MODEL`.
    #[must_use]
    pub fn gpus(self, count: u32, model: &str) -> Self {
        self.devices(count, &format!("gpu/{model}"))
    }

    /// Adds `count` devices of a class.
    #[must_use]
    pub fn devices(mut self, count: u32, class: &str) -> Self {
        self.devices.push((class.to_owned(), count));
        self
    }

    /// Adds a node label.
    #[must_use]
    pub fn label(mut self, name: &str, value: &str) -> Self {
        self.labels.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the delay from a task's start until it is running.
    #[must_use]
    pub fn start_delay(mut self, delay: Duration) -> Self {
        self.start_delay = delay;
        self
    }

    /// Sets the run time and exit code of tasks whose spec has no simulation settings. The defaults
    /// are two seconds and 0. A zero run time means until killed.
    #[must_use]
    pub fn tasks_run(mut self, run: Duration, exit_code: u8) -> Self {
        let run = u64::try_from(run.as_millis()).unwrap_or(u64::MAX);
        self.default_task = FakeTask {
            run: mete_model::Span(run),
            exit_code,
        };
        self
    }

    /// # Panics
    /// If a device class is invalid.
    pub(crate) fn inventory(&self) -> Inventory {
        let mut devices = Vec::new();
        for (class, count) in &self.devices {
            let class = ClassPath::new(class).expect("the device class must be valid");
            for number in 0..*count {
                let name = format!("{class}-{number}").replace('/', "-");
                let id = DeviceId::new(&name).expect("made of permitted characters");
                devices.push(Device {
                    id,
                    class: class.clone(),
                    attributes: std::collections::BTreeMap::new(),
                    healthy: true,
                });
            }
        }
        devices.sort_by(|a, b| a.id.cmp(&b.id));
        let shares = devices.iter().map(|device| DeviceShare {
            id: device.id.clone(),
            class: device.class.clone(),
            milli: mete_model::device::WHOLE,
        });
        Inventory {
            total: mete_model::Resources {
                cpu: MilliCpu(u64::from(self.cpus).saturating_mul(1_000)),
                memory: self.memory,
                disk: self.disk,
                cores: (0..self.cpus).collect::<CpuSet>(),
                devices: shares.collect(),
                ..mete_model::Resources::default()
            }
            .with_ports(self.ports.clone()),
            devices,
            labels: self.labels.iter().cloned().collect(),
            topology_epoch: 1,
            boot_id: "test".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            fake: true,
            ..Inventory::default()
        }
    }
}
