//! Property tests of fitting: the picked resources are free, satisfy the layout, and are found
//! whenever they exist.

use mete_model::topology::{Core, Level};
use mete_model::{Align, Bytes, Layout, Miss, NodeMemory, Resources, Shape, fit_on};
use proptest::prelude::*;

use super::machine::{Machine, gpu};

const SIZE: Bytes = Bytes(2 << 20);

/// A machine with threads, memory, pages and devices missing here and there.
fn machines() -> impl Strategy<Value = Machine> {
    let shape = (1_u32..=3, 1_u32..=2, 1_u32..=3, 1_u32..=3);
    let holes = (any::<u64>(), any::<u64>());
    let amounts = prop::collection::vec((0_u64..=4, 0_u64..=4), 3);
    let devices = prop::collection::vec(0_u32..3, 0..4);
    (shape, holes, amounts, devices).prop_map(|(shape, (offline, taken), amounts, devices)| {
        let (sockets, caches, cores, threads) = shape;
        let mut machine = Machine::new(sockets, caches, cores, threads);
        // Every fourth or so: the same bit of both halves.
        let is_off = |cpu: u32| offline & (offline >> 32) & (1 << (cpu % 32)) != 0;
        let is_free = |cpu: &u32| !is_off(*cpu) && taken & (1 << cpu) == 0;
        let topology = &mut machine.topology;
        for core in &mut topology.cores {
            core.threads = core.threads.iter().filter(|cpu| !is_off(*cpu)).collect();
        }
        topology.cores.retain(|core| !core.threads.is_empty());
        let free: mete_model::CpuSet = machine.free.cores.iter().filter(is_free).collect();
        machine.set_free(&free.to_string());
        let local = (0..sockets)
            .zip(amounts)
            .flat_map(|(node, (memory, pages))| {
                let memory = if sockets > 1 { memory } else { 0 };
                [
                    (NodeMemory::ordinary(node), memory),
                    (NodeMemory::pages(node, SIZE), pages),
                ]
            });
        machine.free.local = local.collect();
        for (number, node) in devices.iter().enumerate() {
            machine.device(&format!("d{number}"), node % sockets);
        }
        machine
    })
}

fn shapes() -> impl Strategy<Value = Shape> {
    let level = prop::sample::select(Level::ALL.to_vec());
    let align = (level.clone(), any::<bool>());
    let align = align.prop_map(|(level, required)| Align { level, required });
    let layout = (
        any::<bool>(),
        prop::option::of(align),
        prop::option::of(level),
    );
    let wants = (0_u32..9, 0_u64..5, 0_u64..5, 0_u32..3);
    (wants, layout).prop_map(|((cores, memory, pages, devices), layout)| Shape {
        cores,
        memory: Bytes(memory),
        pages: [(SIZE, pages)].into_iter().collect(),
        devices: (devices > 0).then(|| gpu(devices)).into_iter().collect(),
        layout: Layout {
            whole_cores: layout.0,
            align: layout.1,
            spread: layout.2,
        },
        ..Shape::default()
    })
}

pub(crate) fn domain_id(core: &Core, level: Level) -> u32 {
    match level {
        Level::Core => core.threads.iter().next().expect("a thread"),
        Level::Cache => core.cache,
        Level::Numa => core.node.expect("a node"),
        Level::Socket => core.socket,
    }
}

/// The cores and NUMA nodes of each domain of a level.
fn domains(machine: &Machine, level: Level) -> Vec<(Vec<&Core>, Vec<u32>)> {
    let cores = &machine.topology.cores;
    let mut numbers: Vec<u32> = cores.iter().map(|core| domain_id(core, level)).collect();
    numbers.sort_unstable();
    numbers.dedup();
    let mut domains: Vec<_> = numbers
        .into_iter()
        .map(|number| {
            let members: Vec<&Core> = cores
                .iter()
                .filter(|core| domain_id(core, level) == number)
                .collect();
            let nodes = members.iter().filter_map(|core| core.node).collect();
            (members, nodes)
        })
        .collect();
    let ids = machine.topology.nodes.iter().map(|node| node.id);
    let cpuless = ids.filter(|id| !cores.iter().any(|core| core.node == Some(*id)));
    match level {
        Level::Numa => domains.extend(cpuless.map(|id| (Vec::new(), vec![id]))),
        // All are equally far: the first socket is the closest.
        Level::Socket => domains
            .iter_mut()
            .take(1)
            .for_each(|(_, nodes)| nodes.extend(cpuless.clone())),
        Level::Core | Level::Cache => {}
    }
    domains
}

/// Tries every set of cores.
fn has_cpus(cores: &[&Core], shape: &Shape, free: &Resources) -> bool {
    let widths = cores.iter().map(|core| {
        let free_threads = core.threads.intersection(&free.cores);
        let is_whole = free_threads == core.threads;
        if is_whole || !shape.layout.whole_cores {
            free_threads.len()
        } else {
            0
        }
    });
    let widths: Vec<u32> = widths.collect();
    if !shape.layout.whole_cores {
        return widths.iter().sum::<u32>() >= shape.cores;
    }
    (0_u32..1 << widths.len()).any(|set| {
        let taken = (0..).zip(&widths).filter(|(at, _)| set & (1 << at) != 0);
        taken.map(|(_, width)| width).sum::<u32>() == shape.cores
    })
}

fn fits_in_domain(machine: &Machine, cores: &[&Core], nodes: &[u32], shape: &Shape) -> bool {
    let free = &machine.free;
    let sum = |of: fn(u32) -> NodeMemory| {
        let mut nodes = nodes.to_vec();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
            .into_iter()
            .map(|node| free.local.get(&of(node)))
            .sum::<u64>()
    };
    let near = free.devices.iter().filter(|device| {
        let mut at = machine.topology.devices[&device.id].iter();
        at.any(|node| nodes.contains(node))
    });
    let near = u32::try_from(near.count()).expect("few");
    let is_one = machine.topology.nodes.len() == 1;
    has_cpus(cores, shape, free)
        && shape.devices.iter().all(|want| want.count <= near)
        && shape.pages.get(&SIZE) <= sum(|node| NodeMemory::pages(node, SIZE))
        && (is_one || shape.memory.0 <= sum(NodeMemory::ordinary))
}

/// Checks that `task` satisfies `shape` and, if `level` is given, lies in one domain of it.
fn check(machine: &Machine, shape: &Shape, task: &Resources, level: Option<Level>) {
    assert!(machine.free.contains(task), "{task:?}");
    assert_eq!(task.cores.len(), shape.cores);
    let pages = task.local.iter().filter(|(of, _)| of.page.is_some());
    assert_eq!(
        pages.map(|(_, count)| count).sum::<u64>(),
        shape.pages.get(&SIZE)
    );
    let devices: usize = shape.devices.iter().map(|want| want.count as usize).sum();
    assert_eq!(task.devices.len(), devices);
    let touched = machine.topology.cores.iter().filter(|core| {
        let taken = core.threads.intersection(&task.cores);
        !taken.is_empty() && taken != core.threads
    });
    assert!(
        !shape.layout.whole_cores || touched.count() == 0,
        "{task:?}"
    );
    if let Some(level) = level {
        let contains_task = |(cores, nodes): &(Vec<&Core>, Vec<u32>)| {
            let cpus = cores.iter().flat_map(|core| core.threads.iter()).collect();
            let mut devices = task.devices.iter();
            task.cores.difference(&cpus).is_empty()
                && task.local.iter().all(|(of, _)| nodes.contains(&of.node))
                && devices.all(|device| nodes.contains(&machine.topology.devices[&device.id][0]))
        };
        assert!(
            domains(machine, level).iter().any(contains_task),
            "{task:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn fit_matches_exhaustive_search(
        mut machine in machines(), shape in shapes()
    ) {
        // Tasks with unbound memory have taken some of it.
        let memory = machine.free.local.iter().filter(|(of, _)| of.page.is_none());
        let memory: u64 = memory.map(|(_, bytes)| bytes).sum();
        machine.free.memory = Bytes(if machine.topology.nodes.len() == 1 { 4 } else { memory });
        let found = fit_on(&shape, &machine.free, Some(&machine.topology));
        let amounts = shape.memory <= machine.free.memory;
        let fits_at = |level| {
            let mut domains = domains(&machine, level).into_iter();
            domains.any(|(cores, nodes)| fits_in_domain(&machine, &cores, &nodes, &shape))
        };
        let expected = amounts && match shape.layout.align {
            Some(Align { level, required: true }) => fits_at(level),
            _ => {
                let cores: Vec<&Core> = machine.topology.cores.iter().collect();
                let nodes: Vec<u32> = machine.topology.nodes.iter().map(|node| node.id).collect();
                fits_in_domain(&machine, &cores, &nodes, &shape)
            }
        };
        prop_assert_eq!(found.is_ok(), expected, "{:?}", found);
        match found {
            Ok(task) => {
                // A preferred alignment must also hold if it is possible.
                let level = shape.layout.align.map(|align| align.level);
                check(&machine, &shape, &task, level.filter(|level| fits_at(*level)));
            }
            Err(Miss::Apart { .. }) => {
                prop_assert!(shape.layout.align.is_some_and(|align| align.required));
            }
            Err(miss) => {
                let (_, want, have) = miss.amounts();
                prop_assert!(want > have, "{}", miss);
            }
        }
    }

    #[test]
    fn successive_tasks_are_disjoint(
        machine in machines(), shapes in prop::collection::vec(shapes(), 1..8)
    ) {
        let mut left = machine.free.clone();
        let mut granted = Resources::default();
        for shape in shapes {
            if let Ok(task) = fit_on(&shape, &left, Some(&machine.topology)) {
                prop_assert!(granted.cores.intersection(&task.cores).is_empty());
                left.subtract(&task).expect("it was free");
                granted.add(&task);
            }
        }
        left.add(&granted);
        prop_assert_eq!(left, machine.free);
    }
}
