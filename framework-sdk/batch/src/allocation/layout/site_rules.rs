//! Applies the cluster's placement settings to a layout, because the broker can only choose among the
//! shapes and nodes that the layout names.

use std::collections::BTreeMap;

use mete_sdk::model::Resources;
use mete_sdk::model::quota::Kind;

use super::{Candidate, Divided, Node, Request, Size, count_nodes};

/// The most of a node's `available` resources that a job may take with so many of its GPUs.
pub(super) fn unkept(node: &Node, available: &Resources, taken_gpus: u32) -> Size {
    let gpus = |it: &Resources| {
        let gpus = it.devices.iter().filter(|it| it.class.is_gpu());
        gpus.count() as u64
    };
    let max = |kind: Kind, have: u64, total: u64| {
        let Some(per_gpu) = node.settings.keep_per_gpu.get(&kind) else {
            return have;
        };
        let per_gpu = (total / gpus(&node.total).max(1)).min(*per_gpu);
        per_gpu
            .saturating_mul(taken_gpus.into())
            .saturating_add(have.saturating_sub(per_gpu * gpus(available)))
    };
    Size {
        gpus: taken_gpus,
        cpu_milli: max(Kind::Cpu, available.cpu.0, node.total.cpu.0),
        memory: max(Kind::Memory, available.memory.0, node.total.memory.0),
    }
}

/// Moves the nodes of the fewest network domains that hold the request to the front, in their order.
/// Returns how many nodes that is.
pub(super) fn gather(
    request: &Request,
    candidates: &mut [Candidate<'_>],
    divided: [Divided; 2],
) -> usize {
    let holds = |nodes: &[Candidate<'_>]| count_nodes(request, nodes, divided, false).is_some();
    let levels = candidates.first().map(|it| it.node.settings.levels());
    let mut count = candidates.len();
    for level in levels.into_iter().flatten().rev() {
        let mut domains = BTreeMap::<_, Vec<Candidate<'_>>>::new();
        for candidate in candidates[..count].iter().filter(|it| it.tasks > 0) {
            domains
                .entry(candidate.node.labels.get(level))
                .or_default()
                .push(*candidate);
        }
        // The tightest domain that holds it all, or else the largest ones.
        let mut domains: Vec<_> = domains.into_iter().collect();
        domains.sort_by_cached_key(|(_, nodes)| {
            let size: i64 = nodes
                .iter()
                .map(|it| i64::from(it.tasks.max(it.gpus)))
                .sum();
            let is_short = !holds(nodes);
            (
                !nodes[0].is_required,
                is_short,
                if is_short { -size } else { size },
            )
        });
        let required = domains.partition_point(|it| it.1[0].is_required);
        let mut splits = (required.max(1)..domains.len()).map(|end| {
            let is_inside = |it: &Candidate<'_>| {
                domains[..end]
                    .iter()
                    .any(|(name, _)| *name == it.node.labels.get(level))
            };
            candidates[..count]
                .iter()
                .copied()
                .partition::<Vec<_>, _>(is_inside)
        });
        if let Some((inside, outside)) = splits.find(|(inside, _)| holds(inside)) {
            candidates[..count].copy_from_slice(&[inside.as_slice(), &outside].concat());
            count = inside.len();
        }
    }
    count
}
