//! Times topology-aware placement on two large simulated machines: one with 8 NUMA nodes, and one
//! with 34 of which most are GPU memory. The task needs cores, memory, two sizes of huge pages and
//! a GPU, aligned.

use std::time::Instant;

use mete_cli::error::{CliError, Outcome};
use mete_model::device::WHOLE;
use mete_model::text::BadText;
use mete_model::topology::{Core, Node};
use mete_model::{
    Bytes, ClassPath, Code, CpuSet, DeviceId, DeviceShare, DeviceWant, MilliCpu, NodeMemory,
    Resources, Shape, Topology, fit_on,
};

use crate::percentile;

const SMALL_PAGES: Bytes = Bytes(2 << 20);
const LARGE_PAGES: Bytes = Bytes(1 << 30);

/// How often each placement is timed.
const REPETITIONS: u32 = 200;

/// A machine's size.
struct Machine {
    sockets: u32,
    /// NUMA nodes of each socket.
    nodes: u32,
    caches: u32,
    /// Cores of each cache.
    cores: u32,
    threads: u32,
    /// NUMA nodes without CPUs.
    device_nodes: u32,
    /// NUMA nodes that have large pages.
    large: std::ops::Range<u32>,
    /// NUMA nodes with a GPU each.
    gpus: [u32; 4],
    /// CPUs that the task asks for.
    task_cpus: u32,
}

const MACHINES: [Machine; 2] = [
    Machine {
        sockets: 2,
        nodes: 4,
        caches: 2,
        cores: 4,
        threads: 2,
        device_nodes: 0,
        large: 2..6,
        gpus: [1, 3, 5, 7],
        task_cpus: 8,
    },
    Machine {
        sockets: 2,
        nodes: 1,
        caches: 1,
        cores: 72,
        threads: 1,
        device_nodes: 32,
        large: 0..2,
        gpus: [0, 0, 1, 1],
        task_cpus: 32,
    },
];

/// The median time of the slowest placement, in microseconds.
///
/// # Errors
/// A task that must fit does not.
pub(super) fn slowest_us() -> Outcome<f64> {
    let mut slowest = 0.0_f64;
    for machine in &MACHINES {
        let (free, topology) = machine.build().map_err(internal)?;
        // Required alignment, preferred alignment, and a request too large for any one cache.
        for (align, times, fits) in [("numa", 1, true), ("numa?", 3, true), ("cache", 9, false)] {
            let shape = shape(machine.task_cpus * times, align).map_err(internal)?;
            let mut took = Vec::new();
            for _ in 0..REPETITIONS {
                let begun = Instant::now();
                let found = fit_on(&shape, &free, Some(&topology));
                took.push(begun.elapsed().as_secs_f64() * 1e6);
                if let (Err(miss), true) = (found, fits) {
                    return Err(internal(miss));
                }
            }
            slowest = slowest.max(percentile(&mut took, 50));
        }
    }
    Ok(slowest)
}

fn internal(error: impl std::fmt::Display) -> CliError {
    CliError::new(
        Code::Internal,
        format!("cannot place a task on a simulated machine: {error}"),
    )
}

fn shape(cores: u32, align: &str) -> Result<Shape, BadText> {
    let mut shape = Shape {
        cores,
        memory: Bytes(16 << 30),
        devices: vec![DeviceWant {
            class: ClassPath::new("gpu")?,
            count: 1,
            milli: WHOLE,
        }],
        pages: [(SMALL_PAGES, 512), (LARGE_PAGES, 2)].into_iter().collect(),
        ..Shape::default()
    };
    shape.layout.align = Some(align.parse()?);
    shape.layout.whole_cores = true;
    Ok(shape)
}

impl Machine {
    fn build(&self) -> Result<(Resources, Topology), BadText> {
        let nodes = self.sockets * self.nodes;
        let (per_cache, per_node) = (self.cores, self.cores * self.caches);
        let all = per_node * nodes;
        let core = |number: u32| Core {
            threads: (0..self.threads)
                .map(|thread| number + thread * all)
                .collect(),
            socket: number / (per_node * self.nodes),
            core: number % (per_node * self.nodes),
            cache: number / per_cache * per_cache,
            node: Some(number / per_node),
            ..Core::default()
        };
        let memory = |node: u32| if node < nodes { 64 << 30 } else { 23 << 30 };
        let node_ids = 0..nodes + self.device_nodes;
        let node = |id: u32| Node {
            id,
            memory: Bytes(memory(id)),
            distances: node_ids.clone().map(|to| self.distance(id, to)).collect(),
        };
        let gpu = |(number, node): (usize, &u32)| {
            Ok((DeviceId::new(&format!("gpu-{number}"))?, vec![*node]))
        };
        let gpus: Result<Vec<_>, BadText> = self.gpus.iter().enumerate().map(gpu).collect();
        let topology = Topology {
            cores: (0..all).map(core).collect(),
            nodes: node_ids.clone().map(node).collect(),
            devices: gpus?.into_iter().collect(),
            ..Topology::default()
        };
        let ordinary = (0..nodes).map(|node| (NodeMemory::ordinary(node), memory(node)));
        let small = (0..nodes).map(|node| (NodeMemory::pages(node, SMALL_PAGES), 1024));
        let large = self.large.clone();
        let large = large.map(|node| (NodeMemory::pages(node, LARGE_PAGES), 8));
        let class = ClassPath::new("gpu/h100")?;
        let share = |id: &DeviceId| DeviceShare {
            id: id.clone(),
            class: class.clone(),
            milli: WHOLE,
        };
        let cpus: CpuSet = (0..all * self.threads).collect();
        let free = Resources {
            cpu: MilliCpu(u64::from(cpus.len()) * 1000),
            memory: Bytes((0..nodes).map(memory).sum()),
            cores: cpus,
            devices: topology.devices.keys().map(share).collect(),
            local: ordinary.chain(small).chain(large).collect(),
            ..Resources::default()
        };
        Ok((free, topology))
    }

    fn distance(&self, from: u32, to: u32) -> u32 {
        let nodes = self.sockets * self.nodes;
        let socket = |node: u32| {
            if node < nodes {
                node / self.nodes
            } else {
                node % self.sockets
            }
        };
        match (from == to, socket(from) == socket(to)) {
            (true, _) => 10,
            (false, true) if from.max(to) >= nodes => 80,
            (false, true) => 12,
            (false, false) if from.max(to) >= nodes => 120,
            (false, false) => 32,
        }
    }
}
