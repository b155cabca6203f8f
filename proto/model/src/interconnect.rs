//! Derives the weighted links between a node's GPUs from their attributes.
//!
//! A GPU's `links` attribute is its row of the matrix that `nvidia-smi topo -m` prints, with `X` in
//! its own column: `X NV2+PIX SYS`. Without it, `link_group` and the NUMA node stand in. The scores
//! have the proportions of NVIDIA's go-gpuallocator.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::device::Device;
use crate::resources::Inventory;
use crate::topology::{Link, Node, Topology};

/// Maximum GPUs that are scored from their `links`, and from other attributes.
const MAX_DESCRIBED: usize = 64;
const MAX_UNDESCRIBED: usize = 16;

/// Weights are scaled down to about this sum.
const MAX_TOTAL_WEIGHT: usize = 2048;

/// PCIe paths from the longest, which scores 1, to the shortest.
const PATHS: [&str; 6] = ["SYS", "NODE", "PHB", "PXB", "PIX", "BOARD"];

/// The score of one NVLink or XGMI link.
const DIRECT_LINK: usize = 10;

struct Gpu<'a> {
    device: &'a Device,
    row: Vec<&'a str>,
    column: Option<usize>,
    numa_nodes: Option<&'a Vec<u32>>,
}

impl<'a> Gpu<'a> {
    fn of(device: &'a Device, topology: Option<&'a Topology>) -> Self {
        let row = device.attributes.get("links").map_or("", String::as_str);
        let row: Vec<&str> = row.split([' ', '/']).collect();
        Self {
            device,
            column: row.iter().position(|cell| *cell == "X"),
            row,
            numa_nodes: topology.and_then(|it| it.devices.get(&device.id)),
        }
    }

    fn score(&self, other: &Self) -> usize {
        let attributes = &self.device.attributes;
        let is_same = |name: &str| attributes.get(name) == other.device.attributes.get(name);
        let cell = other.column.and_then(|column| self.row.get(column));
        // Two vendors' GPUs, and two replicas of one GPU, are the worst pairs.
        if !is_same("vendor") || cell == Some(&"X") {
            return 0;
        }
        let parts = || cell.into_iter().flat_map(|cell| cell.split('+'));
        let is_near = self.numa_nodes.is_some() && self.numa_nodes == other.numa_nodes;
        let path = parts().find_map(|part| PATHS.iter().position(|path| *path == part));
        let path = path.unwrap_or(is_near.into()).saturating_add(1);
        let is_grouped = cell.is_none()
            && attributes.contains_key("link_group")
            && is_same("link_group")
            && is_same("resource");
        let direct = parts().find_map(direct_links).unwrap_or(is_grouped.into());
        usize::from(direct)
            .saturating_mul(DIRECT_LINK)
            .saturating_add(path)
    }
}

fn direct_links(part: &str) -> Option<u8> {
    match part
        .strip_prefix("NV")
        .or_else(|| part.strip_prefix("XGMI"))?
    {
        "" => Some(1),
        count => count.parse().ok(),
    }
}

impl Inventory {
    /// The topology with weighted links between the GPUs, so that [`crate::fit_on`] picks the
    /// best-connected ones. The links are derived on each call and are not stored.
    #[must_use]
    pub fn linked_topology(&self) -> Option<Arc<Topology>> {
        let reported = self.topology.as_deref();
        let is_gpu = |device: &&Device| device.class.is_gpu();
        let gpus = self.devices.iter().filter(is_gpu);
        let (described, others): (Vec<_>, Vec<_>) = gpus
            .map(|device| Gpu::of(device, reported))
            .partition(|gpu| gpu.column.is_some());
        let (gpus, mut links) = match (described.len(), others.len()) {
            (0, ..=MAX_UNDESCRIBED) => (&others, weighted(&others, 0)),
            // Described GPUs belong together more than with the others, such as MIG instances.
            (..=MAX_DESCRIBED, rest) => (&described, weighted(&described, rest.min(1))),
            _ => (&described, Vec::new()),
        };
        if links.is_empty() {
            return self.topology.clone();
        }
        // A machine that reports no topology is a single domain.
        let flat = || Topology {
            nodes: vec![Node::default()],
            ..Topology::default()
        };
        let mut topology = reported.cloned().unwrap_or_else(flat);
        let is_scored = |link: &Link| gpus.iter().any(|gpu| link.pair.contains(&gpu.device.id));
        links.extend(topology.links.into_iter().filter(|link| !is_scored(link)));
        topology.links = links;
        Some(Arc::new(topology))
    }
}

/// Lists the pairs in the form of [`Topology::links`]. The worst pair gets `min_weight`.
fn weighted(gpus: &[Gpu<'_>], min_weight: usize) -> Vec<Link> {
    let mut pairs = Vec::new();
    for (index, gpu) in gpus.iter().enumerate() {
        for earlier in gpus.iter().take(index) {
            let score = gpu.score(earlier).min(earlier.score(gpu));
            pairs.push((score, [earlier.device.id.clone(), gpu.device.id.clone()]));
        }
    }
    pairs.sort_by_key(|(score, _)| Reverse(*score));
    let worst = pairs.last().map_or(0, |(score, _)| *score);
    let weight = |score: usize| score.saturating_sub(worst).saturating_add(min_weight);
    let total: usize = pairs.iter().map(|(score, _)| weight(*score)).sum();
    let scaled = |score| weight(score).div_ceil(total.div_ceil(MAX_TOTAL_WEIGHT).max(1));
    // A first weight above 1 marks the list as weighted.
    let is_flat = pairs.first().is_some_and(|(score, _)| scaled(*score) == 1);
    let times = |score| scaled(score).saturating_mul(if is_flat { 2 } else { 1 });
    let links = pairs.into_iter().map(|(score, pair)| Link {
        pair,
        weight: times(score),
    });
    links.filter(|link| link.weight > 0).collect()
}
