//! Builders for small machine topologies.

use mete_model::device::WHOLE;
use mete_model::topology::{Core, Node};
use mete_model::{
    Bytes, ClassPath, CpuSet, DeviceId, DeviceShare, DeviceWant, Layout, Local, MilliCpu,
    NodeMemory, Resources, Shape, Topology,
};

#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) topology: Topology,
    pub(crate) free: Resources,
}

/// A shape with exclusive CPUs and an optional alignment.
pub(crate) fn pinned(cores: u32, align: &str) -> Shape {
    let align = (!align.is_empty()).then(|| align.parse().expect("an alignment"));
    Shape {
        cores,
        layout: Layout {
            align,
            ..Layout::default()
        },
        ..Shape::default()
    }
}

pub(crate) fn gpu(count: u32) -> DeviceWant {
    let class = ClassPath::new("gpu").expect("a class");
    let milli = WHOLE;
    DeviceWant {
        class,
        count,
        milli,
    }
}

impl Machine {
    /// A machine with `caches` per socket, `cores` per cache and `threads` per core. Each socket is
    /// a NUMA node with 1 GiB. Thread `t` of core `c` is CPU `c + t * total cores`.
    pub(crate) fn new(sockets: u32, caches: u32, cores: u32, threads: u32) -> Self {
        let all = sockets * caches * cores;
        let core = |number: u32| Core {
            threads: (0..threads).map(|thread| number + thread * all).collect(),
            socket: number / (caches * cores),
            core: number % (caches * cores),
            cache: number / cores * cores,
            node: Some(number / (caches * cores)),
            ..Core::default()
        };
        let node = |id| Node {
            id,
            memory: Bytes(1 << 30),
            distances: (0..sockets)
                .map(|to| if to == id { 10 } else { 20 })
                .collect(),
        };
        let topology = Topology {
            cores: (0..all).map(core).collect(),
            nodes: (0..sockets).map(node).collect(),
            ..Topology::default()
        };
        let memory = (0..sockets).map(|node| (NodeMemory::ordinary(node), 1 << 30));
        let free = Resources {
            cpu: MilliCpu(u64::from(all * threads) * 1000),
            memory: Bytes(u64::from(sockets) << 30),
            cores: (0..all * threads).collect(),
            local: if sockets > 1 {
                memory.collect()
            } else {
                Local::NONE
            },
            ..Resources::default()
        };
        Self { topology, free }
    }

    /// Only these CPUs are free.
    pub(crate) fn set_free(&mut self, cpus: &str) {
        self.free.cores = cpus.parse().expect("a set");
        self.free.cpu = MilliCpu(u64::from(self.free.cores.len()) * 1000);
    }

    pub(crate) fn isolate(&mut self, cpus: &str) {
        let cpus: CpuSet = cpus.parse().expect("a set");
        for core in &mut self.topology.cores {
            core.isolated = cpus.includes(&core.threads);
        }
    }

    pub(crate) fn pages(&mut self, node: u32, size: Bytes, count: u64) {
        let pages: Local = [(NodeMemory::pages(node, size), count)]
            .into_iter()
            .collect();
        self.free.local.add(&pages);
    }

    /// A free `gpu/a100` close to a node.
    pub(crate) fn device(&mut self, id: &str, node: u32) {
        let id = DeviceId::new(id).expect("an id");
        let class = ClassPath::new("gpu/a100").expect("a class");
        let devices = &mut self.topology.devices;
        devices.insert(id.clone(), vec![node]);
        let milli = WHOLE;
        self.free.devices.push(DeviceShare { id, class, milli });
        self.free.devices.sort();
    }

    /// NUMA nodes of CPUs.
    pub(crate) fn nodes_of(&self, cpus: &CpuSet) -> Vec<u32> {
        let cores = self.topology.cores.iter();
        let mut nodes: Vec<u32> = cores
            .filter(|core| !core.threads.intersection(cpus).is_empty())
            .filter_map(|core| core.node)
            .collect();
        nodes.dedup();
        nodes
    }
}
