//! Builds the inventory that the agent offers: its share of the machine minus reserved resources.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::task::NO_GPU_SUSPENSION;
use mete_model::{
    Bytes, CpuSet, DeviceShare, Enforcement, Inventory, Local, MilliCpu, Resources, device::WHOLE,
};

use super::foreign_pages::ForeignPages;
use super::topology;
use crate::cgroup::{self, EnforcementLevel};
use crate::config::Config;
use crate::cpu_list::format_list;
use crate::device::{self, Listed};
use crate::discover::part::{MIN_MEMORY_BYTES, Part};
use crate::discover::{self, Core};

/// Memory that is reserved for the host unless the configuration says otherwise.
const RESERVED_MEMORY: u64 = 1 << 30;

/// The reserved resources do not fit this machine.
#[derive(Debug, thiserror::Error)]
pub enum ReserveError {
    /// CPUs that this machine does not have.
    #[error(
        "reserved_cpus names the CPUs {unknown}, but this machine has {present}; reserve only \
         CPUs that exist"
    )]
    NoSuchCpu {
        /// The reserved CPUs that do not exist.
        unknown: String,
        /// The CPUs that exist.
        present: String,
    },
    /// No CPU would be offered.
    #[error(
        "reserved_cpus reserves {reserved}, and this agent may use {usable}: no CPU is left to \
         offer; leave at least one unreserved"
    )]
    NoCpu {
        /// The reserved CPUs.
        reserved: String,
        /// The CPUs that the agent may use.
        usable: String,
    },
    /// Too little memory would be offered.
    #[error(
        "reserved_memory reserves {reserved} of {usable}: {left} would be left to offer, but the \
         minimum is {min}; reserve at most {max}"
    )]
    NoMemory {
        /// The reserved memory.
        reserved: Bytes,
        /// The memory that the agent may use.
        usable: Bytes,
        /// What would be offered.
        left: Bytes,
        /// The minimum to offer.
        min: Bytes,
        /// The maximum that may be reserved.
        max: Bytes,
    },
}

/// Checks that the reservations leave something to offer. They apply only to an agent with the
/// whole machine.
pub(crate) fn check_reserved(
    config: &Config,
    machine: &discover::Inventory,
) -> Result<(), ReserveError> {
    if config.part != Part::Whole {
        return Ok(());
    }
    if let Some(reserved) = &config.reserved_cpus {
        let unknown: BTreeSet<u32> = reserved
            .difference(&machine.present_cpus)
            .copied()
            .collect();
        if !unknown.is_empty() {
            return Err(ReserveError::NoSuchCpu {
                unknown: format_list(&unknown),
                present: format_list(&machine.present_cpus),
            });
        }
        if cpus(config, machine).0 == 0 {
            return Err(ReserveError::NoCpu {
                reserved: format_list(reserved),
                usable: format_list(machine.cores.iter().map(|core| &core.cpu)),
            });
        }
    }
    let left = memory(config, machine);
    match config.reserved_memory {
        Some(reserved) if left < MIN_MEMORY_BYTES => {
            let usable = machine.memory.usable_bytes();
            Err(ReserveError::NoMemory {
                reserved: Bytes(reserved),
                usable: Bytes(usable),
                left: Bytes(left),
                min: Bytes(MIN_MEMORY_BYTES),
                max: Bytes(usable.saturating_sub(MIN_MEMORY_BYTES)),
            })
        }
        Some(_) | None => Ok(()),
    }
}

/// The inventory that this configuration would offer on an idle machine.
///
/// # Errors
/// The reserved resources do not fit the machine.
pub fn offered(config: &Config, machine: &discover::Inventory) -> Result<Inventory, ReserveError> {
    check_reserved(config, machine)?;
    let mut foreign_pages = ForeignPages::default();
    let pages = foreign_pages.available(&machine.memory, &config.reserved_pages, &Local::NONE);
    let parts = &config.device_settings.parts;
    let devices = device::with_numa_nodes(&config.devices, parts, &config.roots.sysfs);
    Ok(describe(config, machine, &[], (pages, &devices), 1))
}

/// Builds the inventory for this epoch, with the huge pages and devices that tasks may use.
pub(super) fn describe(
    config: &Config,
    machine: &discover::Inventory,
    enforcement: &[cgroup::Enforcement],
    (pages, listed): (Local, &[Listed]),
    topology_epoch: u64,
) -> Inventory {
    let (cpu, cores) = cpus(config, machine);
    let memory = memory(config, machine);
    // A tenth stays free for the agent's own state.
    let disk = machine.disk.available_bytes / 10 * 9;
    let all = listed.iter().map(|listed| &listed.device);
    let mut devices: Vec<DeviceShare> = all
        .clone()
        .filter(|device| device.healthy)
        .map(|device| DeviceShare {
            id: device.id.clone(),
            class: device.class.clone(),
            milli: WHOLE,
        })
        .collect();
    devices.sort();
    let mut local = topology::memory(&config.part, machine, memory);
    // A share of a machine has no huge pages.
    if config.part == Part::Whole {
        local.add(&pages);
    }
    let topology = topology::topology(&config.part, machine, listed, &cores);
    let mut labels = config.labels.clone();
    labels.insert(
        mete_proto::exec::LABEL.to_owned(),
        mete_proto::exec::NODE_GROUPS.to_string(),
    );
    let releases_gpus = config.hooks.release_gpus.is_some() && config.hooks.restore_gpus.is_some();
    if !releases_gpus && all.clone().any(|device| device.class.is_gpu()) {
        labels.insert(NO_GPU_SUSPENSION.to_owned(), "true".to_owned());
    }
    Inventory {
        total: Resources {
            cpu: MilliCpu(cpu),
            memory: Bytes(memory),
            disk: Bytes(disk),
            cores,
            devices,
            local,
            counters: config.device_settings.counters.clone(),
            ..Resources::default()
        },
        devices: all.cloned().collect(),
        labels,
        topology_epoch,
        boot_id: machine.boot_id.clone(),
        enforcement: enforcement
            .iter()
            .map(|found| (found.kind.to_owned(), level(found.level)))
            .collect(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        fake: false,
        node_address: config.node_address.clone(),
        topology: topology.map(Arc::new),
    }
}

fn level(level: EnforcementLevel) -> Enforcement {
    match level {
        EnforcementLevel::Enforced | EnforcementLevel::Measured => Enforcement::Enforced,
        EnforcementLevel::AffinityOnly => Enforcement::AffinityOnly,
        EnforcementLevel::AccountedOnly => Enforcement::AccountedOnly,
    }
}

/// The total milli-CPUs, and the cores that can be granted exclusively.
fn cpus(config: &Config, machine: &discover::Inventory) -> (u64, CpuSet) {
    let (all, kubelets) = (&machine.cores, &machine.kubelets_cpus);
    match &config.part {
        Part::Whole => {
            let reserved = match &config.reserved_cpus {
                Some(reserved) => reserved.clone(),
                None => reserved_cores(all),
            };
            let cores: CpuSet = all
                .iter()
                .map(|core| core.cpu)
                .filter(|cpu| !reserved.contains(cpu) && !kubelets.contains(cpu))
                .collect();
            (u64::from(cores.len()).saturating_mul(1000), cores)
        }
        Part::Share { cpu_milli, .. } => {
            let offered = config.simulated_cpus.map_or(*cpu_milli, |it| it.0);
            (offered, CpuSet::new())
        }
        Part::Set { cpus, .. } => {
            let cpus: BTreeSet<u32> = cpus.difference(kubelets).copied().collect();
            // Only cores whose threads are all offered can be exclusive.
            let whole = |core: &&Core| core.siblings.iter().all(|cpu| cpus.contains(cpu));
            let named: CpuSet = all
                .iter()
                .filter(|core| cpus.contains(&core.cpu))
                .filter(whole)
                .map(|core| core.cpu)
                .collect();
            let count = u64::try_from(cpus.len()).unwrap_or(u64::MAX);
            (count.saturating_mul(1000), named)
        }
    }
}

/// None on a machine with at most two CPUs, else the first core with its siblings.
fn reserved_cores(cores: &[Core]) -> BTreeSet<u32> {
    if cores.len() <= 2 {
        return BTreeSet::new();
    }
    cores
        .first()
        .map(|core| core.siblings.iter().copied().collect())
        .unwrap_or_default()
}

fn memory(config: &Config, machine: &discover::Inventory) -> u64 {
    match &config.part {
        Part::Whole => {
            let usable = machine.memory.usable_bytes();
            let reserved = config
                .reserved_memory
                .unwrap_or_else(|| (usable / 16).min(RESERVED_MEMORY));
            usable.saturating_sub(reserved)
        }
        Part::Share { memory_bytes, .. } | Part::Set { memory_bytes, .. } => *memory_bytes,
    }
}

#[cfg(test)]
mod tests {
    use mete_model::topology::CoreKind;

    use super::*;

    fn cores(cpus: std::ops::Range<u32>) -> Vec<Core> {
        let core = |cpu| Core {
            cpu,
            numa_node: None,
            package: 0,
            die: 0,
            core: cpu,
            siblings: vec![cpu],
            cache: None,
            kind: CoreKind::Plain,
            isolated: false,
        };
        cpus.map(core).collect()
    }

    fn config() -> Config {
        Config::new(Vec::new(), mete_client::dialer(), "/".into())
    }

    /// Eight CPUs, of which one is offline and four may be used, and 1 GiB.
    fn machine() -> discover::Inventory {
        discover::Inventory {
            disks: Vec::new(),
            cores: cores(4..8),
            online_cpus: 7,
            present_cpus: (0..8).collect(),
            offline_cpus: [0].into(),
            kubelets_cpus: BTreeSet::new(),
            pci: Vec::new(),
            memory: discover::Memory {
                machine_bytes: 2 << 30,
                limit_bytes: Some(1 << 30),
                nodes: Vec::new(),
                pages: Vec::new(),
            },
            disk: discover::Disk {
                total_bytes: 0,
                available_bytes: 0,
            },
            hostname: "box".to_owned(),
            boot_id: String::new(),
        }
    }

    #[test]
    fn excessive_reservation_is_explained() {
        let machine = machine();
        let refused = |cpus: Option<std::ops::Range<u32>>, memory| {
            let mut config = config();
            (config.reserved_cpus, config.reserved_memory) = (cpus.map(Iterator::collect), memory);
            let checked = check_reserved(&config, &machine);
            checked.err().map(|error| error.to_string())
        };
        assert_eq!(refused(None, None), None);
        // Reserved CPUs may be offline or outside this agent's affinity.
        assert_eq!(refused(Some(0..5), Some((1 << 30) - (64 << 20))), None);
        for (cpus, memory, expected) in [
            (
                Some(6..10),
                None,
                "names the CPUs 8-9, but this machine has 0-7;",
            ),
            (
                Some(0..8),
                None,
                "reserves 0-7, and this agent may use 4-7: no CPU is left",
            ),
            (None, Some(8 << 40), "8 TiB of 1 GiB: 0 would be left"),
            (
                None,
                Some((1 << 30) - (63 << 20)),
                "63 MiB would be left to offer, but the minimum is 64 MiB",
            ),
            (None, Some(1 << 30), "; reserve at most 960 MiB"),
        ] {
            let text = refused(cpus, memory).expect(expected);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn reserved_cpus_are_not_offered() {
        let mut machine = machine();
        machine.cores = cores(0..4);
        let mut config = config();
        let named = |cpus: &[u32]| cpus.iter().copied().collect::<CpuSet>();
        assert_eq!(cpus(&config, &machine), (3000, named(&[1, 2, 3])));
        config.reserved_cpus = Some([1, 2].into());
        assert_eq!(cpus(&config, &machine), (2000, named(&[0, 3])));
        machine.kubelets_cpus = [3].into();
        assert_eq!(cpus(&config, &machine), (1000, named(&[0])));
        let (cpus_of_part, memory_bytes) = ([0, 3].into(), 1 << 30);
        config.part = Part::Set {
            cpus: cpus_of_part,
            memory_bytes,
        };
        assert_eq!(cpus(&config, &machine), (1000, named(&[0])));
    }
}
