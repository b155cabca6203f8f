//! Which CPUs and devices of a node are taken, for `scontrol --details` and `GresUsed`.

use std::collections::BTreeMap;

use mete_cli::jobs::ranges;
use mete_common::hostlist;
use mete_proto::admin::v1::Node;
use mete_proto::types::v1::Resources;
use mete_sdk::model::CpuSet;

use super::format::Value::{self, Lines, Missing};
use super::format::text;

/// The ascending indices of some devices, by Slurm's name for their class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Devices(BTreeMap<String, Vec<u32>>);

impl Devices {
    /// The devices among `resources`, for each of the node's classes. An index is the driver's, as
    /// in `SLURM_JOB_GPUS`, or else the device's position on the node.
    pub(super) fn of(node: &Node, resources: Option<&Resources>) -> Self {
        let mut classes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (position, device) in (0..).zip(&node.devices) {
            let indices = classes.entry(device.class.replace('/', ":")).or_default();
            if resources.is_some_and(|all| all.devices.iter().any(|it| it.id == device.id)) {
                let index = device
                    .attributes
                    .get("index")
                    .and_then(|it| it.parse().ok());
                indices.push(index.unwrap_or(position));
                indices.sort_unstable();
            }
        }
        Self(classes)
    }

    /// `gpu:a100:2`.
    pub(super) fn counts(&self) -> String {
        Vec::from_iter(
            self.0
                .iter()
                .map(|(class, all)| format!("{class}:{}", all.len())),
        )
        .join(",")
    }

    /// `gpu:a100:2(IDX:0-1)`.
    pub(super) fn with_indices(&self) -> String {
        let parts = self.0.iter().map(|(class, all)| match all.len() {
            0 => format!("{class}:0(IDX:N/A)"),
            count => format!("{class}:{count}(IDX:{})", ranges(all)),
        });
        Vec::from_iter(parts).join(",")
    }
}

/// What a running job holds on one node.
#[derive(Clone, Debug)]
pub struct Placement {
    node: String,
    cpus: CpuSet,
    mebibytes: u64,
    pub(super) devices: Devices,
}

impl Placement {
    /// A job that has no CPUs to itself runs on all of the node's shared ones.
    pub fn new(node: &Node, held: &Resources) -> Self {
        let cores = |it: Option<&Resources>| -> CpuSet {
            it.and_then(|it| it.cores.parse().ok()).unwrap_or_default()
        };
        let cpus = if let Some(total) = node.total.as_ref().filter(|it| it.cores.is_empty()) {
            // An agent that shares its machine names no CPUs, and Slurm numbers them from 0.
            (0..u32::try_from(total.cpu_milli / 1_000).unwrap_or(0)).collect()
        } else if held.cores.is_empty() {
            let pinned = cores(node.granted.as_ref());
            cores(node.total.as_ref())
                .iter()
                .filter(|it| !pinned.contains(*it))
                .collect()
        } else {
            cores(Some(held))
        };
        let mut devices = Devices::of(node, Some(held));
        devices.0.retain(|_, indices| !indices.is_empty());
        Self {
            node: node.name.clone(),
            cpus,
            mebibytes: held.memory_bytes >> 20,
            devices,
        }
    }

    fn resources(&self) -> String {
        format!(
            "CPU_IDs={} Mem={} GRES={}",
            self.cpus,
            self.mebibytes,
            self.devices.with_indices()
        )
    }
}

/// A job's devices on all its nodes.
pub(super) fn total(placements: &[Placement]) -> Value {
    let mut all = Devices::default();
    for (class, indices) in placements.iter().flat_map(|it| &it.devices.0) {
        all.0.entry(class.clone()).or_default().extend(indices);
    }
    match placements {
        [] => Missing,
        _ if all.0.is_empty() => text("(null)"),
        _ => text(all.counts()),
    }
}

/// One line for each run of nodes on which a job holds the same.
pub(super) fn lines(placements: &[Placement]) -> Value {
    let runs = placements.chunk_by(|a, b| a.resources() == b.resources());
    let lines = runs.map(|run| {
        let nodes = hostlist::compress(&Vec::from_iter(run.iter().map(|it| &it.node)));
        format!("  Nodes={nodes} {}", run[0].resources())
    });
    if placements.is_empty() {
        Missing
    } else {
        Lines(lines.collect())
    }
}
