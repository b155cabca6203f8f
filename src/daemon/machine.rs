//! Node inventories for a dev cluster: divides this machine among real agents and describes
//! simulated nodes.

use std::collections::BTreeMap;
use std::path::Path;

use mete_agent::discover::part::Part;
use mete_agent::discover::{Roots, discover};
use mete_agent::fake;
use mete_cli::error::{CliError, Outcome};
use mete_common::values::RACK;
use mete_model::{Bytes, Code, Device, DeviceId, Inventory, MilliCpu};
use mete_proto::convert::{At, read_labels, whole};

use super::fake_size::FakeSize;
use crate::values;

/// The most memory that is reserved for the host.
const RESERVED: u64 = 1 << 30;

/// GPUs of a simulated cluster. Each takes memory in its agent and in the master.
const MAX_FAKE_GPUS: usize = 1_000_000;

/// Divides this machine among `nodes` agents: whole cores if there are enough, otherwise equal
/// shares.
///
/// # Errors
/// The machine cannot be described, or its parts would be too small.
pub fn divide(home: &Path, nodes: u32) -> Outcome<Vec<Part>> {
    if nodes == 0 {
        return Ok(Vec::new());
    }
    if nodes == 1 {
        return Ok(vec![Part::Whole]);
    }
    let machine = discover(&Roots::default(), home)
        .map_err(|error| CliError::new(Code::File, error.to_string()))?;
    let usable = machine.memory.usable_bytes();
    let memory = usable.saturating_sub((usable / 16).min(RESERVED)) / u64::from(nodes);
    let cpus: Vec<u32> = machine.cores.iter().map(|core| core.cpu).collect();
    let count = usize::try_from(nodes).unwrap_or(usize::MAX);
    let milli = u64::try_from(cpus.len()).unwrap_or(0).saturating_mul(1000) / u64::from(nodes);
    if milli < 10 || memory < 64 << 20 {
        let message = format!(
            "{nodes} agents would have {} cpu and {} each; each needs at least 0.01 cpu and 64 MiB",
            MilliCpu(milli),
            Bytes(memory)
        );
        return Err(
            CliError::new(Code::Usage, message).next("--fake N", "use simulated agents instead")
        );
    }
    let each = cpus.len() / count;
    if each == 0 {
        return Ok(vec![
            Part::Share {
                cpu_milli: milli,
                memory_bytes: memory
            };
            count
        ]);
    }
    let sets = cpus.chunks(each).take(count).map(|chunk| Part::Set {
        cpus: chunk.iter().copied().collect(),
        memory_bytes: memory,
    });
    Ok(sets.collect())
}

/// A simulated node as `--fake-size` describes it.
#[must_use]
pub fn sized(size: &FakeSize) -> Inventory {
    let devices = size.gpus.iter().enumerate().filter_map(|(at, class)| {
        Some(Device {
            id: DeviceId::new(&format!("gpu-{at:03}")).ok()?,
            class: class.clone(),
            attributes: BTreeMap::new(),
            healthy: true,
        })
    });
    let mut inventory = fake::node(size.cpu, size.memory, devices.collect());
    inventory.total.disk = size.disk;
    inventory
}

/// The labels of simulated nodes.
#[derive(Clone, Debug, Default)]
pub struct FakeLabels {
    common: BTreeMap<String, String>,
    rack_size: Option<u32>,
}

impl FakeLabels {
    /// Labels for every node, and the number of nodes in each rack.
    ///
    /// # Errors
    /// `USAGE` if a label is invalid or is given twice.
    pub fn new(labels: Vec<(String, String)>, rack_size: Option<u32>) -> Outcome<Self> {
        let invalid = |fault: String| CliError::flag("--fake-label", fault);
        let rack = rack_size.map(|_| (RACK.to_owned(), "r1".to_owned()));
        let labels = values::once(labels.into_iter().chain(rack)).map_err(invalid)?;
        let common = whole(|faults| read_labels(labels, At::root("labels"), faults))
            .map_err(|faults| invalid(faults.to_string()))?;
        Ok(Self { common, rack_size })
    }

    /// Labels the node with this number, counted from 1.
    #[must_use]
    pub fn add_to(&self, mut node: Inventory, number: u32) -> Inventory {
        let rack = self
            .rack_size
            .map(|size| (RACK.to_owned(), format!("r{}", number.div_ceil(size))));
        node.labels
            .extend(self.common.clone().into_iter().chain(rack));
        node
    }
}

/// Checks that `nodes` nodes of this size can be simulated.
///
/// # Errors
/// `USAGE` if they have too many GPUs in total.
pub fn check_gpus(flag: &str, size: &FakeSize, nodes: u32) -> Outcome {
    let gpus = size.gpus.len().saturating_mul(nodes as usize);
    if gpus > MAX_FAKE_GPUS {
        let fault = format!("{nodes} nodes would have {gpus} GPUs; the maximum is {MAX_FAKE_GPUS}");
        return Err(CliError::flag(flag, fault));
    }
    Ok(())
}

/// Describes how a dev cluster differs from production.
#[must_use]
pub fn differences(is_secure: bool, is_exposed: bool) -> String {
    let network = match (is_secure, is_exposed) {
        (true, true) => "one master",
        (true, false) => "loopback only",
        (false, true) => "no encryption, and anyone on the network may run commands",
        (false, false) => "no encryption (loopback only)",
    };
    if rustix::process::geteuid().is_root() {
        network.to_owned()
    } else {
        format!("{network}, no cgroup limits, cores not exclusive (not root)")
    }
}
