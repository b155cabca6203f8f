//! Loads a machine's topology and free resources, from a cluster node or from sysfs files.

use std::path::PathBuf;

use clap::Args;
use clap::ValueHint::AnyPath;
use mete_cli::client::completions;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;
use mete_cli::tasks::{self, LIVE};
use mete_cli::topology::Machine;
use mete_model::device::WHOLE;
use mete_model::{Bytes, CpuSet, DeviceId, DeviceShare, MilliCpu, NodeMemory, Resources};
use mete_proto::admin::v1::{Filter, Kind, Task};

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

/// Loads the machine and subtracts the `--granted` resources.
///
/// # Errors
/// The node or machine does not exist; `USAGE` if a `--granted` resource is not available.
pub(super) async fn load(globals: &Globals, source: &MachineSource) -> Outcome<Machine> {
    let mut machine = match &source.node {
        Some(name) => from_cluster(&Client::new(globals)?, name).await?,
        None => from_files(source)?,
    };
    for granted in &source.granted {
        let taken = granted_resources(&machine, granted)?;
        machine.free.subtract(&taken).map_err(|short| {
            let fault = format!("not enough free resources on {}: {short}", machine.name);
            CliError::flag("--granted", fault)
        })?;
    }
    Ok(machine)
}

fn from_files(source: &MachineSource) -> Outcome<Machine> {
    let inventory = super::capture::read(&source.sysroot, source.reserved.as_ref())?;
    let topology = inventory.topology.as_deref().cloned();
    Ok(Machine {
        name: source.sysroot.display().to_string(),
        revision: None,
        free: inventory.total.clone(),
        topology: topology.unwrap_or_default(),
        total: inventory.total,
        owners: Vec::new(),
    })
}

async fn from_cluster(client: &Client, name: &str) -> Outcome<Machine> {
    let (revision, node) = mete_cli::nodes::get(client, name).await?;
    let filter = Filter {
        node: node.name.clone(),
        states: LIVE.map(str::to_owned).into(),
        ..Filter::default()
    };
    let (_, tasks) = client.cluster.list(Kind::Task, filter).await?;
    let tasks: Vec<Task> = tasks.into_iter().filter_map(tasks::of).collect();
    Ok(Machine {
        revision: Some(revision),
        ..Machine::of_node(node, &tasks)
    })
}

fn granted_resources(machine: &Machine, granted: &Granted) -> Outcome<Resources> {
    let mut taken = Resources::default();
    match granted {
        Granted::Cpus(cpus) => {
            taken.cores = cpus.clone();
            taken.cpu = MilliCpu(u64::from(cpus.len()).saturating_mul(1000));
        }
        Granted::Device(id) => {
            let mut devices = machine.total.devices.iter();
            let class = devices
                .find(|device| device.id == *id)
                .map(|found| &found.class);
            let missing = || format!("{} has no device {id}", machine.name);
            let class = class.ok_or_else(|| CliError::flag("--granted", missing()))?;
            taken.devices.push(DeviceShare {
                id: id.clone(),
                class: class.clone(),
                milli: WHOLE,
            });
        }
        Granted::Memory(memory) => taken.memory = *memory,
        Granted::Local(of, amount) => {
            if !machine.topology.nodes.iter().any(|node| node.id == of.node) {
                let missing = format!("{} has no NUMA node {}", machine.name, of.node);
                return Err(CliError::flag("--granted", missing));
            }
            if of.page.is_none() {
                taken.memory = Bytes(*amount);
            }
            // A machine with one NUMA node does not track memory per node.
            if of.page.is_some() || machine.topology.nodes.len() > 1 {
                taken.local = [(*of, *amount)].into_iter().collect();
            }
        }
    }
    Ok(taken)
}
