//! What the demo's real agents offer. None of them looks for the machine's GPUs.

use std::collections::BTreeMap;

use mete_agent::config::Config;
use mete_agent::cri::Socket;
use mete_agent::device::Plugins;
use mete_agent::device::gpu::Selector;
use mete_agent::discover::part::Part;
use mete_model::{ClassPath, Device, DeviceId, MilliCpu};

/// The simulated GPUs of the whole cluster.
pub(super) const GPUS: u32 = 8;

/// A Slurm job takes at least one whole CPU, and a single node must have room for all tasks.
const NODE_CPUS: MilliCpu = MilliCpu(16_000);

/// The real resources of an agent that has no others beside it.
const ONLY_SHARE: Part = Part::Share {
    cpu_milli: 1000,
    memory_bytes: 512 << 20,
};

/// Offers the agent's part of the machine, without devices.
pub(super) fn without_devices(config: &mut Config, _number: u32, _nodes: u32) {
    config.device_settings.gpus.offer = Selector::Off;
    config.device_settings.plugins = Plugins::Off;
}

/// Offers simulated CPUs, and this node's turn when the GPUs are dealt out to all nodes.
pub(super) fn simulated(config: &mut Config, number: u32, nodes: u32) {
    without_devices(config, number, nodes);
    config.containers = Socket::Off;
    config.simulated_cpus = Some(NODE_CPUS);
    config.part = match &config.part {
        Part::Whole => ONLY_SHARE,
        Part::Set { cpus, memory_bytes } => Part::Share {
            cpu_milli: cpus.len() as u64 * 1000,
            memory_bytes: *memory_bytes,
        },
        share @ Part::Share { .. } => share.clone(),
    };
    let own = (0..GPUS).filter(|gpu| gpu % nodes + 1 == number);
    config.devices = own.map(gpu).collect();
}

fn gpu(number: u32) -> Device {
    Device {
        id: DeviceId::new(&format!("gpu{number}")).expect("a valid id"),
        class: ClassPath::new("gpu").expect("a valid class"),
        attributes: BTreeMap::new(),
        healthy: true,
    }
}
