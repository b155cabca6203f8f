//! A machine's topology, and the state of its CPUs and devices.

use mete_model::topology::Core;
use mete_model::{CpuSet, DeviceShare, Resources, Topology};
use mete_proto::admin::v1::{Node, Task};
use mete_proto::convert::{At, Faults, read_resources, read_topology};

use crate::output::display;

/// A machine's topology and resources.
#[derive(Debug)]
pub struct Machine {
    /// The node's name, or the path that it was read from.
    pub name: String,
    /// The revision at which it was read, for a cluster node.
    pub revision: Option<u64>,
    /// All its resources.
    pub total: Resources,
    /// The resources that are not granted.
    pub free: Resources,
    /// Its cores, caches and NUMA nodes.
    pub topology: Topology,
    /// Tasks and their exclusive CPUs.
    pub owners: Vec<(String, CpuSet)>,
}

impl Machine {
    /// A cluster node with its live tasks.
    pub fn of_node(node: Node, tasks: &[Task]) -> Self {
        let mut faults = Faults::default();
        let mut resources = |resources, field| {
            let read = read_resources(resources, At::root(field), &mut faults);
            read.unwrap_or_default()
        };
        let total = resources(node.total, "total");
        let mut free = total.clone();
        free.saturating_subtract(&resources(node.granted, "granted"));
        let topology = read_topology(node.topology, At::root("topology"), &mut faults).flatten();
        let topology =
            topology.map_or_else(|| flat_topology(&total.cores), |known| (*known).clone());
        Self {
            name: node.name,
            revision: None,
            total,
            free,
            topology,
            owners: tasks.iter().filter_map(owner).collect(),
        }
    }
}

/// A flat topology for a node that reports none, such as a simulated one.
fn flat_topology(cores: &CpuSet) -> Topology {
    let core = |cpu| Core {
        threads: [cpu].into_iter().collect(),
        core: cpu,
        ..Core::default()
    };
    Topology {
        cores: cores.iter().map(core).collect(),
        ..Topology::default()
    }
}

fn owner(task: &Task) -> Option<(String, CpuSet)> {
    let cores: CpuSet = task.resources.as_ref()?.cores.parse().ok()?;
    let run = display::run_or_pod(task.run.as_ref()?, &task.pod);
    (!cores.is_empty()).then_some((run, cores))
}

/// A partition of a machine's CPUs by state.
#[derive(Debug)]
pub struct States {
    /// Granted exclusively to tasks.
    pub granted: CpuSet,
    /// The shared pool, from which exclusive CPUs are also taken.
    pub shared: CpuSet,
    /// Available for exclusive grants only.
    pub isolated: CpuSet,
    /// Reserved for the host.
    pub reserved: CpuSet,
    /// Present but not online.
    pub offline: CpuSet,
}

impl States {
    /// Classifies the machine's CPUs.
    pub fn of(machine: &Machine) -> Self {
        let topology = &machine.topology;
        let cores = topology.cores.iter();
        let online: CpuSet = cores.flat_map(|core| core.threads.iter()).collect();
        let granted = machine.total.cores.difference(&machine.free.cores);
        let others = online.difference(&granted).difference(&topology.reserved);
        let isolated = others.intersection(&topology.isolated());
        Self {
            shared: others.difference(&isolated),
            isolated,
            granted,
            reserved: topology.reserved.clone(),
            offline: topology.offline.clone(),
        }
    }

    /// Each set with its symbol and name.
    pub fn all(&self) -> [(char, &'static str, &CpuSet); 5] {
        [
            ('#', "granted", &self.granted),
            ('.', "shared", &self.shared),
            ('i', "isolated", &self.isolated),
            ('x', "reserved", &self.reserved),
            ('-', "offline", &self.offline),
        ]
    }

    /// The symbol of a CPU's state.
    pub fn sign(&self, cpu: u32) -> char {
        let mut all = self.all().into_iter();
        let found = all.find(|(_, _, cpus)| cpus.contains(cpu));
        found.map_or('?', |(sign, ..)| sign)
    }
}

/// Whether a device is `free`, `shared`, `excluded` or `granted`.
pub fn state(machine: &Machine, device: &DeviceShare) -> &'static str {
    let aside = machine.free.counters.aside();
    match machine.free.devices.iter().find(|it| it.id == device.id) {
        Some(free) if free.milli == device.milli => "free",
        Some(_) => "shared",
        // A partition of it is granted, or the device that it is a partition of.
        None if aside.iter().any(|it| it.id == device.id) => "excluded",
        None => "granted",
    }
}
