//! Converts resource vectors.

use mete_model::{CpuSet, Resources};

use super::counters::{read_counters, write_counters};
use super::device::{read_shares, write_share};
use super::faults::{At, Faults};
use super::quantity::{read_bytes, read_cpu};
use super::quota::{read_counts, write_counts};
use super::topology::{read_local, write_local};
use crate::types::v1 as wire;

/// Maximum length of a CPU list in bytes: enough to list every second one of 8192 CPUs.
const MAX_CORES_LEN: usize = 32 * 1024;

/// Reads resources. An absent message is empty. The CPU amount must include 1000 for each named
/// core.
pub fn read_resources(
    resources: Option<wire::Resources>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Resources> {
    let resources = resources.unwrap_or_default();
    let cpu = read_cpu(resources.cpu_milli, at.field("cpu_milli"), faults);
    let memory = read_bytes(resources.memory_bytes, at.field("memory_bytes"), faults);
    let disk = read_bytes(resources.disk_bytes, at.field("disk_bytes"), faults);
    let cores = read_cores(&resources.cores, at.field("cores"), faults);
    let devices = read_shares(&resources.devices, at.field("devices"), faults);
    let counted = read_counts(resources.counted, at.field("counted"), faults);
    let local = read_local(&resources.local, at.field("local"), faults);
    let counters = read_counters(resources.counters, at.field("counters"), faults);
    let ports = resources
        .ports
        .parse()
        .map_err(|error| faults.add(at.field("ports"), error));
    let read = Resources {
        cpu: cpu?,
        memory: memory?,
        disk: disk?,
        cores: cores?,
        devices: devices?,
        counted: counted?,
        local: local?,
        counters: counters?,
    };
    let named = u64::from(read.cores.len()) * 1000;
    if read.cpu.0 < named {
        faults.add(
            at.field("cpu_milli"),
            format_args!(
                "{} is less than the {named} milli-CPUs of the exclusive cores {}",
                read.cpu.0, read.cores
            ),
        );
        return None;
    }
    Some(read.with_ports(ports.ok()?))
}

fn read_cores(text: &str, at: At<'_>, faults: &mut Faults) -> Option<CpuSet> {
    if text.len() > MAX_CORES_LEN {
        faults.add(
            at,
            format_args!("has {} bytes; the maximum is {MAX_CORES_LEN}", text.len()),
        );
        return None;
    }
    text.parse().map_err(|error| faults.add(at, error)).ok()
}

/// Writes resources.
#[must_use]
pub fn write_resources(resources: &Resources) -> wire::Resources {
    wire::Resources {
        cpu_milli: resources.cpu.0,
        memory_bytes: resources.memory.0,
        disk_bytes: resources.disk.0,
        cores: resources.cores.to_string(),
        devices: resources.devices.iter().map(write_share).collect(),
        counted: write_counts(&resources.counted),
        local: write_local(&resources.local),
        counters: write_counters(&resources.counters),
        ports: resources.ports().to_string(),
    }
}
