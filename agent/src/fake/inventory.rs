//! Inventories of simulated nodes, for benchmarks and `mete dev --fake`.

use std::collections::BTreeMap;

use mete_model::device::WHOLE;
use mete_model::{Bytes, ClassPath, Device, DeviceId, DeviceShare, Inventory, MilliCpu, Resources};
use mete_proto::node::v1::DeviceLoad;

/// A node of a simulated cluster: 16 CPUs and 64 GiB, every fourth one with four GPUs.
#[must_use]
pub fn simulated_node(number: u32) -> Inventory {
    let class = ClassPath::new("gpu/t4").ok();
    let devices: Vec<Device> = match class {
        Some(class) if number.is_multiple_of(4) => (0..4)
            .filter_map(|at| DeviceId::new(&format!("gpu-{at}")).ok())
            .map(|id| Device {
                id,
                class: class.clone(),
                attributes: BTreeMap::from([("memory_mib".to_owned(), "16384".to_owned())]),
                healthy: true,
            })
            .collect(),
        _ => Vec::new(),
    };
    node(MilliCpu(16_000), Bytes(64 << 30), devices)
}

/// A simulated node of this size.
#[must_use]
pub fn node(cpu: MilliCpu, memory: Bytes, devices: Vec<Device>) -> Inventory {
    let shares = devices.iter().map(|device| DeviceShare {
        id: device.id.clone(),
        class: device.class.clone(),
        milli: WHOLE,
    });
    Inventory {
        total: Resources {
            cpu,
            memory,
            disk: Bytes(1 << 40),
            cores: (0..u32::try_from(cpu.0 / 1000).unwrap_or(0)).collect(),
            devices: shares.collect(),
            ..Resources::default()
        }
        .with_ports(mete_model::ports::DEFAULT_RANGE.into()),
        devices,
        boot_id: "simulated".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        fake: true,
        topology_epoch: 1,
        ..Inventory::default()
    }
}

/// The constant load of each GPU that has the attributes `busy_percent`, `used_mib` and
/// `memory_mib`. The leader shows it only while a task holds the GPU.
pub(super) fn gpu_loads(inventory: &Inventory) -> Vec<DeviceLoad> {
    let load = |gpu: &Device| {
        let number = |name: &str| gpu.attributes.get(name)?.parse::<u32>().ok();
        let bytes = |name: &str| Some(u64::from(number(name)?).saturating_mul(1 << 20));
        Some(DeviceLoad {
            id: gpu.id.to_string(),
            busy_percent: Some(number("busy_percent")?),
            memory_bytes: bytes("used_mib")?,
            capacity_bytes: bytes("memory_mib")?,
            idle_ms: 0,
        })
    };
    inventory.devices.iter().filter_map(load).collect()
}
