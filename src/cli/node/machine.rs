//! Loads a machine's topology and free resources, from a cluster node or from sysfs files.

use std::path::PathBuf;

use clap::Args;
use clap::ValueHint::AnyPath;
use mete_model::device::WHOLE;
use mete_model::topology::Core;
use mete_model::{Bytes, CpuSet, DeviceId, DeviceShare, MilliCpu, NodeMemory, Resources, Topology};
use mete_proto::admin::v1::{Filter, Kind, Node, Task};
use mete_proto::convert::{At, Faults, read_resources, read_topology};

use crate::cli::support::client::Client;
use crate::cli::task::{self, LIVE};
use crate::client::completions;
use crate::error::{CliError, Outcome};
use crate::globals::Globals;
use crate::output::display;
use crate::values;

/// Selects the machine to inspect.
#[derive(Clone, Debug, Args)]
pub struct MachineSource {
    /// Node name or unique prefix; by default the machine at --sysroot is inspected
    #[arg(value_name = "NODE", add = completions::nodes(), conflicts_with = "sysroot")]
    pub node: Option<String>,
    /// Directory that contains a machine's sys and proc, or a file from `node capture`
    #[arg(long, value_name = "DIR|FILE.tar", default_value = "/", value_hint = AnyPath)]
    pub sysroot: PathBuf,
    /// CPUs reserved for the host, such as 0-1; defaults to those an agent would reserve
    #[arg(long, value_name = "SET", conflicts_with = "node", value_parser = cpus)]
    pub reserved: Option<CpuSet>,
    /// Treat these as already granted: cpus=4-7, device=ID, memory=8GiB, or on one NUMA node
    /// memory@1=8GiB or 2MiB@1=64; may be repeated
    #[arg(long, value_name = "WHAT=AMOUNT", value_parser = granted)]
    pub granted: Vec<Granted>,
}

/// A resource that `--granted` marks as in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Granted {
    /// Exclusive CPUs.
    Cpus(CpuSet),
    /// A whole device.
    Device(DeviceId),
    /// Memory on any NUMA node.
    Memory(Bytes),
    /// Bytes or huge pages on one NUMA node.
    Local(NodeMemory, u64),
}

fn cpus(text: &str) -> Result<CpuSet, String> {
    let form = || "expected a list of CPUs such as 0-3,8".to_owned();
    let cpus: CpuSet = text.parse().map_err(|_| form())?;
    (!cpus.is_empty()).then_some(cpus).ok_or_else(form)
}

fn page_size(text: &str) -> Option<Bytes> {
    let size = values::bytes(text).ok()?;
    size.0.is_power_of_two().then_some(size)
}

fn granted(text: &str) -> Result<Granted, String> {
    let form = "expected cpus=4-7, device=ID, memory=8GiB, memory@1=8GiB or 2MiB@1=64";
    let read = || {
        let (what, amount) = text.split_once('=')?;
        Some(match what.split_once('@') {
            None if what == "cpus" => Granted::Cpus(cpus(amount).ok()?),
            None if what == "device" => Granted::Device(amount.parse().ok()?),
            None if what == "memory" => Granted::Memory(values::bytes(amount).ok()?),
            None => return None,
            Some(("memory", node)) => {
                let of = NodeMemory::ordinary(node.parse().ok()?);
                Granted::Local(of, values::bytes(amount).ok()?.0)
            }
            Some((size, node)) => {
                let of = NodeMemory::pages(node.parse().ok()?, page_size(size)?);
                Granted::Local(of, amount.parse().ok()?)
            }
        })
    };
    read().ok_or_else(|| form.to_owned())
}

/// A machine's topology and resources.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(super) name: String,
    /// The revision at which it was read, for a cluster node.
    pub(super) revision: Option<u64>,
    pub(crate) total: Resources,
    pub(crate) free: Resources,
    pub(crate) topology: Topology,
    /// Tasks and their exclusive CPUs.
    pub(crate) owners: Vec<(String, CpuSet)>,
}

impl Machine {
    /// Loads the machine and subtracts the `--granted` resources.
    ///
    /// # Errors
    /// The node or machine does not exist; `USAGE` if a `--granted` resource is not available.
    pub(super) async fn load(globals: &Globals, source: &MachineSource) -> Outcome<Self> {
        let mut machine = match &source.node {
            Some(name) => Self::node(&Client::new(globals)?, name).await?,
            None => Self::files(source)?,
        };
        for granted in &source.granted {
            let taken = machine.resources(granted)?;
            machine.free.subtract(&taken).map_err(|short| {
                let fault = format!("not enough free resources on {}: {short}", machine.name);
                CliError::flag("--granted", fault)
            })?;
        }
        Ok(machine)
    }

    fn files(source: &MachineSource) -> Outcome<Self> {
        let inventory = super::capture::read(&source.sysroot, source.reserved.as_ref())?;
        let topology = inventory.topology.as_deref().cloned();
        Ok(Self {
            name: source.sysroot.display().to_string(),
            revision: None,
            free: inventory.total.clone(),
            topology: topology.unwrap_or_default(),
            total: inventory.total,
            owners: Vec::new(),
        })
    }

    async fn node(client: &Client, name: &str) -> Outcome<Self> {
        let (revision, node) = super::get(client, name).await?;
        let filter = Filter {
            node: node.name.clone(),
            states: LIVE.map(str::to_owned).into(),
            ..Filter::default()
        };
        let (_, tasks) = client.cluster.list(Kind::Task, filter).await?;
        let tasks: Vec<Task> = tasks.into_iter().filter_map(task::of).collect();
        Ok(Self {
            revision: Some(revision),
            ..Self::of_node(node, &tasks)
        })
    }

    /// A cluster node with its live tasks.
    pub(crate) fn of_node(node: Node, tasks: &[Task]) -> Self {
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

    fn resources(&self, granted: &Granted) -> Outcome<Resources> {
        let mut taken = Resources::default();
        match granted {
            Granted::Cpus(cpus) => {
                taken.cores = cpus.clone();
                taken.cpu = MilliCpu(u64::from(cpus.len()).saturating_mul(1000));
            }
            Granted::Device(id) => {
                let mut devices = self.total.devices.iter();
                let class = devices
                    .find(|device| device.id == *id)
                    .map(|found| &found.class);
                let missing = || format!("{} has no device {id}", self.name);
                let class = class.ok_or_else(|| CliError::flag("--granted", missing()))?;
                taken.devices.push(DeviceShare {
                    id: id.clone(),
                    class: class.clone(),
                    milli: WHOLE,
                });
            }
            Granted::Memory(memory) => taken.memory = *memory,
            Granted::Local(of, amount) => {
                if !self.topology.nodes.iter().any(|node| node.id == of.node) {
                    let missing = format!("{} has no NUMA node {}", self.name, of.node);
                    return Err(CliError::flag("--granted", missing));
                }
                if of.page.is_none() {
                    taken.memory = Bytes(*amount);
                }
                // A machine with one NUMA node does not track memory per node.
                if of.page.is_some() || self.topology.nodes.len() > 1 {
                    taken.local = [(*of, *amount)].into_iter().collect();
                }
            }
        }
        Ok(taken)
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
    let run = display::run(task.run.as_ref()?);
    (!cores.is_empty()).then_some((run, cores))
}
