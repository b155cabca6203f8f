//! Fits a new size around an existing grant, for in-place pod resizes.

use mete_sdk::model::{Bytes, CpuSet, Local, Miss, fit_on};
use mete_sdk::{Resources, Shape};

use crate::capacity::NodeCapacity;

/// Fits a new shape around an existing grant, keeping its NUMA nodes and, where possible, its
/// cores. The master checks CPU and memory amounts, since only it knows what the run still holds.
pub(crate) fn refit(
    shape: &Shape,
    grant: &Resources,
    node_capacity: &NodeCapacity,
) -> Result<Resources, Miss> {
    let total = &node_capacity.agent.total;
    let topology = node_capacity.agent.topology.as_deref();
    if topology.is_some_and(|topology| !topology.isolated().is_empty()) {
        // The master counts isolated CPUs with all others.
        let cpu = shape.cpu.saturating_sub(grant.shared_cpu());
        fit_on(
            &Shape {
                cpu,
                ..Shape::default()
            },
            &node_capacity.available,
            topology,
        )?;
    }
    let available = Resources {
        cpu: total.cpu,
        memory: total.memory,
        local: in_proportion(grant, shape.memory),
        ..grant.clone()
    };
    let on = |shape: &Shape, cores: CpuSet| {
        fit_on(
            shape,
            &Resources {
                cores,
                ..available.clone()
            },
            topology,
        )
    };
    let free = node_capacity.available.cores.difference(&grant.cores);
    let more = match shape.cores.saturating_sub(grant.cores.len()) {
        0 => CpuSet::new(),
        cores => {
            on(
                &Shape {
                    cores,
                    ..shape.clone()
                },
                free.clone(),
            )?
            .cores
        }
    };
    let found =
        on(shape, grant.cores.union(&more)).or_else(|_| on(shape, grant.cores.union(&free)))?;
    Ok(Resources {
        cpu: found.cpu,
        memory: found.memory,
        cores: found.cores,
        ..available
    })
}

/// Distributes `memory` over the grant's NUMA nodes in their current proportions. Huge pages are
/// unchanged.
pub(crate) fn in_proportion(grant: &Resources, memory: Bytes) -> Local {
    let (mut old, mut new) = (grant.memory.0, memory.0);
    let parts = grant.local.iter().map(|(of, amount)| {
        if of.page.is_some() {
            return (*of, amount);
        }
        let part = u128::from(amount) * u128::from(new) / u128::from(old.max(1));
        let part = u64::try_from(part).unwrap_or(new);
        // The last node gets the rounding remainder.
        (old, new) = (old.saturating_sub(amount), new.saturating_sub(part));
        (*of, part)
    });
    parts.collect()
}

#[cfg(test)]
mod tests {
    use mete_sdk::model::NodeMemory;

    use super::*;

    #[test]
    fn memory_keeps_its_numa_proportions() {
        let on = |first, second| -> Local {
            [
                (NodeMemory::ordinary(0), first),
                (NodeMemory::pages(0, Bytes(4096)), 7),
                (NodeMemory::ordinary(1), second),
            ]
            .into_iter()
            .collect()
        };
        let grant = Resources {
            memory: Bytes(800),
            local: on(300, 500),
            ..Resources::default()
        };
        assert_eq!(in_proportion(&grant, Bytes(800)), grant.local);
        assert_eq!(in_proportion(&grant, Bytes(401)), on(150, 251));
    }
}
