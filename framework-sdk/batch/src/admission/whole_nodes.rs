//! Whole nodes for jobs without a Slurm request. Such a job has one shape, so it takes the most
//! common size among the nodes that can hold it, and excludes the larger ones.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_proto::batch::v1::JobSpec;
use mete_proto::types::v1::{DeviceWant, Shape};
use mete_sdk::model::fit::carve;
use mete_sdk::model::policy::{DefaultMemory, JobRules, JobSize, Key, Rules, Violation};
use mete_sdk::model::quota::{Charge, Kind};
use mete_sdk::model::{Bytes, ClassPath};

use super::{resources, takes_whole_nodes};
use crate::allocation::inventory::Node;
use crate::allocation::totals_of;
use crate::launch::demand;
use crate::refused::Refused;

/// Milli-CPUs and GPUs.
type Size = (u64, u32);

fn is_gpu(want: &DeviceWant) -> bool {
    want.class.split('/').next() == Some("gpu")
}

fn gpu_class(spec: &JobSpec) -> &str {
    let mut wants = spec.shape.iter().flat_map(|it| &it.devices);
    wants.find(|it| is_gpu(it)).map_or("gpu", |it| &it.class)
}

fn size_of(shape: &Shape) -> Size {
    let gpus = u32::try_from(totals_of(shape).gpu_milli / 1000).unwrap_or(u32::MAX);
    let cores = u64::from(shape.cores) * 1000;
    (shape.cpu_milli.saturating_add(cores), gpus)
}

/// The nodes of the partition that can hold one of the job's tasks, by size.
fn suitable<'a>(
    spec: &JobSpec,
    rules: &JobRules<'_>,
    nodes: &'a [Node],
) -> Result<BTreeMap<Size, Vec<&'a Node>>, Refused> {
    let mut shape = demand::shape(spec)?;
    // Only the masters know the topology.
    shape.layout = Default::default();
    let mut constraints = demand::constraints(spec)?;
    constraints.nodes.extend(rules.node_constraints());
    constraints.tolerates.extend(rules.tolerations());
    let class = ClassPath::new(gpu_class(spec)).ok().map(Kind::Device);
    let mut sizes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    // Unhealthy devices count only if no node can hold the task without them.
    for is_repaired in [false, true] {
        for node in nodes.iter().filter(|it| constraints.admit(&it.labels)) {
            let usable = match is_repaired {
                true => node.repaired(&shape, &constraints),
                false => constraints.suitable(&shape, &node.total, &node.devices),
            };
            if carve(&shape, &usable, 1).1 > 0 {
                let gpus = class.as_ref().map_or(0, |it| Charge::of(&usable).get(it));
                let gpus = u32::try_from(gpus / 1000).unwrap_or(u32::MAX);
                sizes.entry((usable.cpu.0, gpus)).or_default().push(node);
            }
        }
        if !sizes.is_empty() {
            break;
        }
    }
    Ok(sizes)
}

/// The job with the shape of these equal nodes. Default memory grows with it, within what they have.
fn grown(
    spec: &JobSpec,
    rules: &JobRules<'_>,
    ((cpu_milli, gpus), nodes): (&Size, &[&Node]),
    default: Option<DefaultMemory>,
) -> Shape {
    let mut shape = spec.shape.clone().unwrap_or_default();
    let can_pin = |it: &&Node| u64::from(it.total.cores.len()) * 1000 == *cpu_milli;
    if shape.cores > 0 && shape.cpu_milli == 0 && nodes.iter().all(can_pin) {
        shape.cores = u32::try_from(cpu_milli / 1000).unwrap_or(u32::MAX);
    }
    shape.cpu_milli = cpu_milli.saturating_sub(u64::from(shape.cores) * 1000);
    shape.devices.retain(|it| !is_gpu(it));
    shape.devices.extend((*gpus > 0).then(|| DeviceWant {
        class: gpu_class(spec).to_owned(),
        count: *gpus,
        milli: 1000,
    }));
    if let Some(default) = default {
        let max = rules.lowest(Rules::bytes, Key::MaxMemoryPerCpu);
        let amounts = max
            .map(|it| DefaultMemory::PerCpu(it.0))
            .into_iter()
            .chain([default]);
        let amounts = amounts.map(|it| Bytes(resources::amount(it, &shape)));
        let memory = amounts.chain(nodes.iter().map(|it| it.total.memory)).min();
        shape.memory_bytes = memory.map_or(0, |it| it.0);
    }
    shape
}

/// Gives the job all CPUs and GPUs of a node, if any can hold it. Returns a note if it has grown.
pub(super) fn widen(
    spec: &mut JobSpec,
    rules: &JobRules<'_>,
    nodes: &[Node],
    default: Option<DefaultMemory>,
) -> Result<Option<String>, Refused> {
    let sizes = suitable(spec, rules, nodes)?;
    let shapes = sizes.iter();
    let shapes =
        shapes.map(|(size, nodes)| (grown(spec, rules, (size, nodes), default), nodes.len()));
    let is_too_large = |shape: &Shape| {
        let task = demand::read(Some(shape.clone())).map(|it| Charge::of_shape(&it));
        let checked = task.map(|it| rules.check_size(&JobSize::of_tasks(&it, 1)));
        checked.is_ok_and(|it| it.is_err_and(|violation| violation.key != Key::MinJob))
    };
    let best = shapes.min_by_key(|(shape, count)| (is_too_large(shape), Reverse(*count)));
    let Some((shape, _)) = best else {
        return Ok(None);
    };
    let size @ (cpu_milli, gpus) = size_of(&shape);
    let has_grown = spec
        .shape
        .replace(shape)
        .is_none_or(|it| size_of(&it) != size);
    let larger = sizes
        .iter()
        .filter(|(other, _)| **other != size && other.0 >= cpu_milli && other.1 >= gpus);
    let larger: Vec<&str> = larger.flat_map(|it| it.1).map(|it| &*it.name).collect();
    if !larger.is_empty() {
        let constraints = spec.constraints.get_or_insert_default();
        constraints
            .nodes
            .push(format!("node!={}", larger.join("|")));
    }
    let table = rules
        .table_with(Key::WholeNodes, true)
        .filter(|_| has_grown);
    Ok(table.map(|scope| {
        let (cpus, table) = (Kind::Cpu.amount(cpu_milli), scope.describe());
        let gpus = if gpus > 0 {
            format!(" and {gpus} gpu")
        } else {
            String::new()
        };
        format!("the job gets {cpus}{gpus}, because {table} gives whole nodes")
    }))
}

/// Checks that the job's shape is that of a whole node, where the rules require it.
pub(super) fn check(spec: &JobSpec, rules: &JobRules<'_>, nodes: &[Node]) -> Result<(), Refused> {
    let table = rules.table_with(Key::WholeNodes, true);
    let Some(scope) = table.filter(|_| takes_whole_nodes(rules)) else {
        return Ok(());
    };
    let size = spec.shape.as_ref().map(size_of).unwrap_or_default();
    if suitable(spec, rules, nodes)?.contains_key(&size) {
        return Ok(());
    }
    let fault = "gives whole nodes, and has none that can hold the job";
    Err(Violation::new(scope, Key::WholeNodes, fault).into())
}
