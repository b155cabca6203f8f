//! First-fit and best-fit baselines for the replay, and its measure of GPU fragmentation.

use serde_json::{Value, json};

use super::super::{float, rate};
use super::trace::{Node, Pod};

/// A node's free resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FreeCapacity {
    pub(super) cpu_milli: u64,
    pub(super) memory_bytes: u64,
    /// Thousandths of each GPU.
    pub(super) gpus: Vec<u32>,
    pub(super) model: String,
}

/// Which node a task goes to.
#[derive(Clone, Copy, Debug)]
pub(super) enum Policy {
    /// The first node that fits.
    FirstFit,
    /// The fitting node with the least free capacity.
    BestFit,
}

impl FreeCapacity {
    /// An empty node.
    pub(super) fn of(node: &Node) -> Self {
        Self {
            cpu_milli: u64::from(node.cpus) * 1000,
            memory_bytes: node.memory.0,
            gpus: vec![1000; usize::try_from(node.gpus).unwrap_or(0)],
            model: node.model.clone(),
        }
    }

    fn free_gpus(&self) -> u64 {
        self.gpus.iter().map(|milli| u64::from(*milli)).sum()
    }

    /// The GPUs that a task would get, the fullest first; `None` if it does not fit.
    fn gpus_for(&self, pod: &Pod) -> Option<Vec<usize>> {
        let model_matches =
            pod.gpus == 0 || pod.models.is_empty() || pod.models.contains(&self.model);
        if !model_matches || self.cpu_milli < pod.cpu_milli || self.memory_bytes < pod.memory.0 {
            return None;
        }
        let fitting = self.gpus.iter().enumerate();
        let fitting = fitting.filter(|(_, free)| **free >= pod.milli_per_gpu());
        let mut fitting: Vec<(u32, usize)> = fitting.map(|(at, free)| (*free, at)).collect();
        fitting.sort_unstable();
        let wanted = usize::try_from(pod.gpus).ok()?;
        let gpus = fitting.get(..wanted)?.iter().map(|(_, at)| *at);
        Some(gpus.collect())
    }

    fn take(&mut self, pod: &Pod, gpus: &[usize]) {
        self.cpu_milli -= pod.cpu_milli;
        self.memory_bytes -= pod.memory.0;
        for gpu in gpus {
            self.gpus[*gpu] -= pod.milli_per_gpu();
        }
    }

    /// Free thousandths of GPUs that are too small for a task, or all of them if it does not fit.
    fn unusable_for(&self, pod: &Pod) -> u64 {
        if self.gpus_for(pod).is_none() {
            return self.free_gpus();
        }
        let small = self.gpus.iter().filter(|free| **free < pod.milli_per_gpu());
        small.map(|free| u64::from(*free)).sum()
    }
}

/// Places the tasks in order, and returns how many fit.
pub(super) fn fill(capacities: &mut [FreeCapacity], pods: &[Pod], policy: Policy) -> usize {
    let mut placed = 0;
    for pod in pods {
        let candidates = capacities.iter().enumerate();
        let mut candidates = candidates.filter_map(|(at, node)| Some((at, node.gpus_for(pod)?)));
        let chosen = match policy {
            Policy::FirstFit => candidates.next(),
            Policy::BestFit => candidates.min_by_key(|(at, _)| {
                let node = &capacities[*at];
                (node.free_gpus(), node.cpu_milli, node.memory_bytes)
            }),
        };
        if let Some((at, gpus)) = chosen {
            capacities[at].take(pod, &gpus);
            placed += 1;
        }
    }
    placed
}

/// The share of free GPU capacity that a GPU task cannot use, averaged over these tasks, because
/// the node lacks another resource or the GPU has too little left.
pub(super) fn fragmentation(capacities: &[FreeCapacity], pods: &[Pod]) -> Value {
    let free: u64 = capacities.iter().map(FreeCapacity::free_gpus).sum();
    let (mut unusable, mut tasks) = (0, 0);
    for pod in pods.iter().filter(|pod| pod.gpus > 0) {
        tasks += 1;
        unusable += capacities
            .iter()
            .map(|node| node.unusable_for(pod))
            .sum::<u64>();
    }
    rate(float(unusable), float(free * tasks))
}

/// The results of a baseline policy on the empty cluster, compared with mete's `granted` GPUs.
pub(super) fn baseline_results(
    nodes: &[Node],
    pods: &[Pod],
    policy: Policy,
    granted: u64,
) -> Value {
    let mut capacities: Vec<FreeCapacity> = nodes.iter().map(FreeCapacity::of).collect();
    let free =
        |capacities: &[FreeCapacity]| capacities.iter().map(FreeCapacity::free_gpus).sum::<u64>();
    let all = free(&capacities);
    let placed = fill(&mut capacities, pods, policy);
    let used = all - free(&capacities);
    json!({
        "placed": placed,
        "gpu_rate": rate(float(used), float(all)),
        "fragmentation": fragmentation(&capacities, pods),
        "mete_gpus_over_these": rate(float(granted), float(used)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(gpus: &[u32], cpu_milli: u64) -> FreeCapacity {
        FreeCapacity {
            cpu_milli,
            memory_bytes: 100,
            gpus: gpus.to_vec(),
            model: "T4".to_owned(),
        }
    }

    #[test]
    fn best_fit_preserves_large_nodes() {
        let pods = [Pod::with_gpus(1, 500), Pod::with_gpus(2, 1000)];
        let cluster = [node(&[1000, 1000], 9000), node(&[600], 9000)];
        let mut capacities = cluster.clone();
        assert_eq!(fill(&mut capacities, &pods, Policy::FirstFit), 1);
        assert_eq!(capacities[0].gpus, [500, 1000]);
        let mut capacities = cluster;
        assert_eq!(fill(&mut capacities, &pods, Policy::BestFit), 2);
        assert_eq!(
            (capacities[0].free_gpus(), capacities[1].free_gpus()),
            (0, 100)
        );
    }

    #[test]
    fn fragmentation_counts_unusable_gpus() {
        // Half of the GPU tasks need a whole GPU and half a fraction; other tasks do not count.
        let pods = [
            Pod::with_gpus(1, 1000),
            Pod::with_gpus(1, 100),
            Pod::with_gpus(0, 0),
        ];
        let unusable = |capacities: &[FreeCapacity]| fragmentation(capacities, &pods).as_f64();
        assert_eq!(unusable(&[node(&[1000], 9000)]), Some(0.0));
        assert_eq!(
            unusable(&[node(&[1000, 1000], 9000), node(&[500], 9000)]),
            Some(0.1)
        );
        assert_eq!(unusable(&[node(&[1000], 10)]), Some(1.0));
    }
}
